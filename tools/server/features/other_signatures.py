"""Less common signatures: for another spelling of the host, and Version 2 in a header."""

from __future__ import annotations

import re
from collections.abc import Iterator

from zs3 import (
    Request,
    check_signature_v2,
    check_skew,
    host_bucket,
    parse_amz_date,
    parse_http_date,
)


def signed_for_other_hosts(request: Request, canonical: str) -> Iterator[str]:
    """Yield the canonical request with each other Host header that the client may have signed.

    git-annex signs the host without its port. --signed-host lists the names under which an
    application knows the server on its own network, and for which it presigns URLs.
    """
    host = request.header("host")
    bucket = host_bucket(request)
    others = [f"{bucket}.{name}" if bucket else name for name in request.settings.signed_hosts]
    for other in (re.sub(r":\d+$", "", host), *others):
        yield canonical.replace(f"\nhost:{host}\n", f"\nhost:{other}\n", 1)


def check_authorization_v2(request: Request, text: str, now: float) -> None:
    """Verify the Version 2 header of older clients: `Authorization: AWS ACCESS:SIGNATURE`."""
    access, _, given = text.rpartition(":")
    date = request.header("x-amz-date") or request.header("date")
    seconds = parse_http_date(date) or -1.0
    check_skew(date, seconds if seconds > 0 else parse_amz_date(date), now)
    check_signature_v2(request, access, given, "" if "x-amz-date" in request.headers else date)
