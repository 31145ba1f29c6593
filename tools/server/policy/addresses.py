"""A client's address and protocol, for aws:SourceIp and aws:SecureTransport."""

import contextlib

from zs3 import PROXY_HEADERS, Request, S3Error, Settings, is_loopback, parse_address, parse_host

from .conditions import OWN_HOST, SECURE

UNKNOWN_ADDRESS = (
    "The client's address (aws:SourceIp) is unknown, because the request came through a proxy. The"
    " proxy must send X-Forwarded-For, and zs3 must be started with its address in --trusted-proxy."
)
# A condition key that a proxy can hide -> what a client is told then.
UNKNOWN_VALUES = {
    "aws:sourceip": UNKNOWN_ADDRESS,
    SECURE: "Whether the client used HTTPS (aws:SecureTransport) is unknown, because the request"
    " came through a proxy or a forwarded port. A proxy must send X-Forwarded-Proto, and zs3 must"
    " be started with the sender's address in --trusted-proxy.",
}


def is_trusted_proxy(settings: Settings, address: str) -> bool:
    """Return whether an address is in --trusted-proxy."""
    proxies = settings.options.get("trusted_proxy", ())
    with contextlib.suppress(ValueError):  # a proxy can name its client "unknown"
        return any(parse_address(address) in each for each in proxies)
    return False


def is_address_unknown(request: Request) -> bool:
    """Return whether a proxy has forwarded a request without naming its client believably."""
    if PROXY_HEADERS.isdisjoint(request.headers):
        return False
    names_client = request.header("x-forwarded-for").strip(", ")
    return not (names_client and is_trusted_proxy(request.settings, request.client))


def _believed_senders(request: Request) -> list[str]:
    """Return the peer's address, and then the client that each trusted proxy has named.

    Each proxy appends its own client to X-Forwarded-For, and anyone can forge the earlier entries.
    So read from the right, and stop at the first address that is not in --trusted-proxy.
    """
    forwarded = request.header("x-forwarded-for").replace(",", " ").split()
    senders = [request.client]
    while forwarded and is_trusted_proxy(request.settings, senders[-1]):
        senders.append(forwarded.pop())
    return senders


def client_address(request: Request) -> str:
    """Return the client's IP address. Raises AccessDenied if it is unknown."""
    if is_address_unknown(request):
        raise S3Error("AccessDenied", UNKNOWN_ADDRESS)
    try:
        return str(parse_address(_believed_senders(request)[-1]))
    except ValueError:
        raise S3Error("AccessDenied", "The client's IP address is unknown.") from None


def is_secure(request: Request) -> bool | None:
    """Return whether a request came over HTTPS or, as browsers also accept, stayed on localhost.

    None means that this is unknown, because only headers that anyone can send would tell.
    """
    is_trusted = is_trusted_proxy(request.settings, request.client)
    schemes = request.header("x-forwarded-proto").lower().replace(",", " ").split()
    if schemes and is_trusted:  # if the proxies append their entries, a client can add more
        proxies = max(len(_believed_senders(request)) - 1, 1)
        return schemes[-proxies:][0] == "https"
    if request.is_tls and {*schemes} <= {"https"}:
        return True
    if not PROXY_HEADERS.isdisjoint(request.headers):
        return None
    if not OWN_HOST.fullmatch(parse_host(request.header("host"), "").name):
        return False
    return True if is_trusted or is_loopback(request.client) else None
