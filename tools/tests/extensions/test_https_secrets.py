"""With --certificate, neither plain HTTP nor an error message exposes what must stay private."""

import contextlib
import socket
from unittest import mock

import pytest

import zs3
from support.boto import raw_client
from support.chains import issue
from zs3_tools.server.serving.own_paths import STATUS_PATH

OWN = issue("localhost")
PUBLIC_ADDRESS = "192.0.2.1"


@contextlib.contextmanager
def client_at(address, tmp_path):
    """Yield a client whose loopback connections seem to lead from `address` to PUBLIC_ADDRESS."""

    class Disguised(socket.socket):
        def getsockname(self):
            return PUBLIC_ADDRESS, super().getsockname()[1]

        def getpeername(self):
            return address, super().getpeername()[1]

    def accept(listener, original=socket.socket.accept):
        connection = Disguised(fileno=original(listener)[0].detach())
        return connection, connection.getpeername()

    path = tmp_path / "server.pem"
    path.write_text(OWN.pem + OWN.key_pem)
    with (
        mock.patch.object(socket.socket, "accept", accept),
        zs3.start(extension="https", certificate=path, acl="admin:owner:owner-secret") as server,
        contextlib.closing(raw_client(server)) as s3,
    ):
        yield s3


def test_through_a_port_forwarder_objects_and_new_keys_need_https(tmp_path):
    with client_at(PUBLIC_ADDRESS, tmp_path) as s3:
        s3.request("GET", STATUS_PATH).ok()
        for target in ("/photos/cat", "/photos/_zs3/status", "/_zs3/users"):
            assert b"requires https://" in s3.request("GET", target).body


@pytest.mark.parametrize("address", ["127.0.0.2", "::1"])
def test_a_loopback_address_may_use_plain_http(tmp_path, address):
    with client_at(address, tmp_path) as s3:
        s3.request("GET", "/", headers={"x-forwarded-for": "192.0.2.10"}).ok()


@pytest.mark.parametrize("address", ["192.0.2.10", "2001:db8::1", "::1:2", "1270::2"])
def test_no_header_and_no_object_key_lets_another_machine_use_plain_http(tmp_path, address):
    claims = {"x-forwarded-for": "127.0.0.1", "x-forwarded-proto": "https"}
    with client_at(address, tmp_path) as s3:
        assert b"requires https://" in s3.request("GET", STATUS_PATH, headers=claims).body
        for target in ("/photos/_zs3/health", "/photos/minio/health/live"):
            assert b"requires https://" in s3.unsigned("GET", target).body


def test_an_error_names_a_missing_file_but_not_a_line_of_a_key(tmp_path):
    with pytest.raises(ValueError, match=r"cannot use .*missing\.pem"):
        zs3.start(extension="https", certificate=tmp_path / "missing.pem")
    line = OWN.key_pem.splitlines()[1]
    with pytest.raises(ValueError, match="cannot use path number 1") as raised:
        zs3.start(extension="https", certificate=line)
    assert line not in str(raised.value)
