"""A client's address and protocol, for aws:SourceIp and aws:SecureTransport."""

from __future__ import annotations

from zs3 import PROXY_HEADERS, Request, S3Error, Settings, parse_address, parse_host, request_url

from .conditions import OWN_HOST

UNKNOWN_ADDRESS = (
    "The client's address (aws:SourceIp) is unknown, because the request came through a proxy. The"
    " proxy must send X-Forwarded-For, and zs3 must be started with its address in --trusted-proxy."
)


def is_trusted_proxy(settings: Settings, address: str) -> bool:
    """Return whether an address is in --trusted-proxy. Raises ValueError."""
    return any(parse_address(address) in each for each in settings.options.get("trusted_proxy", ()))


def is_address_unknown(request: Request) -> bool:
    """Return whether a proxy has forwarded a request without naming its client believably."""
    if PROXY_HEADERS.isdisjoint(request.headers):
        return False
    names_client = request.header("x-forwarded-for").strip(", ")
    return not (names_client and is_trusted_proxy(request.settings, request.client))


def client_address(request: Request) -> str:
    """Return the client's IP address. Raises AccessDenied if it is unknown.

    Each proxy appends its own client to X-Forwarded-For, and anyone can forge the earlier entries.
    So read from the right, and stop at the first address that is not in --trusted-proxy.
    """
    if is_address_unknown(request):
        raise S3Error("AccessDenied", UNKNOWN_ADDRESS)
    forwarded = request.header("x-forwarded-for").replace(",", " ").split()
    address = request.client
    try:
        while forwarded and is_trusted_proxy(request.settings, address):
            address = forwarded.pop()
        return str(parse_address(address))
    except ValueError:
        raise S3Error("AccessDenied", "The client's IP address is unknown.") from None


def is_secure(request: Request) -> bool:
    """Return whether a request came over HTTPS or, as browsers also accept, to localhost.

    With --trusted-proxy, only those proxies are believed when they send X-Forwarded-Proto.
    """
    if "x-forwarded-proto" not in request.headers:
        host = parse_host(request.header("host"), "").name
        return request.is_tls or OWN_HOST.fullmatch(host) is not None
    has_proxies = request.settings.options.get("trusted_proxy")
    if has_proxies and not is_trusted_proxy(request.settings, request.client):
        return request.is_tls
    return request_url(request).startswith("https:")
