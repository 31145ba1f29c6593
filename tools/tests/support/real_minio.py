"""Run the real MinIO, and send the same requests to it and to zs3."""

import contextlib
import http.client
import io
import json
import shutil
import subprocess
import sys
import zipfile
from types import SimpleNamespace

import pytest

from fuzz.rounds import session_of
from ports import reserve_port
from releases import RELEASES
from signing import sign_request
from support.checksums import md5_base64
from support.environment import clean_environment
from support.releases import unpack
from support.servers import reachable, running_program, wait_until
from support.sessions import request_session
from support.visits import visit

needs_minio = pytest.mark.skipif(
    not (shutil.which("minio") and shutil.which("mc")), reason="needs minio and mc"
)
SECRET = "hunter2-hunter2"  # of every account
ROOT = {"MINIO_ROOT_USER": "root", "MINIO_ROOT_PASSWORD": SECRET}


class Session(http.client.HTTPConnection):
    """A connection for the requests of any users."""

    def __init__(self, port):
        super().__init__("127.0.0.1", port, timeout=300)
        self.temporary = {}  # a name for `ask` -> a session token, an access key and a secret key

    def ask(self, user, method, target, body=b"", headers=None):
        """Return the status and the body of a response. The user "" is anonymous."""
        headers = {"host": f"{self.host}:{self.port}", **(headers or {})}
        if body:
            headers["content-md5"] = md5_base64(body)
        if user:
            path, _, query = target.partition("?")
            token, *keys = self.temporary.get(user, ("", user, SECRET))
            headers |= {"x-amz-security-token": token} if token else {}
            headers = sign_request(method, path, query, headers, body, keys)
        self.request(method, target, body or None, headers)
        response = self.getresponse()
        content = response.read()
        if method == "GET" and response.status >= 400 and response.getheader("server") == "MinIO":
            self.close()  # after some errors, MinIO closes the connection without saying so
        return response.status, content

    def assume_role(self, name, user, policy):
        """Get a user's temporary credentials for `ask`. Return whether the server issued them."""
        answer = request_session(self.port, ("", user, SECRET), policy)
        if answer.status == 200:
            self.temporary[name] = session_of(answer)
        return answer.status == 200

    def as_root(self, *request):
        status, body = self.ask("root", *request)
        assert status < 300, (request[:2], body)
        return body

    def import_accounts(self, files):
        """Do what `mc admin cluster iam import` does."""
        data = io.BytesIO()
        with zipfile.ZipFile(data, "w") as archive:
            for name, content in files.items():
                archive.writestr(f"iam-assets/{name}.json", json.dumps(content))
        result = json.loads(self.as_root("PUT", "/minio/admin/v3/import-iam-v2", data.getvalue()))
        assert not result.get("failed"), result["failed"]


@contextlib.contextmanager
def running_minio(volume, port=0, **variables):
    """Yield a server with `url`, `port`, and the function `mc`, which knows it as `old`."""
    port = port or reserve_port()
    own = {"HOME": str(volume.parent), "MINIO_UPDATE": "off", "MINIO_BROWSER": "off"}
    own["MC_HOST_old"] = f"http://root:{SECRET}@127.0.0.1:{port}"
    environment = clean_environment(**own | ROOT | variables)

    def mc(*arguments):
        done = subprocess.run(["mc", *arguments], env=environment, capture_output=True, check=False)
        assert done.returncode == 0, done

    def is_ready():
        assert process.poll() is None
        return reachable("127.0.0.1", port) and visit(server, "/minio/health/cluster").status == 200

    server = SimpleNamespace(port=port, url=f"http://127.0.0.1:{port}", mc=mc)
    command = ["minio", "server", "--quiet", f"--address=127.0.0.1:{port}", volume]
    with running_program(command, env=environment) as process:
        wait_until(is_ready, 120)
        yield server


def first_release_with_takeover(directory):
    """Unpack zs3 1.9.0, and return its command."""
    return released_command(RELEASES["1.9.0"], directory)


def released_command(commit, directory):
    """Unpack a release, and return its command."""
    names = ("zs3*.py", "tools", ":!tools/tests")
    unpack(commit, directory / "release", *names)
    return [sys.executable, str(directory / "release/zs3.py")]
