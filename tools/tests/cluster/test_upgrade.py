"""The version number, and the rehearsal of an upgrade of a cluster.

With few objects, it is a part of the suite. With as many as are named, it also prints how long the
upgrade takes:  ZS3_OBJECTS=10000 python -m pytest -s -m "" tools/tests/cluster/test_upgrade.py
"""

import contextlib
import functools
import itertools
import math
import os
import shutil
import sqlite3
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import zs3
from ports import reserve_port
from releases import RELEASES
from support.checksums import checksum, md5_base64
from support.client import Answer, Client
from support.nodes import BIG, Process, start_cluster
from support.releases import released
from support.servers import QUICK_KEY, program, wait_until
from support.signatures import query_string
from tools.tests.cluster.machines import Machines
from zs3_tools.cluster.old_formats.registers_1_4 import read_view
from zs3_tools.server.storage.versions import SUSPENDED

pytestmark = pytest.mark.usefixtures("no_process_stays")

RELEASE = RELEASES["1.4.0"]  # the last release with registers instead of a log
OBJECTS = int(os.environ.get("ZS3_OBJECTS", "20"))  # and versions, in the old cluster


ENABLED = zs3.ENABLED
SETTINGS = {  # of the bucket "settings"
    "tagging": "<Tagging><TagSet><Tag><Key>a</Key><Value>b c</Value></Tag></TagSet></Tagging>",
    "cors": "<CORSConfiguration><CORSRule><AllowedMethod>GET</AllowedMethod>"
    "<AllowedOrigin>*</AllowedOrigin></CORSRule></CORSConfiguration>",
    "lifecycle": "<LifecycleConfiguration><Rule><ID>r</ID><Status>Enabled</Status><Filter/>"
    "<Expiration><Days>900</Days></Expiration></Rule></LifecycleConfiguration>",
    "website": "<WebsiteConfiguration><IndexDocument><Suffix>i</Suffix></IndexDocument>"
    "</WebsiteConfiguration>",
    "policy": '{"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Principal": "*",'
    ' "Action": "s3:GetObject", "Resource": "arn:aws:s3:::settings/open*"}]}',
}
BUCKETS = ("plain", "settings", "suspended", "versions")
PASSING = (
    "date",
    "x-amz-request-id",
    "x-amz-id-2",
    "server",
    "connection",
    "keep-alive",
    "vary",
)  # 1.6.0 sends it with more responses of a bucket with CORS


def client_of(ports: list[int], bucket: str = "") -> Client:
    return Client(ports, bucket, ("admin", "minioadmin", "minioadmin"))


def at_once(ports: list[int], jobs: Iterable[Callable[[Client], Any]]) -> list[Any]:
    """Call functions with a client, in a few threads. Returns their results in order."""
    local = threading.local()

    def run(job: Callable[[Client], Any]) -> Any:
        if not hasattr(local, "client"):
            local.client = client_of(ports)
        return job(local.client)

    with ThreadPoolExecutor(4) as pool:
        return list(pool.map(run, jobs))


def put(path: str, body: bytes, client: Client, **headers: str) -> Answer:
    given = {name.replace("_", "-"): value for name, value in headers.items()}
    return client.request("PUT", path, body=body, headers=given).ok()


def fill(ports: list[int]) -> list[tuple[str, str, str]]:
    """Store objects of all kinds. Returns uploads that were not finished: key, id and ETag."""
    s3 = client_of(ports, "versions")
    for bucket in (*BUCKETS, "gone"):
        s3.on_bucket("PUT", bucket=bucket).ok()
    for name, text in SETTINGS.items():
        s3.on_bucket(
            "PUT", name, text.encode(), {"content-md5": md5_base64(text.encode())}, "settings"
        ).ok()

    def set_versioning(bucket: str, state: str) -> None:
        text = f"<VersioningConfiguration><Status>{state}</Status></VersioningConfiguration>"
        s3.on_bucket("PUT", "versioning", text.encode(), bucket=bucket).ok()

    put("/suspended/a", b"before", s3)
    put("/suspended/b", b"before", s3)
    set_versioning("versions", ENABLED)
    set_versioning("suspended", ENABLED)
    put("/suspended/a", b"version", s3)
    set_versioning("suspended", SUSPENDED)
    put("/suspended/a", b"null", s3)
    s3.request("DELETE", "/suspended/b").ok()
    # Old versions of more than 16 KB are in pages: those of hundreds, or of 20 with long headers.
    many, count, long = max(2, OBJECTS // 2000), max(20, OBJECTS // 50), "x" * 1500
    at_once(
        ports,
        [
            functools.partial(put, f"/versions/many{key}", b"%d" % number, x_amz_meta_text=long)
            for number in range(count)
            for key in range(many)
        ],
    )
    answer = s3.on_bucket("GET", {"versions": "", "prefix": "many0"}).ok()
    listed = answer.texts("Version/VersionId")
    s3.on_key("DELETE", "many0", {"versionId": listed[count // 2]}).ok()
    s3.on_key(
        "PUT", "many0", {"versionId": listed[-1], "tagging": ""}, SETTINGS["tagging"].encode()
    ).ok()
    s3.delete("many1").ok()  # a delete marker
    kinds = {"x_amz_meta_a": "b"}, {"x_amz_tagging": "c=d"}, {"x_amz_acl": "public-read"}, {}
    at_once(
        ports,
        [
            functools.partial(
                put,
                f"/plain/{number % 7}/{number}",
                b"%d" % number * (1 if number % 10 else 5000),
                **kinds[number % 4],
            )
            for number in range(OBJECTS)
        ],
    )
    put("/plain/big", BIG, s3)
    put("/settings/open", b"x", s3)
    put("/gone/x", b"x", s3)
    for path in ("/plain/0/7", "/gone/x", "/gone"):
        s3.request("DELETE", path).ok()
    uploads = []
    for key, part in (("small", b"part"), ("large", BIG)):
        upload = s3.create_upload(key, x_amz_meta_a="b")
        uploads.append((key, upload, s3.put_part(key, upload, 1, part).ok().etag))
    s3.close()
    return uploads


def content(port: int) -> dict[str, Any]:
    """What a node serves: lists, settings and all versions."""

    def look(target: str, client: Client) -> tuple[int, dict[str, str], Any]:
        path, _, query = target.partition("?")
        answer = client.request("GET", path, query)
        headers = {name: value for name, value in answer.headers.items() if name not in PASSING}
        if answer.status >= 300:
            return answer.status, {}, answer.error
        return (
            answer.status,
            headers,
            answer.body if len(answer.body) < 1 << 20 else (checksum("CRC32", answer.body)),
        )

    client = client_of([port])
    targets = ["/", "/plain/0/7", "/gone"]
    for bucket in BUCKETS:
        targets += [f"/{bucket}?{name}" for name in (*SETTINGS, "versioning", "acl", "uploads")]
        place: dict[str, str] | None = {}
        while place is not None:
            answer = client.on_bucket("GET", {"versions": "", **place}, bucket=bucket).ok()
            for each in (*answer.xml.iter("Version"), *answer.xml.iter("DeleteMarker")):
                key, version = each.findtext("Key"), each.findtext("VersionId")
                targets.append(f"/{bucket}/{key}?versionId={version}")
                if len(targets) % 10 == 0:
                    targets += [f"/{bucket}/{key}?tagging", f"/{bucket}/{key}?acl"]
            pairs = {
                "key-marker": answer.text("NextKeyMarker") or "",
                "version-id-marker": answer.text("NextVersionIdMarker") or "",
            }
            place = pairs if answer.text("IsTruncated") == "true" else None
            targets.append(f"/{bucket}?{query_string({'versions': '', **(place or {})})}")
    client.close()
    return dict(
        zip(
            targets,
            at_once([port], [functools.partial(look, each) for each in targets]),
            strict=True,
        )
    )


def old_program(folder: Path, commit: str = RELEASE) -> list[str]:
    """Write the modules of a release to a directory. Returns a `Process.program`."""
    for name in ("zs3.py", "zs3_dist.py"):
        (folder / name).write_bytes(released(name, commit))
    return program(f"import zs3; {QUICK_KEY}; sys.exit(zs3.main())", folder)


# --- Upgrades ---


class Traffic:
    """Clients that go on during an upgrade: one for each node, which writes numbers to a key, and
    reads those of all. A response with a number that is too low is an error."""

    def __init__(self, nodes: list[Process]) -> None:
        self.nodes, self.ended = nodes, threading.Event()
        self.written = [0] * len(nodes)  # the last number that was acknowledged, or read
        self.last, self.pause = time.monotonic(), 0.0  # longest time without a successful write
        self.pool = ThreadPoolExecutor(len(nodes))
        self.clients = [self.pool.submit(self.run, number) for number in range(len(nodes))]

    def run(self, number: int) -> None:
        for value in itertools.count(1):
            if self.ended.wait(0.02):
                return
            for other in range(len(self.nodes)):
                with contextlib.suppress(OSError):  # the node is stopped
                    if other == number:
                        body = b"%d" % value
                        status, _ = self.nodes[number].ask("PUT", f"/plain/live{number}", body)
                        if status == 200:
                            now = time.monotonic()
                            self.pause, self.last = max(self.pause, now - self.last), now
                    else:
                        least = self.written[other]
                        status, body = self.nodes[number].ask("GET", f"/plain/live{other}")
                        assert status in (200, 503) or (status, least) == (404, 0)
                        assert status != 200 or int(body) >= least
                    if status == 200:
                        self.written[other] = max(self.written[other], int(body))

    def end(self) -> None:
        self.ended.set()
        for client in self.clients:
            client.result()
        self.pool.shutdown()


class Upgrade:
    """A cluster of an earlier release, in which `fill` has stored objects."""

    def __init__(self, folder: Path, count: int = 3, commit: str = RELEASE) -> None:
        self.old = old_program(folder, commit)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Process, "program", self.old)
            self.nodes = start_cluster(folder, count, "--tombstone-grace=1h")
        self.ids = [node.ping()["node"] for node in self.nodes]
        self.uploads = fill([node.port for node in self.nodes])
        self.content = content(self.nodes[0].port)

    def stop(self) -> None:
        for node in self.nodes:
            node.process.terminate()
        for node in self.nodes:
            node.process.wait(30)

    def start(self, *nodes: Process) -> None:
        """Start nodes, all without arguments, with the present release."""
        for node in nodes or self.nodes:
            node.program = Process.program
            node.start()

    def compare(self, *nodes: Process) -> None:
        """Wait until nodes serve clients. All must serve what the old release did."""
        began = time.monotonic()
        for node in nodes or self.nodes:
            wait_until(functools.partial(is_served, node), 300)
        print(f"served after {time.monotonic() - began:.1f} s")
        for node in nodes or self.nodes:
            served = content(node.port)
            assert served.keys() == self.content.keys()
            for target, answer in served.items():
                assert answer == self.content[target], target


def is_served(node: Process) -> bool:
    try:
        return node.ask("GET", "/plain/1/1")[0] == 200
    except OSError:
        return False


def forget_last_changes(node: Process, key: str) -> None:
    """What a power failure does: the machine has another boot ID, and a key is gone."""
    with contextlib.closing(sqlite3.connect(node.data / ".index/registers.db")) as db, db:
        db.execute("UPDATE meta SET value = 'boot ' || value WHERE name = 'memory'")
        assert db.execute("DELETE FROM registers WHERE key = ?", (key.encode(),)).rowcount


@pytest.mark.heavy
@pytest.mark.timeout(3600)
def test_an_upgrade_of_all_nodes_keeps_everything_and_can_be_rolled_back(tmp_path: Path) -> None:
    cluster = Upgrade(tmp_path)
    cluster.stop()
    cluster.start()
    cluster.compare()
    s3 = client_of([node.port for node in cluster.nodes], "versions")
    for key, upload, etag in cluster.uploads:
        s3.complete(key, upload, [(1, etag)]).ok()
        assert s3.get(key).body == (BIG if key == "large" else b"part")
    s3.close()
    cluster.stop()
    for node in cluster.nodes:
        for path in node.data.glob(".index/records.db*"):
            path.unlink()
        node.program = cluster.old
        node.start()
    cluster.compare()


@pytest.mark.heavy
@pytest.mark.timeout(3600)
def test_a_rolling_upgrade_keeps_serving_clients(tmp_path: Path) -> None:
    """Two of three nodes go on without the last one, which can also be forgotten."""
    cluster = Upgrade(tmp_path)
    first, second, third = cluster.nodes
    traffic = Traffic(cluster.nodes)
    time.sleep(0.5)
    first.kill()
    cluster.start(first)
    addresses = f"127.0.0.1:{second.port}", f"127.0.0.1:{third.port}"
    first.wait(lambda ping: all(address in ping["waiting"] for address in addresses))
    first.kill()
    first.start(f"--forget={cluster.ids[1]},{cluster.ids[2]}")  # rejected: they serve clients
    first.logs("is responding; stop it first")  # permanently, even if they stop
    first.wait(lambda ping: all(address in ping["waiting"] for address in addresses))
    assert second.ask("PUT", "/plain/second", b"x")[0] == 200
    second.kill()
    third.kill()
    cluster.start(second)
    for node in (first, second):
        node.wait(lambda ping: ping["joined"] and not ping["waiting"], 300)
    assert first.ask("GET", "/plain/second") == (200, b"x")
    first.kill()
    first.start(f"--forget={cluster.ids[2]}")
    second.wait(lambda ping: ping["members"] == 2, 60)
    cluster.start(third)  # joins as a new node
    for node in cluster.nodes:
        node.members(3)
    traffic.end()
    print(f"no write for {traffic.pause:.1f} s")
    for node in cluster.nodes:
        for number, least in enumerate(traffic.written):
            assert int(node.ask("GET", f"/plain/live{number}")[1]) >= least > 0
    s3 = client_of([first.port], "plain")
    s3.delete_objects(["second", "live0", "live1", "live2"]).ok()
    s3.close()
    cluster.compare(third)


class BusyMachines(Machines):
    """Jobs run in any order, and overtake a job whose node is connecting to itself.

    Each node is named after its port, so that it can use the directory of a `Process`."""

    def reached(self, sender: str, address: str) -> Any:
        name = address.partition(":")[2]
        if sender == address:
            self._run_jobs(name)
        return self.stores.get(name)

    def _run_jobs(self, name: str) -> None:
        for index, (due, job, interval) in enumerate(self.jobs[name]):
            if due <= self.now:
                self.jobs[name][index] = math.inf, job, interval  # it must not overtake itself
                with contextlib.suppress(*self.job_errors):
                    self.stores[name].run_job(job)
                self.jobs[name][index] = self.now + interval, job, interval

    def take_over(self, node: Process) -> None:
        name = str(node.port)
        self.start(name, f"--data-dir={node.data}", f"--advertise=127.0.0.1:{node.port}")
        self.pick.shuffle(self.jobs[name])

    def all_serve(self) -> bool:
        return all(ping["joined"] and not ping["waiting"] for ping in map(self.ping, self.stores))


@pytest.mark.heavy
def test_two_of_three_upgraded_nodes_serve_in_whatever_order_their_jobs_run(tmp_path: Path) -> None:
    """A node can create the log while it is about to fetch the same log from the other node."""
    cluster = Upgrade(tmp_path)
    cluster.stop()
    nodes = cluster.nodes[:2]
    old_files = {path: path.read_bytes() for path in tmp_path.glob("*/.index/*")}
    for seed in range(8):
        with (
            pytest.MonkeyPatch.context() as patch,
            contextlib.closing(BusyMachines(patch, seed)) as machines,
        ):
            for node in nodes:
                machines.take_over(node)
            assert machines.run(60, machines.all_serve), f"seed {seed}: {machines.describe()}"
            for name, store in machines.stores.items():
                assert tuple(bucket.name for bucket in store.list_buckets()) == BUCKETS
                assert machines.ping(name)["members"] == 3
        # Go back in place, because nodes with copied directories would wait for the third node.
        for path in set(tmp_path.glob("*/.index/*")) - old_files.keys():
            path.unlink()
        for path, data in old_files.items():
            path.write_bytes(data)


@pytest.mark.heavy
@pytest.mark.timeout(3600)
def test_an_upgrade_after_a_power_failure_waits_for_the_last_values(tmp_path: Path) -> None:
    """The missing node comes back at another address, and without .node_id."""
    cluster = Upgrade(tmp_path)
    first, second, third = cluster.nodes
    second.kill()
    for path, body in (("/plain/1/1", b"last"), ("/plain/last", b"x")):
        assert first.ask("PUT", path, body)[0] == 200
    assert first.ask("DELETE", "/plain/2/2")[0] == 204
    cluster.content = content(first.port)
    cluster.stop()
    forget_last_changes(first, "last")
    cluster.start(first, second)

    def misses_only_the_third(ping: dict[str, Any]) -> bool:
        """A node that has just started also misses the nodes that it has not yet heard from."""
        missing = [node for node in cluster.ids if node in ping["waiting"]]
        return bool(ping["members"] == 3 and missing == [cluster.ids[2]])

    for node in (first, second):
        node.wait(misses_only_the_third)
    third.port = reserve_port()
    (third.data / ".node_id").unlink()
    cluster.start(third)
    cluster.compare(third)
    assert third.ping()["node"] == cluster.ids[2]


@pytest.mark.heavy
@pytest.mark.timeout(3600)
@pytest.mark.parametrize(("count", "commit"), [(1, RELEASE), (2, RELEASES["1.3.0"])])
def test_a_small_cluster_keeps_its_objects_in_an_upgrade(
    count: int, commit: str, tmp_path: Path
) -> None:
    cluster = Upgrade(tmp_path, count, commit)
    cluster.stop()
    cluster.nodes[0].port = reserve_port()
    cluster.start(cluster.nodes[0])
    if count == 2:  # both have to accept a change
        cluster.nodes[0].wait(lambda ping: cluster.ids[1] in ping["waiting"])
        cluster.nodes[0].kill()
        cluster.nodes[0].start(f"--forget={cluster.ids[1]}")
    cluster.compare(cluster.nodes[0])
    assert cluster.nodes[0].ping()["node"] == cluster.ids[0]
    assert cluster.nodes[0].ask("PUT", "/plain/more", b"x")[0] == 200


@pytest.mark.heavy
@pytest.mark.timeout(3600)
def test_upgraded_nodes_do_not_give_up_their_metadata_for_an_empty_cluster(tmp_path: Path) -> None:
    """Their first node created it, since it has lost its disk, and was started before them."""
    cluster = Upgrade(tmp_path)
    first = cluster.nodes[0]
    cluster.stop()
    shutil.rmtree(first.data)
    cluster.start(first)
    first.members(1)
    cluster.start(*cluster.nodes[1:])
    for node in cluster.nodes:
        node.members(3)
    cluster.compare()


@pytest.mark.heavy
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("is_copy", [False, True])
def test_a_node_that_lost_its_log_does_not_use_the_metadata_of_release_1_4(
    is_copy: bool, tmp_path: Path
) -> None:
    """That metadata dates from the upgrade, or from an earlier backup."""
    cluster = Upgrade(tmp_path)
    first, second, third = cluster.nodes
    cluster.stop()
    for node in (first, second):
        shutil.copytree(node.data, f"{node.data}-copy", symlinks=True)
    cluster.start()
    cluster.compare()
    assert first.ask("PUT", "/plain/last", b"x")[0] == 200
    # A background job marks the old metadata as out of date, shortly after clients are served.
    wait_until(lambda: not any(read_view(node.data) for node in cluster.nodes))
    cluster.stop()
    for node in (first, second):
        if is_copy:
            shutil.rmtree(node.data)
            Path(f"{node.data}-copy").rename(node.data)
        for path in node.data.glob(".index/records.db*"):
            path.unlink()
    first.start(f"--bootstrap=127.0.0.1:{third.port}")
    second.start()
    for node in (first, second):
        assert node.wait(lambda ping: ping["waiting"])["objects"] == 0
    third.start(*[f"--forget={cluster.ids[0]},{cluster.ids[1]}"] * (not is_copy))
    for node in cluster.nodes:
        wait_until(functools.partial(is_served, node), 60)
        assert node.ask("GET", "/plain/last") == (200, b"x")
