"""Find the operations and commands whose cost grows with something that they don't need, on Linux.

    python3 tools/dev/benchmarking/growth.py
    python3 tools/dev/benchmarking/growth.py --of=parts --nodes=3 --all --source=../other

For each thing that a server can have many of, this measures every operation and command at a usual
size and at ten times that size. It prints the rows whose CPU time has doubled, or whose memory has
grown by 5 MiB. CPU time is the sum of all nodes. Memory is what a request adds to the largest
process at its peak, or a command's whole peak.

These are expected to grow:

- A multipart object's first read, or a change to its metadata, with the parts that it lists.
- ListMultipartUploads with the uploads, which are stored by ID, but listed by key.
- A standalone server's ListBuckets with the buckets, and some requests with a key's versions.
- A request for an object with the lifecycle rules and policy statements, any of which may apply.
- A request for a bucket's configuration with all of that configuration, which is one record.
"""

import argparse
import contextlib
import functools
import itertools
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[3]))

from benchmarking.launcher import REPOSITORY, Process, sizes_mb
from ports import reserve_port
from small_client import CREDENTIAL, Client, Reply, RequestFailed
from zs3 import xml

USUAL = {"buckets": 100, "parts": 100, "uploads": 100, "versions": 100, "rules": 100, "keys": 200}
ROUNDS = 7  # of each request that can be repeated; the cheapest counts, as others add noise
# Like the installed command, but it prints its peak memory. `python zs3.py` would compile the file.
MAIN = "import zs3; code = zs3.main(); print(open('/proc/self/status').read()); zs3.exit_with(code)"
BLOCK = xml(BlockPublicAcls=True)
OWNERSHIP = xml(Rule=xml(ObjectOwnership="ObjectWriter"))
TAGGING = xml(Tagging=xml(TagSet=xml(Tag=xml(Key="a", Value="b"))))
COPY = {"x-amz-copy-source": "data/big"}
READS = {
    "ListBuckets": "/",
    "ListBuckets, a page of 10": "/?max-buckets=10",
    "ListObjects": "/data",
    "ListObjectsV2": "/data?list-type=2",
    "ListObjectVersions, a page of 10": "/data?versions&max-keys=10",
    "ListMultipartUploads, a page of 10": "/data?uploads&max-uploads=10",
    "GetObject, by version ID": "/data/big?versionId={version}",
    "GetObject, the last part": "/data/big?partNumber={parts}",
    "GetObjectAcl": "/data/big?acl",
    "GetObjectTagging": "/data/big?tagging",
    "GetBucketLocation": "/data?location",
    "GetBucketVersioning": "/data?versioning",
}


class Cost(NamedTuple):
    cpu_ms: float
    peak_mib: float


def configurations(rules: int) -> dict[str, str]:
    """Return a document for each subresource. Policies and CORS allow a tenth as many rules."""
    expiry = {"Status": "Enabled", "Expiration": xml(Days=30)}
    lifecycle = [xml(ID=n, Filter=xml(Prefix=f"{n}/"), **expiry) for n in range(rules)]
    few = range(max(rules // 10, 1))
    cors = [xml(AllowedMethod="GET", AllowedOrigin=f"https://{n}.test") for n in few]
    denial = {"Effect": "Deny", "Principal": "*", "Action": "s3:*Object"}
    statements = [denial | {"Resource": f"arn:aws:s3:::data/{n}/*"} for n in few]
    return {
        "lifecycle": xml(LifecycleConfiguration=xml(Rule=lifecycle)),
        "cors": xml(CORSConfiguration=xml(CORSRule=cors)),
        "policy": json.dumps({"Version": "2012-10-17", "Statement": statements}),
        "tagging": TAGGING,
        "website": xml(WebsiteConfiguration=xml(IndexDocument=xml(Suffix="index.html"))),
        "publicAccessBlock": xml(PublicAccessBlockConfiguration=BLOCK),
        "ownershipControls": xml(OwnershipControls=OWNERSHIP),
    }


def is_serving(port: int) -> bool:
    return Client(f"127.0.0.1:{port}", 60).send("GET", "/").has_succeeded


class Site(contextlib.ExitStack):
    """A server or a cluster that has `counts` of things, and the costs that were measured on it."""

    def __init__(self, source: Path, nodes: int, counts: Mapping[str, int]) -> None:
        super().__init__()
        self.source = source
        self.nodes = nodes
        self.counts = defaultdict(lambda: 1, counts)
        self.costs: dict[str, list[Cost]] = defaultdict(list)
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.ports = [reserve_port() for _ in range(nodes)]
        self.client = Client(f"127.0.0.1:{self.ports[0]}", 60)
        self.servers: list[Process] = []
        self.versions: list[str] = []  # the IDs of the key "big", oldest first
        self.callback(self.stop)

    def stop(self) -> None:
        while self.servers:
            self.servers.pop().stop()

    def start(self) -> None:
        keys = [f"writer:key-{n}:secret-{n:04}" for n in range(self.counts["keys"])]
        (self.folder / "acl").write_text("\n".join([":".join(("admin", *CREDENTIAL)), *keys]))
        for number, port in enumerate(self.ports):
            options = [f"--port={port}", f"--data-dir={self.folder}/{number}", "--min-part-size=1"]
            options += ["--host=127.0.0.1", "--quiet", "--no-fsync", "--workers=1"]
            options += ["--distributed"] if self.nodes > 1 else ["--extension=users"]
            options += [f"--bootstrap=127.0.0.1:{self.ports[0]}"] if number else []
            command = [sys.executable, "-c", MAIN, *options]
            variables = {"ZS3_ACL_FILE": f"{self.folder}/acl"}
            self.servers.append(Process(command, self.folder / "log", variables, self.source))
        for server, port in zip(self.servers, self.ports, strict=True):
            server.wait_until(functools.partial(is_serving, port))
        self.costs["Starting"] = [self.used()]
        self.servers[0].wait_until(lambda: self.run("status").returncode == 0)

    def used(self) -> Cost:
        """Return the servers' CPU time so far, from their own clocks: see clock_getcpuclockid."""
        pids = [server.popen.pid for server in self.servers]
        seconds = sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)
        return Cost(1000 * seconds, max(sizes_mb(Path(f"/proc/{p}/status"))["VmHWM"] for p in pids))

    def measure(
        self, name: str, request: str, body: str = "", headers: Mapping[str, str] = {}
    ) -> Reply:
        """Send a request such as "GET /", and note its cost. Raises RequestFailed."""
        for server in self.servers:
            Path(f"/proc/{server.popen.pid}/clear_refs").write_text("5")  # resets VmHWM
        before = self.used()
        credential = ("unknown", "secret") if "unknown" in name else CREDENTIAL
        method, target = request.split()
        reply = self.client.send(method, target, body, headers, credential)
        after = self.used()
        if not reply.has_succeeded and "unknown" not in name and "missing" not in name:
            raise RequestFailed(request, reply)
        self.costs[name].append(
            Cost(after.cpu_ms - before.cpu_ms, after.peak_mib - before.peak_mib)
        )
        return reply

    def cost(self, name: str) -> Cost:
        """Return the least CPU time of the last rounds, and the most memory."""
        costs = self.costs[name]
        return Cost(min(costs[-ROUNDS:]).cpu_ms, max(each.peak_mib for each in costs))

    def run(self, name: str, *arguments: object) -> subprocess.CompletedProcess[str]:
        words = [sys.executable, "-c", MAIN, *name.split(), *map(str, arguments)]
        variables = {"ZS3_PORT": str(self.ports[0]), "ZS3_HOST": "127.0.0.1"}
        return subprocess.run(
            words, cwd=self.source, env=variables, text=True, capture_output=True, check=False
        )

    def measure_command(self, name: str, *arguments: object) -> None:
        """Note the cost of a command, including what the servers do for it."""
        before = self.used().cpu_ms + 1000 * sum(os.times()[2:4])
        done = self.run(name, *arguments)
        if done.returncode:
            raise RuntimeError(
                f"zs3 {name} failed: {done.stdout.partition('Name:')[0]}{done.stderr}"
            )
        cpu_ms = self.used().cpu_ms + 1000 * sum(os.times()[2:4]) - before
        peak_kib = int(re.findall(r"VmHWM:\s*(\d+)", done.stdout)[0])
        self.costs[f"`zs3 {name}`"].append(Cost(cpu_ms, peak_kib / 1024))


def upload_parts(site: Site, key: str, count: int) -> tuple[str, str]:
    """Return the target of a new upload with this many parts, and the body that completes it."""
    reply = site.measure("CreateMultipartUpload", f"POST /data/{key}?uploads")
    target = f"/data/{key}?uploadId={reply.all('UploadId')[0]}"
    parts = []
    for number in range(1, count + 1):
        reply = site.measure("UploadPart", f"PUT {target}&partNumber={number}", f"{number:010}")
        parts.append(xml(PartNumber=number, ETag=reply.headers["etag"]))
    return target, xml(CompleteMultipartUpload=xml(Part=parts))


def deletion(pairs: Iterable[tuple[str, str | None]]) -> str:
    return xml(Delete=xml(Object=[xml(Key=key, VersionId=version) for key, version in pairs]))


def fill(site: Site) -> None:
    """Store the site's things. The parts and the versions belong to the key "big"."""
    request = site.client.request
    for bucket in "data", *(f"other-{n}" for n in range(site.counts["buckets"])):
        request("PUT", f"/{bucket}")
    request("PUT", "/data?versioning", xml(VersioningConfiguration=xml(Status="Enabled")))
    for name, document in configurations(site.counts["rules"]).items():
        request("PUT", f"/data?{name}", document)
    for number in range(site.counts["uploads"]):
        request("POST", f"/data/upload-{number}?uploads")
    replies = [request("PUT", "/data/big") for _ in range(site.counts["versions"] - 1)]
    target, parts = upload_parts(site, "big", site.counts["parts"])
    for _ in range(ROUNDS):
        site.measure("ListParts, a page of 10", f"GET {target}&max-parts=10")
    replies.append(site.measure("CompleteMultipartUpload", f"POST {target}", parts))
    site.measure("CompleteMultipartUpload, repeated", f"POST {target}", parts)
    target, _ = upload_parts(site, "big", site.counts["parts"])
    site.measure("AbortMultipartUpload", f"DELETE {target}")
    site.versions = [reply.headers["x-amz-version-id"] for reply in replies]


def use_objects(site: Site) -> None:
    measure = site.measure
    version = site.versions[-1]
    for name, target in READS.items():
        ten_bytes = {} if "partNumber" in target else {"range": "bytes=0-9"}
        measure(name, f"GET {target}".format(version=version, **site.counts), "", ten_bytes)
    measure("GetObject, ten bytes", "GET /data/big", "", {"range": "bytes=0-9"})
    measure("GetObject, a missing key", "GET /data/nothing")
    measure("GetObject, an unknown access key", "GET /data/big")
    measure("HeadObject", "HEAD /data/big")
    measure("HeadBucket", "HEAD /data")
    attributes = {"x-amz-object-attributes": "ETag,ObjectParts", "x-amz-max-parts": "10"}
    measure("GetObjectAttributes", "GET /data/big?attributes", "", attributes)
    for name, body, headers in ("PutObject", "x", {}), ("CopyObject", "", COPY):
        made = measure(name, "PUT /data/new", body, headers).headers["x-amz-version-id"]
        measure("DeleteObject, a noncurrent or only version", f"DELETE /data/new?versionId={made}")
    target, _ = upload_parts(site, "new", 0)
    ranged = COPY | {"x-amz-copy-source-range": "bytes=0-9"}
    measure("UploadPartCopy, ten bytes", f"PUT {target}&partNumber=1", "", ranged)
    site.client.request("DELETE", target)
    measure("DeleteObjects, one key", "POST /data?delete", deletion([("nothing", "null")]))


def change_objects(site: Site) -> None:
    measure = site.measure
    measure("PutObjectTagging", "PUT /data/big?tagging", TAGGING)
    measure("DeleteObjectTagging", "DELETE /data/big?tagging")
    measure("PutObjectAcl", "PUT /data/big?acl", "", {"x-amz-acl": "private"})
    for name, method in ("PutObject, overwriting", "PUT"), ("DeleteObject", "DELETE"):
        made = measure(name, f"{method} /data/big").headers["x-amz-version-id"]
        measure("DeleteObject, the latest version", f"DELETE /data/big?versionId={made}")


def change_buckets(site: Site) -> None:
    site.measure("CreateBucket", "PUT /short-lived")
    site.measure("DeleteBucket", "DELETE /short-lived")
    for name, document in configurations(site.counts["rules"]).items():
        site.measure(f"GET ?{name}", f"GET /data?{name}")
        site.measure(f"DELETE ?{name}", f"DELETE /data?{name}")
        site.measure(f"PUT ?{name}", f"PUT /data?{name}", document)


def run_commands(site: Site) -> None:
    data = f"--data-dir={site.folder}/0"
    (backups := site.folder / "backups").mkdir()
    site.measure_command("status")
    site.measure_command("verify", data if site.nodes == 1 else f"--port={site.ports[0]}")
    site.measure_command("backup", data, backups)
    [backup] = backups.glob("*2???-*/")
    site.measure_command("restore-backup", f"--data-dir={site.folder}/restored", backup)
    url = f"http://{':'.join(CREDENTIAL)}@127.0.0.1:{site.ports[0]}"
    site.measure_command("restore", f"--data-dir={site.folder}/copied", url)
    if site.nodes == 1:
        site.measure_command("users add", "application", "--bucket=data")
        site.measure_command("users list")
        site.measure_command("convert", site.folder / "restored", site.folder / "converted")


def restart(site: Site) -> None:
    site.costs["All requests, with the filling"] = [site.used()]
    site.stop()
    site.start()


def delete_versions(site: Site) -> None:
    everything = deletion(("big", version) for version in site.versions)
    site.measure("DeleteObjects, all versions", "POST /data?delete", everything)


def measure_growth(source: Path, nodes: int, thing: str) -> Iterator[tuple[str, Cost, Cost]]:
    """Yield each operation and command, with its costs at the usual size and at ten times that.

    The two sites take turns, because the speed of a shared machine changes within seconds.
    """
    repeated = [
        step for step in (use_objects, change_objects, change_buckets) for _ in range(ROUNDS)
    ]
    with (
        Site(source, nodes, {thing: USUAL[thing]}) as usual,
        Site(source, nodes, {thing: 10 * USUAL[thing]}) as tenfold,
    ):
        for step in Site.start, fill, *repeated, restart, run_commands, delete_versions:
            for site in usual, tenfold:
                with site.client.one_connection():
                    step(site)
    for name in usual.costs:
        yield name, usual.cost(name), tenfold.cost(name)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--of", nargs="+", choices=USUAL, default=[*USUAL], help="what grows")
    parser.add_argument("--nodes", nargs="+", type=int, default=[1, 3], help="1 is standalone")
    parser.add_argument("--all", action="store_true", help="print the rows that don't grow too")
    parser.add_argument("--source", type=Path, default=REPOSITORY, help="another checkout")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    print("| Nodes | Ten times the | Operation | CPU ms | Factor | MiB |")
    print("|--:|---|---|--:|--:|--:|")
    for nodes, thing in itertools.product(options.nodes, options.of):
        for name, few, many in measure_growth(options.source, nodes, thing):
            factor = many.cpu_ms / few.cpu_ms
            if options.all or factor >= 2 or many.peak_mib - few.peak_mib >= 5:
                print(
                    f"| {nodes} | {USUAL[thing]} {thing} | {name} |"
                    f" {few.cpu_ms:.2f} → {many.cpu_ms:.2f} | {factor:.1f} |"
                    f" {few.peak_mib:.0f} → {many.peak_mib:.0f} |",
                    flush=True,
                )


if __name__ == "__main__":
    main()
