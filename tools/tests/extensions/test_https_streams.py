"""Over a connection that may use TLS, each body arrives with exactly its own bytes."""

import contextlib
import random
import ssl

import pytest

import zs3
from support.boto import raw_client
from support.chains import issue
from support.client import head_bytes, signed_get, signed_put

OWN = issue("localhost")


@pytest.fixture
def s3(tmp_path):
    path = tmp_path / "server.pem"
    path.write_text(OWN.pem + OWN.key_pem)
    with (
        zs3.start(bucket="photos", extension="https", certificate=path) as server,
        contextlib.closing(raw_client(server)) as s3,
    ):
        yield s3


def connect_with_tls(s3):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=OWN.pem)
    connection = s3.connect()
    connection.socket = context.wrap_socket(connection.socket, server_hostname="localhost")
    connection.file = connection.socket.makefile("rb")
    return connection


def test_a_long_range_does_not_spill_into_the_next_response(s3):
    body = random.Random(0).randbytes(4 * zs3.SMALL_BYTES)
    s3.put("large", body).ok()
    last = 2 * zs3.SMALL_BYTES + 100
    head = s3.signed_head("GET", "/photos/large", headers={"range": f"bytes=7-{last}"})
    with connect_with_tls(s3) as connection:
        for _ in range(2):
            connection.send(head_bytes("GET", "/photos/large", head))
            response = connection.answer()
            assert (response.status, response.body) == (206, body[7 : last + 1])


@pytest.mark.parametrize("size", [1, 3 * zs3.SMALL_BYTES + 100])
def test_an_upload_ends_where_the_next_request_begins(s3, size):
    body = random.Random(0).randbytes(size)
    with connect_with_tls(s3) as connection:
        connection.send(signed_put(s3, "cat", size) + body + signed_get(s3, "cat"))
        connection.answer().ok()
        assert connection.answer().ok().body == body


def test_an_upload_whose_last_tls_record_spans_two_reads_does_not_stall(s3):
    size = zs3.BLOCK_BYTES + 100
    with connect_with_tls(s3) as connection:
        connection.send(signed_put(s3, "cat", size))
        connection.send(bytes(size - 200))
        connection.send(bytes(200))
        connection.answer().ok()
    assert s3.get("cat").body == bytes(size)


def test_a_plain_connection_cannot_switch_to_tls_after_its_first_request(s3):
    with s3.connect() as connection:
        connection.send(signed_get(s3, "missing"))
        assert connection.answer().error == "NoSuchKey"
        connection.send(b"\x16 is the first byte of a handshake\r\n\r\n")
        assert connection.answer().status == 400
