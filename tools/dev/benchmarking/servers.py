"""Start, stop and observe the servers to measure.

Every server listens on the loopback interface only, and contacts no other host.
"""

import http.client
import json
import os
import pwd
import re
import secrets
import shutil
import string
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from itertools import chain
from pathlib import Path

from ports import reserve_port
from signing import checksum_header, sign_headers, sign_request

from .launcher import REPOSITORY, Process, sizes_mb
from .load import TIMEOUT_SECONDS, Address

ACCESS = "GK" + secrets.token_hex(12)  # Garage requires these two formats
SECRET = secrets.token_hex(32)
CLUSTER_NODES = 3
SYSTEM_PYTHON = shutil.which("/usr/bin/python3") or sys.executable  # as on a device


@dataclass(frozen=True)
class Kind:
    """How to run a server.

    The command and the configuration file are templates. $data is the server's own directory.
    $files is a directory that several servers share, in which each file is an object.
    """

    command: str
    durability: str
    config: str = ""
    version_option: str = "--version"
    has_users: bool = False  # each bucket is measured with an access key that is limited to it


NGINX_CONFIG = """
daemon off; worker_processes 1; user $user; pid $data/pid; error_log $data/error.log;
events { worker_connections 4096; }
http {
  access_log off; sendfile on; tcp_nodelay on; keepalive_requests 1000000;
  client_max_body_size 0; client_body_temp_path $files/.nginx;
  server {
    listen 127.0.0.1:$port; root $files;
    dav_methods PUT DELETE; create_full_put_path on;
  }
}
"""
GARAGE_CONFIG = """
metadata_dir = "$data/$node/meta"
data_dir = "$data/$node/data"
db_engine = "lmdb"
metadata_fsync = false
data_fsync = false
replication_factor = $nodes
consistency_mode = "consistent"
rpc_bind_addr = "127.0.0.1:$second_port"
rpc_public_addr = "127.0.0.1:$second_port"
rpc_secret = "$secret"

[s3_api]
s3_region = "us-east-1"
api_bind_addr = "127.0.0.1:$port"
"""
ZS3 = "$python $program --host=127.0.0.1 --port=$port --acl=admin:$access:$secret"
NODE = f"{ZS3} --data-dir=$data/$node --distributed $bootstrap"
CLEAR = "--cluster-encryption=off"
ZS3_SERVER = "$python $program server $data/zs3-data --host=127.0.0.1 --port=$port"
MINIO = (
    "minio server --quiet --address=127.0.0.1:$port --console-address=127.0.0.1:$second_port "
    "--certs-dir=$data/certs $data/minio"
)
# Only an admin may configure a bucket, or delete versions in a batch.
ADMIN_QUERIES = ("versioning=", "object-lock=", "delete=")
GARAGE = "garage --config $config server"
FLUSH = "flushes each write's file and directory before it responds"
FILE_FLUSH = "flushes each write's file before it responds, but not the directory that names it"
NO_FLUSH = "does not flush a write to disk before it responds"
GARAGE_DURABILITY = f"{NO_FLUSH} (LMDB, metadata_fsync and data_fsync off, as by default)"
KINDS = {
    # A variable turns flushing off, because releases before 1.9.0 lack the option --no-fsync.
    "zs3": Kind(f"{ZS3} --data-dir=$files --fsync $workers", f"{FLUSH}, as by default"),
    "zs3-app": Kind(
        ZS3_SERVER,
        f"`zs3 server` with an application's key; {FLUSH}, as by default",
        has_users=True,
    ),
    # It gets its own directory, because it would refuse the other servers' versioned buckets.
    "zs3-lone": Kind(f"{ZS3} --data-dir=$data/lone", f"zs3.py alone; {FLUSH}, as by default"),
    "zs3-no-fsync": Kind(f"env ZS3_FSYNC=0 {ZS3} --data-dir=$files", NO_FLUSH),
    "zs3-cluster": Kind(f"{NODE} --fsync", f"three nodes; {FLUSH}, as by default"),
    "zs3-no-fsync-cluster": Kind(f"env ZS3_FSYNC=0 {NODE}", f"three nodes; {NO_FLUSH}"),
    "zs3-clear-cluster": Kind(f"{NODE} --fsync {CLEAR}", f"three nodes without TLS; {FLUSH}"),
    "zs3-no-fsync-clear-cluster": Kind(
        f"env ZS3_FSYNC=0 {NODE} {CLEAR}", f"three nodes without TLS; {NO_FLUSH}"
    ),
    "minio": Kind(MINIO, f"one drive; {FILE_FLUSH}"),
    "minio-app": Kind(MINIO, f"one drive and a user's key; {FILE_FLUSH}", has_users=True),
    "garage": Kind(GARAGE, GARAGE_DURABILITY, GARAGE_CONFIG),
    "garage-cluster": Kind(
        GARAGE,
        f"three nodes, replication_factor 3, consistent mode; {GARAGE_DURABILITY}",
        GARAGE_CONFIG,
    ),
    "rclone": Kind(
        "rclone serve s3 --addr=127.0.0.1:$port --auth-key=$access,$secret $files", NO_FLUSH
    ),
    "moto": Kind(
        "moto_server --host=127.0.0.1 --port=$port",
        "keeps nothing after it exits",
        version_option="",
    ),
    "nginx": Kind("nginx -c $config", NO_FLUSH, NGINX_CONFIG, version_option="-v"),
}
EXTERNAL = Kind("", "unknown, because the benchmark did not start this server")

# The script that pip installs as `zs3`, with the module's directory in place of site-packages.
INSTALLED_COMMAND = """\
import sys
sys.path.insert(0, {directory!r})
from zs3 import command
sys.exit(command())
"""


def environment(directory: Path) -> dict[str, str]:
    """Return the variables for a server, without any that would change its default settings."""
    prefixes = ("ZS3_", "MINIO_", "GARAGE_", "RCLONE_", "PYTHONDONTWRITEBYTECODE")
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(prefixes)}
    return inherited | {
        "PYTHONPYCACHEPREFIX": str(directory / "bytecode"),  # also works for a read-only checkout
        "MINIO_ROOT_USER": ACCESS,
        "MINIO_ROOT_PASSWORD": SECRET,
        "MINIO_BROWSER": "off",
        "MINIO_UPDATE": "off",
        "MINIO_CALLHOME_ENABLE": "off",
        "RUST_LOG": "warn",  # Garage logs every request otherwise
    }


@dataclass
class Usage:
    """The sums over all processes of a server. Memory that they share counts for each process."""

    cpu_seconds: float = 0
    peak_mb: float = 0


class Server:
    """A server to measure, given as a name in KINDS, NAME=PATH or NAME=URL,ACCESS,SECRET.

    PATH is a zs3.py. The name of a zs3 server can end with -no-fsync, -cluster or both, with -app,
    with -lone, or with -w and the number of workers. -clear-cluster is a cluster in clear text.
    Raises ValueError for anything else.
    """

    def __init__(self, argument: str, directory: Path) -> None:
        self.argument = argument
        self.directory = directory
        self.files = directory / "files"
        self.name, _, place = argument.partition("=")
        self.credential = (ACCESS, SECRET)
        self.users: dict[str, tuple[str, str]] = {}  # bucket -> the credentials for it
        self.addresses: list[Address] = []
        self.processes: list[Process] = []
        self.is_cluster = self.name.endswith("-cluster")
        self.is_lone = self.name.endswith("-lone")
        self.python = SYSTEM_PYTHON if self.is_lone else sys.executable
        self.program: Path | None = None  # the zs3.py, if this is zs3
        if external := re.fullmatch(r"http://([^:/,]+)(?::(\d+))?/?,([^,]*),([^,]*)", place):
            self.kind = EXTERNAL
            self.addresses = [(external[1], int(external[2] or 80))]
            self.credential = (external[3], external[4])
        elif "://" in place:
            raise ValueError(f"give a running server as {self.name}=http://HOST:PORT,ACCESS,SECRET")
        elif place or self.name.startswith("zs3"):
            variant = re.search("-app$|-lone$|(-no-fsync)?((-clear)?-cluster)?$", self.name)
            self.kind = KINDS[f"zs3{variant[0]}" if variant else "zs3"]
            self.program = Path(place or REPOSITORY / "zs3.py").resolve()
            if not self.program.is_file():
                raise ValueError(f"{self.program} is not a file; give the path of a zs3.py")
            if self.is_lone:
                alone = directory / f"{self.name}-alone"  # its instances share cached bytecode
                alone.mkdir(exist_ok=True)
                self.program = Path(shutil.copy2(self.program, alone))
        elif self.name in KINDS:
            self.kind = KINDS[self.name]
        else:
            raise ValueError(
                f"unknown server {self.name}; use one of {', '.join(KINDS)}, "
                "or give the server's URL or the path of its zs3.py"
            )
        self.has_files = "$files" in self.kind.command + self.kind.config

    def version(self) -> str:
        """Return the version that the program reports, or "" if it has no such option."""
        if self.program:
            command = [self.python, str(self.program)]
        else:
            command = self.kind.command.split()[:1]
        if not command or not self.kind.version_option:
            return ""
        output = self.run([*command, self.kind.version_option])
        return re.split(r" [(\[]|\n", output)[0]

    def run(self, command: list[str]) -> str:
        """Run a command with the server's environment, and return its output."""
        done = subprocess.run(
            command,
            env=environment(self.directory),
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
            check=False,
        )
        if done.returncode:
            raise RuntimeError(f"{command[0]} failed: {done.stderr[-500:]}")
        return (done.stdout or done.stderr).strip()

    def prepare(self, as_installed: bool) -> list[list[str]]:
        """Choose ports, write configuration files, and return the command of each node."""
        self.data = Path(tempfile.mkdtemp(prefix=f"{self.name}-", dir=self.directory))
        nodes = CLUSTER_NODES if self.is_cluster else 1
        ports = [reserve_port() for _ in range(2 * nodes)]
        self.addresses = [("127.0.0.1", port) for port in ports[:nodes]]
        program = self.program
        if program and as_installed:
            script = INSTALLED_COMMAND.format(directory=str(program.parent))
            program = self.data / "zs3"
            program.write_text(script)
        workers = re.search(r"-w(\d+)$", self.name)
        commands = []
        for node in range(nodes):
            config = self.data / f"config-{node}"
            values = {
                "python": self.python,
                "program": program,
                "workers": f"--workers={workers[1]}" if workers else "",
                "bootstrap": f"--bootstrap=127.0.0.1:{ports[0]}" if node else "",
                "access": ACCESS,
                "secret": SECRET,
                "user": pwd.getpwuid(os.geteuid()).pw_name,
                "data": self.data,
                "files": self.files,
                "config": config,
                "node": node,
                "nodes": nodes,
                "port": ports[node],
                "second_port": ports[nodes + node],
            }
            config.write_text(string.Template(self.kind.config).substitute(values))
            words = [string.Template(word).substitute(values) for word in self.kind.command.split()]
            commands.append([word for word in words if word])
        return commands

    def start(self, as_installed: bool = False) -> float:
        """Start the server, and return the seconds until every node has responded to a request.

        With `as_installed`, zs3 starts the way the installed command does. The time does not
        include the commands that set up Garage.
        """
        if self.kind is EXTERNAL:
            return 0.0
        commands = self.prepare(as_installed)
        began = time.perf_counter()
        variables = environment(self.directory)
        if self.is_lone:  # it refuses MinIO's credentials
            variables = {name: text for name, text in variables.items() if "MINIO_" not in name}
        for command in commands:
            self.processes.append(Process(command, self.data / "log", variables, self.data))
        for process, address in zip(self.processes, self.addresses, strict=True):
            process.wait_until(partial(self.responds, address), TIMEOUT_SECONDS, 0.002)
        seconds = time.perf_counter() - began
        if self.kind.command == GARAGE:
            self.set_up_garage()
        return seconds

    def set_up_garage(self) -> None:
        """Connect the nodes, give each a share of the data, and create the access key."""

        def garage(*arguments: str, node: int = 0) -> str:
            return self.run(["garage", "--config", str(self.data / f"config-{node}"), *arguments])

        for node in range(len(self.addresses)):
            identity = garage("node", "id", "--quiet", node=node)
            for earlier_node in range(node):
                garage("node", "connect", identity, node=earlier_node)
            node_id = identity.partition("@")[0]
            garage("layout", "assign", f"--zone=zone{node}", "--capacity=100G", node_id)
        garage("layout", "apply", "--version=1")
        # A node that lacks its connections rejects writes, even after `node connect` has succeeded.
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while any("FAILED" in garage("status", node=node) for node in range(len(self.addresses))):
            if time.monotonic() > deadline:
                raise RuntimeError(f"the nodes of {self.name} did not connect: {self.end_of_log()}")
            time.sleep(0.5)
        garage("key", "import", "--yes", ACCESS, SECRET)
        garage("key", "allow", "--create-bucket", ACCESS)

    def end_of_log(self) -> str:
        return self.processes[0].end_of_log() if self.processes else ""  # the nodes share it

    def responds(self, address: Address) -> bool:
        return self.ask("GET", "/", address)[0] < 500

    def stop(self) -> None:
        for process in self.processes:
            process.stop()
        self.processes = []

    def sign(
        self,
        method: str,
        target: str,
        body: bytes | memoryview = b"",
        checksum: str = "",
        more: Mapping[str, str] | None = None,
    ) -> dict[str, str]:
        """Return the headers of a request, with `more`. `target` must be in canonical form.

        Like the AWS SDKs, this gives each request an ID. The ID is signed, so no two requests have
        the same signature, and a server gains nothing by remembering earlier requests.
        """
        path, _, query = target.partition("?")
        headers = {
            "host": "{}:{}".format(*self.addresses[0]),
            "amz-sdk-invocation-id": secrets.token_hex(16),
            **(more or {}),
        }
        credential = self.credential
        if query not in ADMIN_QUERIES:
            credential = self.users.get(path.split("/")[1], credential)
        if checksum:
            headers |= checksum_header(checksum, body)
            return sign_headers(method, path, query, headers, "UNSIGNED-PAYLOAD", credential)
        return sign_request(method, path, query, headers, body, credential)

    def ask(
        self,
        method: str,
        target: str,
        address: Address | None = None,
        body: bytes = b"",
        more: Mapping[str, str] | None = None,
    ) -> tuple[int, bytes]:
        """Send a request that is not measured, and return the status and the body."""
        host, port = address or self.addresses[0]
        with closing(http.client.HTTPConnection(host, port, TIMEOUT_SECONDS)) as connection:
            headers = self.sign(method, target, body, more=more)
            connection.request(method, target, body or None, headers)
            response = connection.getresponse()
            return response.status, response.read()

    def create_bucket(self, bucket: str, wants_locks: bool = False) -> None:
        """Create a bucket unless it exists, and wait until every node knows it.

        With `wants_locks`, the bucket has Object Lock if the server supports that.
        """
        if bucket in self.users:
            return
        if wants_locks:
            self.ask("PUT", f"/{bucket}", more={"x-amz-bucket-object-lock-enabled": "true"})
        if self.has_files:
            (self.files / bucket).mkdir(exist_ok=True)
            return
        self.wait_for("PUT", f"/{bucket}", self.addresses[0], (200, 409))
        for address in self.addresses:
            self.wait_for("HEAD", f"/{bucket}", address, (200,))
        if self.kind.has_users:
            name = f"app{len(self.users)}"
            if self.program:
                self.users[bucket] = name, self.add_zs3_user(name, bucket, wants_locks)
            else:
                self.users[bucket] = name, self.add_minio_user(name, bucket)

    def add_zs3_user(self, name: str, bucket: str, wants_locks: bool) -> str:
        """Create an application's key as the manual does, and return its secret key."""
        command = [sys.executable, str(self.program), "users", "add", name, f"--bucket={bucket}"]
        if wants_locks:  # the manual's key for backups
            command += "--append-only", "--object-lock"
        output = self.run([*command, f"--port={self.addresses[0][1]}"])
        return output.partition("SECRET_ACCESS_KEY=")[2].split()[0]

    def add_minio_user(self, name: str, bucket: str) -> str:
        """Create a user with the shortest policy for one bucket, and return its secret key."""
        statement = {"Effect": "Allow", "Action": "s3:*", "Resource": f"arn:aws:s3:::{bucket}/*"}
        policy = self.data / "policy.json"
        policy.write_text(json.dumps({"Version": "2012-10-17", "Statement": [statement]}))
        secret = secrets.token_hex(16)
        alias = f"MC_HOST_bench=http://{ACCESS}:{SECRET}@127.0.0.1:{self.addresses[0][1]}"
        admin = ["env", alias, "mc", f"--config-dir={self.data}/mc", "admin"]
        self.run([*admin, "user", "add", "bench", name, secret])
        self.run([*admin, "policy", "create", "bench", name, str(policy)])
        self.run([*admin, "policy", "attach", "bench", name, f"--user={name}"])
        return secret

    def wait_for(
        self, method: str, target: str, address: Address, statuses: tuple[int, ...]
    ) -> None:
        """Repeat a request until it succeeds: servers can respond before their storage is ready."""
        deadline = time.perf_counter() + TIMEOUT_SECONDS
        while True:
            status, body = self.ask(method, target, address)
            if status in statuses:
                return
            if time.perf_counter() > deadline:
                raise RuntimeError(f"{method} {target} failed: {status} {body[:200]!r}")
            time.sleep(0.1)

    def usage(self, reset_peak: bool = False) -> Usage:
        """Return the CPU time and memory of the server, which are zero for an external server."""
        usage = Usage()
        for process in self.processes:
            usage.cpu_seconds += process.cpu_seconds()
            usage.peak_mb += sum(process.memory_mb("VmHWM"))
            if reset_peak:
                process.reset_peaks()
        return usage

    def resident_mb(self) -> float:
        """Return the resident memory of all processes, counting the pages that they share once.

        The kernel's Pss would also divide the program's code among unrelated processes that run
        the same program, so mapped files are taken from the process that has the most.
        """
        anonymous = 0.0
        mapped_files = 0.0
        for directory in chain.from_iterable(map(Process.directories, self.processes)):
            shares = sizes_mb(directory / "smaps_rollup")
            anonymous += shares["Pss_Anon"] + shares["Pss_Shmem"]
            mapped_files = max(mapped_files, sizes_mb(directory / "status")["RssFile"])
        return anonymous + mapped_files

    def wait_until_idle(self) -> None:
        """Allow up to a second for background work, which would slow down the next measurement."""
        deadline = time.perf_counter() + 1
        while time.perf_counter() < deadline:
            before = self.usage().cpu_seconds
            time.sleep(0.05)
            if self.usage().cpu_seconds - before < 0.015:  # at most one clock tick
                return
