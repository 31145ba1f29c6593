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
