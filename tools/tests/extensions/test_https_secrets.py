"""With --certificate, neither plain HTTP nor an error message exposes what must stay private."""

import contextlib
import socket

import pytest

import zs3
from support.boto import raw_client
from support.chains import issue

OWN = issue("localhost")


class Forwarded(socket.socket):
    """A loopback connection whose two ends seem to have this machine's public address."""

    def getsockname(self):
        return "192.0.2.1", super().getsockname()[1]

    def getpeername(self):
        return "192.0.2.1", super().getpeername()[1]


def test_through_a_port_forwarder_objects_and_new_keys_need_https(tmp_path, monkeypatch):
    def accept(listener, original=socket.socket.accept):
        connection = Forwarded(fileno=original(listener)[0].detach())
        return connection, connection.getpeername()

    path = tmp_path / "server.pem"
    path.write_text(OWN.pem + OWN.key_pem)
    monkeypatch.setattr(socket.socket, "accept", accept)
    with (
        zs3.start(extension="https", certificate=path, acl="admin:owner:owner-secret") as server,
        contextlib.closing(raw_client(server)) as s3,
    ):
        s3.request("GET", zs3.STATUS_PATH).ok()
        for target in ("/photos/cat", "/_zs3/users"):
            assert b"requires https://" in s3.request("GET", target).body


def test_an_error_names_a_missing_file_but_not_a_line_of_a_key(tmp_path):
    with pytest.raises(ValueError, match=r"cannot use .*missing\.pem"):
        zs3.start(extension="https", certificate=tmp_path / "missing.pem")
    line = OWN.key_pem.splitlines()[1]
    with pytest.raises(ValueError, match="cannot use path number 1") as raised:
        zs3.start(extension="https", certificate=line)
    assert line not in str(raised.value)
