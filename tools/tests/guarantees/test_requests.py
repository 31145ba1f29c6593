"""The checks of a request, each on its own and at its boundary."""

import hashlib
import io

import pytest

import zs3
from support.stores import raises


def upload(data, headers):
    wire = zs3.WireBody(io.BytesIO(data), len(data))
    return zs3.open_body(zs3.Request("PUT", "/", "", headers, zs3.Settings({}), wire=wire))


@pytest.mark.parametrize(("signed", "sent"), [(b"", b"added"), (b"removed", b""), (b"a", b"b")])
def test_a_body_other_than_the_signed_body_is_rejected(signed, sent):
    headers = {"x-amz-content-sha256": hashlib.sha256(signed).hexdigest()}
    assert upload(signed, headers).read_all() == signed
    with raises("XAmzContentSHA256Mismatch"):
        upload(sent, headers).read_all()


@pytest.mark.parametrize("sign", [-1, 1])
def test_a_date_may_be_off_by_15_minutes_and_no_more(sign):
    zs3.check_skew("", 10_000 + sign * 900, now=10_000)
    with raises("RequestTimeTooSkewed"):
        zs3.check_skew("", 10_000 + sign * 901, now=10_000)


@pytest.mark.parametrize("size", [0, 1, 7, 8, 9, 16, 17])
def test_a_body_of_any_number_of_blocks_has_exactly_its_declared_length(size, monkeypatch):
    monkeypatch.setattr(zs3, "BLOCK_BYTES", 8)
    data = bytes(range(size))
    for declared in size, None:
        assert zs3.Body(io.BytesIO(data), declared).read_all() == data
    for sent, declared in (data, size + 1), (data + b"x", size):
        with raises("IncompleteBody"):
            zs3.Body(io.BytesIO(sent), declared).read_all()
