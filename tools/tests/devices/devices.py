"""A short life of zs3 on a device: the server, its extensions, start() and each command.

A Device says how its image differs. Each function in FEATURES then uses one part of zs3 on that
device, and checks the result. If zs3 exits with an error instead, the function raises Stopped."""

import contextlib
import http.client
import json
import os
import re
import shutil
import signal
import ssl
import subprocess
import sys
import tempfile
from pathlib import Path

from support.client import Client
from support.minio_volumes import Old
from support.servers import HERE, Server, wait_until
from support.signatures import ADMIN, basic_authorization
from support.webhooks import webhook

CREDENTIALS = ":".join(ADMIN)
VERSIONING = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"


class Stopped(Exception):
    """zs3 has exited with an error. The argument is its output."""


def without_hashlib(output):
    """Remove the errors that Python's own hashlib logs for each algorithm that it lacks."""
    return re.sub(r"(?s)ERROR:root:code for hash .*?\nValueError: unsupported .*?\n", "", output)


class Device:
    """A way to run zs3 and Python. `top` is its only writable directory, and may hold modules."""

    def __init__(self, top, remote, startup="", python=(sys.executable,), zs3=("-m", "zs3")):
        """`remote` is an ordinary server. Each Python process first runs the code `startup`."""
        self.top = Path(tempfile.mkdtemp(dir=top))
        self.remote = remote
        self.python = python
        self.zs3 = zs3
        self.key = "d/d/f"  # an object key that the features use
        self.variables = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": f"{self.top}:{HERE}",
            "TMPDIR": str(self.top),
            "ZS3_ACL": CREDENTIALS,
            "ZS3_FSYNC": "0",
            "ZS3_WORKERS": "2",
        }
        (self.top / "sitecustomize.py").write_text(startup)

    def popen(self, *arguments):
        return subprocess.Popen(
            [*self.python, *map(str, arguments)],
            cwd=self.top,
            env=self.variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

    def run_python(self, *arguments):
        with self.popen(*arguments) as process:
            output = without_hashlib(process.communicate()[0])
        if process.returncode:
            raise Stopped(f"{output}(exit status {process.returncode})")
        return output

    def run(self, *arguments):
        return self.run_python(*self.zs3, *arguments)

    @contextlib.contextmanager
    def serving(self, *arguments, zs3=None):
        """Start a server, and yield a client of its bucket `photos`. It must stop cleanly."""
        with self.popen(*zs3 or self.zs3, *arguments) as process:
            self.pid = process.pid
            log = ""
            try:
                while not (found := re.search(r"https?://127.0.0.1:(\d+)", log)):
                    log += (line := process.stdout.readline())
                    if not line:
                        raise Stopped(f"{without_hashlib(log)}(exit status {process.wait()})")
                with contextlib.closing(Client([int(found[1])], "photos")) as s3:
                    wait_until(lambda: s3.on_bucket("PUT").status in (200, 409))
                    yield s3
            finally:
                with contextlib.suppress(ProcessLookupError):  # it has stopped already
                    os.killpg(process.pid, signal.SIGTERM)
                log += process.communicate()[0]
                print(log)
        assert process.returncode == 0
        assert not re.search("Traceback|ERROR", without_hashlib(log))

    def server(self, *options):
        data = tempfile.mkdtemp(dir=self.top)
        return self.serving(data, "--host=127.0.0.1", "--port=0", "--quiet", *options)

    def remote_url(self):
        return f"http://{ADMIN[1]}:{ADMIN[2].replace('/', '%2F')}@127.0.0.1:{self.remote.port}"


@contextlib.contextmanager
def remote_server(top):
    """Start the ordinary server, with which a device's commands and replication talk."""
    options = f"--acl={CREDENTIALS}", "--extension=users", "--bucket=source", "--workers=1"
    with Server(*options, data=top / "remote") as server:
        with contextlib.closing(server.client("source")) as s3:
            s3.put("cat", b"meow").ok()
        yield server


def store_and_list(s3, key):
    s3.put("café.txt", b"meow").ok()
    assert s3.get("café.txt").body == b"meow"
    s3.multipart("parts", [b"part"]).ok()
    s3.put(key).ok()
    assert s3.keys() == ["café.txt", key, "parts"]
    assert s3.list(delimiter="/").texts("CommonPrefixes/Prefix") == ["d/"]
    s3.delete_objects(s3.keys()).ok()
    assert s3.keys() == []


def server(device):
    with device.server() as s3:
        store_and_list(s3, device.key)
        s3.on_bucket("PUT", "versioning", VERSIONING).ok()
        s3.put(device.key).ok()
        s3.delete(device.key).ok()
        assert s3.on_bucket("GET", "versions").texts("Version/Key") == [device.key]
        assert s3.on_bucket("DELETE").error == "BucketNotEmpty"
        assert b"<title>" in s3.unsigned("GET", "/", {"accept": "text/html"}).ok().body


def lone_file(device):
    script = shutil.copy(HERE / "zs3.py", tempfile.mkdtemp(dir=device.top))
    device.variables.pop("ZS3_WORKERS")
    with device.serving("--host=127.0.0.1", "--port=0", "--quiet", zs3=[script]) as s3:
        store_and_list(s3, device.key)


# The thread at the end shows that the program's own threads keep their size of stack.
HOST = f"""
import os, signal, sys, threading
try:
    import zs3
except ImportError as error:
    sys.exit(str(error))
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
with zs3.start(acl={CREDENTIALS!r}, own_process=sys.argv[1] == "True") as server:
    print(server.url, flush=True)
    signal.sigwait([signal.SIGTERM])
    assert threading.stack_size() == 0
"""


def start(device):
    for own_process in False, True:
        with device.serving(own_process, zs3=["-c", HOST]) as s3:
            store_and_list(s3, device.key)


def webhooks(device):
    with webhook() as (url, documents), device.server(f"--events={url}") as s3:
        s3.put("cat").ok()
        wait_until(lambda: "ObjectCreated:Put" in json.dumps(documents))


def replication(device):
    key = f"{device.key}-{device.top.name}"
    with (
        device.server(f"--mirror={device.remote_url()}") as s3,
        contextlib.closing(device.remote.client("photos")) as target,
    ):
        s3.put(key, b"meow").ok()
        wait_until(lambda: target.get(key).body == b"meow")
        target.delete(key).ok()


def eviction(device):
    with device.server("--evict=photos=4M", "--extension=metrics") as s3:
        s3.put(device.key, bytes(1 << 20)).ok()
        for number in range(2):
            s3.put(str(number), bytes(3 << 19)).ok()
        wait_until(lambda: s3.head(device.key).status == 404)
        assert b"zs3_" in s3.unsigned("GET", "/_zs3/metrics", basic_authorization(ADMIN)).ok().body


def other_extensions(device):
    with device.server("--extension=aws,object-lock,temporary-keys,usage,users,watch") as s3:
        s3.put("cat", b"meow", x_amz_meta_name="=?UTF-8?Q?caf=C3=A9?=").ok()
        assert s3.get("cat").body == b"meow"


def https(device):
    pem = device.top.parent / "server.pem"
    if not pem.exists():
        command = ["openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=zs3"]
        command += ["-addext", "subjectAltName=IP:127.0.0.1", "-keyout", pem, "-out", pem]
        subprocess.run(command, check=True, capture_output=True)
    context = ssl.create_default_context(cafile=pem)
    with (
        device.server(f"--certificate={pem}") as s3,
        contextlib.closing(http.client.HTTPSConnection(s3.host, context=context)) as connection,
    ):
        connection.request("GET", "/photos", headers=s3.signed_head("GET", "/photos"))
        assert connection.getresponse().status == 200


def cluster_node(device):
    options = "--distributed", "--workers=1", "--host=127.0.0.1", "--port=0", "--data-dir=node"
    with device.serving(*options, "--quiet") as s3:
        store_and_list(s3, device.key)


def health_check(device):
    device.run("--check", f"--port={device.remote.port}")


def help_text(device):
    assert re.search(r"\n  status +\w", device.run("--help"))


def status(device):
    assert "ready" in device.run("status", f"--port={device.remote.port}")


def users(device):
    name = device.top.name
    device.run("users", "add", name, "--bucket=source", f"--port={device.remote.port}")
    assert name in device.run("users", "list", f"--port={device.remote.port}")


def restore(device):
    device.run("restore", device.remote_url(), "--bucket=source", "--data-dir=restored")
    assert (device.top / "restored/source/cat").read_bytes() == b"meow"


def verify_back_up_and_restore(device):
    with device.serving("--host=127.0.0.1", "--port=0", "--data-dir=data") as s3:
        s3.put("cat", b"meow").ok()
    assert "1 intact" in device.run("verify", "data")
    (device.top / "backups").mkdir()
    device.run("backup", "backups", "--data-dir=data")
    [backup] = device.top.glob("backups/000001-*")
    device.run("restore-backup", backup, "--data-dir=from-backup")
    assert (device.top / "from-backup/photos/cat").read_bytes() == b"meow"


def run(device):
    output = device.run("run", "--", "/bin/sh", "-c", "echo $AWS_ENDPOINT_URL_S3")
    assert "http://" in output


def minio_server(device):
    with device.serving("server", "--address=127.0.0.1:0", "volume") as s3:
        store_and_list(s3, device.key)


def import_minio(device):
    old = Old(device.top)
    old.put("photos/cat", b"meow")
    device.run("import-minio", old.drives[0], "imported")
    assert (device.top / "imported/photos/cat").read_bytes() == b"meow"


def bundle(device):
    device.run("bundle", "--extension=usage")
    assert device.run_python("zs3.pyz", "--version").startswith("zs3 ")


FEATURES = [
    server, lone_file, start, webhooks, replication, eviction, other_extensions, https,
    cluster_node, health_check, help_text, status, users, restore, verify_back_up_and_restore, run,
    minio_server, import_minio, bundle,
]  # fmt: skip
