"""A source and a target for tests of the mirror and `zs3 restore`, and faults between them."""

import calendar
import contextlib
import http.client
import http.server
import json
import socket
import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import unquote_plus

from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from support.client import Client
from support.servers import (
    ACL,
    CHANGED,
    Server,
    program,
    wait_until,
)
from support.signatures import ADMIN

ENABLED = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
EXPIRED = (
    b"<LifecycleConfiguration><Rule><Status>Enabled</Status><Prefix/><Expiration>"
    b"<Date>2020-01-01T00:00:00Z</Date></Expiration></Rule></LifecycleConfiguration>"
)
OFTEN = "patch_names(RULES_SECONDS=0.05, STEADY_SECONDS=0.0)"
MIB = 2**20
CREDENTIALS = f"{ADMIN[1]}:{ADMIN[2]}"
# Serves what the extensions report at /_zs3/test-report.
REPORTING = """
import json
@zs3.step(zs3.RECEIVED, lambda traits: traits.is_own, first=True)
def report(service, request):
    if request.path == "/_zs3/test-report":
        parts = [run(service) for run in service.settings.api.steps_of(zs3.REPORTED)]
        merged = {name: value for part in parts for name, value in part.items()}
        return zs3.Response(200, {}, json.dumps(merged).encode())
"""
# Changes constants of the mirror's libraries before the server starts.
CONSTANTS = """
import importlib
package = "zs3_tools.extensions"
modules = [importlib.import_module(f"{{package}}.{{name}}") for name in (
    "_mirror.backlog", "_mirror.link", "_mirror.queues", "_mirror.resync", "_mirror.target",
    "_mirror.window", "_mirror.worker", "_queues.durable_queue", "_queues.polling")]
modules += [importlib.import_module(f".._remote.{{name}}", package) for name in (
    "connections", "part_sizes", "remote_server", "uploader")]
for name, value in {constants!r}.items():
    [module] = [module for module in modules if hasattr(module, name)]
    setattr(module, name, value)
"""


def setup_code(**constants: Any) -> str:
    """Python for a server's prelude that changes limits, and makes report_of() work."""
    return CONSTANTS.format(constants={"FIRST_BACKOFF_SECONDS": 0.01} | constants) + REPORTING


def report_of(server: Server, name: str = "mirror") -> dict[str, Any]:
    with contextlib.closing(server.client()) as client:
        return json.loads(client.unsigned("GET", "/_zs3/test-report").ok().body)[name]


class Line:
    """A port that leads to `port`. While that is 0, connections are cut."""

    def __init__(self) -> None:
        self.listener, self.port = socket.create_server(("127.0.0.1", 0)), 0
        self.url = f"http://{ADMIN[1]}:{ADMIN[2]}@127.0.0.1:{self.listener.getsockname()[1]}"
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        with contextlib.suppress(OSError):  # the test has ended
            while True:
                given = self.listener.accept()[:1]
                threading.Thread(target=self.connect, args=given, daemon=True).start()

    def connect(self, near: socket.socket) -> None:
        with contextlib.suppress(OSError), near, socket.socket() as far:
            far.connect(("127.0.0.1", self.port))
            for end in (near, far):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            back = threading.Thread(target=self.pass_on, args=(far, near), daemon=True)
            back.start()
            self.pass_on(near, far)
            back.join()

    def pass_on(self, source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while (data := source.recv(65536)) and self.port:
                target.sendall(data)
        with contextlib.suppress(OSError):  # after SHUT_RD, a client that sends would stall
            target.shutdown(socket.SHUT_WR)


class Asked(NamedTuple):
    method: str
    target: str
    headers: dict[str, str]
    body: bytes


class Answered(NamedTuple):
    status: int
    headers: dict[str, str]
    body: bytes
    cut: int | None = None  # the connection is closed after this many bytes of the body


def error(status: int, code: str, message: str = "", **headers: str) -> Answered:
    body = f"<Error><Code>{code}</Code><Message>{message}</Message></Error>".encode()
    return Answered(status, {name.replace("_", "-"): text for name, text in headers.items()}, body)


class Provider(http.server.ThreadingHTTPServer):
    """Imitates a provider: `answer` can change requests and responses on their way to a server."""

    request_queue_size = 128

    def __init__(self, port: int) -> None:
        super().__init__(("127.0.0.1", 0), ProviderHandler)
        self.port = port
        self.answer: Callable[[Asked], Answered] = self.forward
        self.requests: list[Asked] = []
        self.url = f"http://{CREDENTIALS}@127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def forward(self, asked: Asked) -> Answered:
        dropped = ("host", "authorization", "x-amz-security-token")
        headers = {name: text for name, text in asked.headers.items() if name not in dropped}
        url = f"http://127.0.0.1:{self.port}{asked.target}"
        request = AWSRequest(asked.method, url, headers, asked.body)
        S3SigV4Auth(Credentials(*ADMIN[1:]), "s3", "us-east-1").add_auth(request)
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port)) as connection:
            connection.request(asked.method, asked.target, asked.body, dict(request.headers))
            response = connection.getresponse()
            found = {name.lower(): text for name, text in response.getheaders()}
            return Answered(response.status, found | {"server": "other"}, response.read())

    def writes(self) -> list[str]:
        return [
            f"{each.method} {each.target}"
            for each in self.requests
            if each.method not in ("GET", "HEAD")
        ]

    def handle_error(self, *_: object) -> None:
        """The tests kill servers in the middle of requests."""

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()


class ProviderHandler(http.server.BaseHTTPRequestHandler):
    server: Provider
    protocol_version = "HTTP/1.1"

    def serve(self) -> None:
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        headers = {name.lower(): text for name, text in self.headers.items()}
        asked = Asked(self.command, self.path, headers, body)
        self.server.requests.append(asked._replace(body=b""))
        answered = self.server.answer(asked)
        headers = {"content-length": "0"} | answered.headers
        headers.pop("transfer-encoding", None)
        if self.command != "HEAD":
            headers["content-length"] = str(len(answered.body))
        lines = "".join(f"{name}: {text}\r\n" for name, text in headers.items())
        reason = http.client.responses.get(answered.status, "Other")
        head = f"HTTP/1.1 {answered.status} {reason}\r\n{lines}\r\n"
        body = b"" if self.command == "HEAD" else answered.body[: answered.cut]
        self.wfile.write(head.encode("latin-1") + body)
        self.close_connection = answered.cut is not None

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve

    def log_message(self, *_: object) -> None: ...


class Pair(contextlib.ExitStack):
    """A running target, and a source that the test starts, with clients for the bucket `photos`."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.folder = folder
        self.line = Line()
        self.callback(self.line.listener.close)
        self.start_second()

    def serve(self, name: str, *options: str, **others: Any) -> tuple[Server, Client]:
        server = self.enter_context(Server(ACL, *options, data=self.folder / name, **others))
        return server, self.enter_context(contextlib.closing(server.client("photos")))

    def start_second(self, *options: str, code: str = "") -> None:
        prelude = CHANGED.format(code)
        self.second, self.there = self.serve("second", "--workers=1", *options, prelude=prelude)
        self.line.port = self.second.port

    def provider(self) -> Provider:
        return self.enter_context(Provider(self.second.port))

    def start_first(self, *options: str, url: str = "", code: str = "", **constants: Any) -> None:
        self.first, self.here = self.serve(
            "first",
            "--extension=mirror",
            "--bucket=photos",
            "--workers=1",
            *options,
            environment={"ZS3_MIRROR": url or self.line.url},
            prelude=CHANGED.format(setup_code(**constants) + code),
        )

    def start_alone(self) -> None:
        self.first, self.here = self.serve("first", "--bucket=photos", "--workers=1")

    def report(self) -> dict[str, Any]:
        return report_of(self.first)

    def settle(self, seconds: float = 30) -> None:
        """Wait until the first resync has ended, and no change is queued."""
        self.first.wait_for_line("mirror: resync (finished|incomplete)", seconds)
        wait_until(lambda: not [*self.folder.glob("first/.mirror/notes/*")], seconds)


def restore(url: str, data: Path, *options: str) -> subprocess.CompletedProcess[str]:
    """Run `zs3 restore`."""
    zs3 = program("import zs3; sys.exit(zs3.main())")  # a script would be compiled each time
    command = [*zs3, "restore", url, f"--data-dir={data}", *options]
    return subprocess.run(command, check=False, capture_output=True, text=True, timeout=600)


def shown(s3: Client, key: str, query: dict[str, str] | None = None) -> tuple[Any, ...]:
    """The content, metadata and tags of an object or version."""
    answer = s3.get(key, query or {}).ok()
    metadata = {
        name: text
        for name, text in answer.headers.items()
        if name.startswith(("x-amz-meta-", "content-", "cache-"))
    }
    tags = s3.get(key, {"tagging": "", **(query or {})}).ok()
    return answer.body, metadata, tags.texts("TagSet/Tag/Key"), tags.texts("TagSet/Tag/Value")


def objects(s3: Client) -> dict[str, tuple[Any, ...]]:
    return {key: shown(s3, key) for key in [*s3.keys()]}


def history(s3: Client, key: str) -> list[bytes | None]:
    """The contents of all versions of a key, the oldest first. None for a delete marker."""
    found, query = [], {"versions": "", "prefix": key, "encoding-type": "url"}
    while True:
        page = s3.on_bucket("GET", query).ok()
        found += [
            None
            if node.tag == "DeleteMarker"
            else s3.get(key, {"versionId": node.findtext("VersionId")}).ok().body
            for node in page.xml
            if unquote_plus(node.findtext("Key", "")) == key
        ]
        if page.text("IsTruncated") == "false":
            return found[::-1]
        query |= {
            "key-marker": unquote_plus(page.text("NextKeyMarker") or ""),
            "version-id-marker": page.text("NextVersionIdMarker") or "",
        }


def tag(s3: Client, key: str, value: str, **query: str) -> Any:
    document = f"<Tagging><TagSet><Tag><Key>t</Key><Value>{value}</Value></Tag></TagSet></Tagging>"
    return s3.on_key("PUT", key, {"tagging": "", **query}, document.encode())


def next_second() -> None:
    """Dates in lists have whole seconds."""
    second = int(time.time())
    time.sleep(1.01 - time.time() % 1)
    # Like a file's date, gmtime() follows the kernel's coarse clock, which lags on a busy machine.
    wait_until(lambda: calendar.timegm(time.gmtime()) > second)
