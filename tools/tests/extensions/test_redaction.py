"""A remote server can quote our request anywhere in its response, but no secret reaches a log."""

import contextlib
import socketserver
import threading

import pytest

from support.servers import ACL, Server

SECRET = "hush0123456789"
RESPONSES = {
    "status line": "{} is not HTTP\r\n\r\n",
    "version": "HTTP/{} 200 OK\r\n\r\n",
    "reason": "HTTP/1.1 503 {}\r\nconnection: close\r\n\r\n",
    "reason of a portal": "HTTP/1.1 403 {}\r\nconnection: close\r\n\r\n",
    "code": "HTTP/1.1 503 No\r\nconnection: close\r\n\r\n<Error><Code>{}</Code></Error>",
    # Messages are shortened, which must not leave the first half of a secret.
    "long message": "HTTP/1.1 503 No\r\nconnection: close\r\n\r\n<Error><Code>A</Code><Message>"
    + f"{'{}' * 40}</Message></Error>",
}


@contextlib.contextmanager
def quoting_server(template):
    class Handler(socketserver.StreamRequestHandler):
        def handle(self):
            head = b"".join(iter(lambda: self.rfile.readline() or b"\r\n", b"\r\n")).lower()
            self.rfile.read(int((head.partition(b"content-length:")[2].split() or [0])[0]))
            self.wfile.write(template.replace("{}", SECRET).encode())

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"127.0.0.1:{server.server_address[1]}"
        server.shutdown()


@pytest.mark.parametrize("place", RESPONSES)
def test_no_quoted_secret_reaches_the_log_or_the_status(tmp_path, place):
    with quoting_server(RESPONSES[place]) as host:
        options = (
            "--workers=1",
            "--bucket=photos",
            f"--events=http://{host}/hook?token={SECRET}",
            f"--mirror=http://key:secret@{host}?session-token={SECRET}",
        )
        with (
            Server(ACL, *options, data=tmp_path / "data") as server,
            contextlib.closing(server.client("photos")) as s3,
        ):
            s3.put("k").ok()
            for pattern in "cannot send events", "mirror: .*; retrying":
                server.wait_for_line(pattern)
            status = s3.request("GET", "/_zs3/status").ok().body.decode()
    assert "[hidden]" in server.log and SECRET[:4] not in server.log + status
