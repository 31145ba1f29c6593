"""Accepts signatures that were made for another spelling of the host, as with --signed-host."""

from __future__ import annotations

import re
from collections.abc import Iterator

from zs3 import Request, host_bucket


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
