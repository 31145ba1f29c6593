"""Less common signatures: for another spelling of the host or query, and Version 2 in a header."""

import re
from collections.abc import Iterator
from urllib.parse import quote, urlencode

from zs3 import (
    Request,
    canonical_query,
    check_signature_v2,
    check_skew,
    host_bucket,
    parse_amz_date,
    parse_http_date,
    split_query,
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


def signed_in_order(request: Request, canonical: str) -> Iterator[str]:
    """Accept the signatures of mc and minio-go, which don't sort a repeated parameter's values."""
    pairs = sorted(split_query(request.raw_query), key=lambda pair: pair[0])
    query = urlencode(pairs, quote_via=quote)
    yield canonical.replace(f"\n{canonical_query(request.raw_query)}\n", f"\n{query}\n", 1)


def check_authorization_v2(request: Request, text: str, now: float) -> None:
    """Verify the Version 2 header of older clients: `Authorization: AWS ACCESS:SIGNATURE`."""
    access, _, given = text.rpartition(":")
    date = request.header("x-amz-date") or request.header("date")
    seconds = parse_http_date(date) or -1.0
    check_skew(date, seconds if seconds > 0 else parse_amz_date(date), now)
    check_signature_v2(request, access, given, "" if "x-amz-date" in request.headers else date)
