"""The URL of another S3 server, with its credentials and its region, and a request to it."""

import contextlib
import os
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple
from urllib.parse import quote, unquote

Blocks = Callable[[], Iterable[bytes | memoryview]]  # yields a request body, once for each attempt
type Admission = Callable[[], contextlib.AbstractContextManager[object]]  # surrounds each attempt

DEFAULT_REGION = "us-east-1"

URL = re.compile(
    r"(?P<scheme>https?)://(?:(?P<access>[^:]+):(?P<secret>.+)@)?"
    r"(?P<host>[\w.-]+(?::\d+)?|\[[\da-f:]+\](?::\d+)?)"
    r"(?:/(?P<prefix>[a-z0-9.-]*))?(?:\?(?P<query>[!-~]+))?",
    re.ASCII,
)
URL_PARAMETERS = {
    "region": r"[\w-]+",
    "addressing": "path|virtual",
    "session-token": "[!-~]+",
    "evicted": "keep",
}
HOST_REGION = re.compile(r"(?:^|\.)s3(?:-fips)?[.-](?:dualstack\.)?([a-z]+-[a-z-]+-\d+)\.")
HETZNER_REGION = re.compile(r"(?:^|\.)(\w+)\.your-objectstorage\.com(?::\d+)?$")
VIRTUAL_ONLY_DOMAINS = (".aliyuncs.com", ".myqcloud.com")  # Alibaba OSS and Tencent COS


@dataclass(frozen=True)
class Endpoint:
    """The address of an S3 server and the credentials for it."""

    scheme: str
    host: str
    prefix: str  # of all bucket names
    region: str
    is_virtual_hosted: bool
    access_key: str
    secret_key: str = field(repr=False)
    session_token: str = field(repr=False)
    keeps_evicted: bool  # see tools/extensions/_mirror/archive.py

    def __str__(self) -> str:
        return f"{self.scheme}://{self.host}/{self.prefix}".removesuffix("/")

    @property
    def secrets(self) -> tuple[str, ...]:
        """The texts that no message may repeat."""
        return self.secret_key, self.session_token, quote(self.session_token, "")


def parse_url(url: str) -> Endpoint:
    """Parse a server's URL. Raises ValueError, with a message that repeats nothing from the URL."""
    found = URL.fullmatch(url)
    if not found:
        raise ValueError("it must be a URL such as https://ACCESS_KEY:SECRET_KEY@HOST:9000")
    parameters: dict[str, str] = {}
    for pair in found["query"].split("&") if found["query"] else ():
        name, _, value = unquote(pair).partition("=")
        if name in parameters or not re.fullmatch(URL_PARAMETERS.get(name, "(?!)"), value):
            raise ValueError(
                "the URL's parameters can be region=NAME, addressing=path or addressing=virtual,"
                " session-token=TOKEN, and evicted=keep"
            )
        parameters[name] = value

    token = parameters.get("session-token", "")
    if found["access"]:
        access_key = unquote(found["access"])
        secret_key = unquote(found["secret"])
    else:
        access_key = os.environ.get("AWS_ACCESS_KEY_ID", "")
        secret_key = os.environ.get("AWS_SECRET_ACCESS_KEY", "")
        token = token or os.environ.get("AWS_SESSION_TOKEN", "")
    if not (access_key and secret_key):
        raise ValueError(
            "the URL has no credentials: put ACCESS_KEY:SECRET_KEY@ before the host, or set"
            " AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
        )
    if not (access_key + token).isprintable():  # http.client would quote them in its error
        raise ValueError("the access key or the session token contains a control character")

    host = found["host"]
    in_host = HOST_REGION.search(host) or HETZNER_REGION.search(host)
    addressing = "virtual" if host.endswith(VIRTUAL_ONLY_DOMAINS) else "path"
    return Endpoint(
        scheme=found["scheme"],
        host=host,
        prefix=found["prefix"] or "",
        region=parameters.get("region") or (in_host[1] if in_host else DEFAULT_REGION),
        is_virtual_hosted=parameters.get("addressing", addressing) == "virtual",
        access_key=access_key,
        secret_key=secret_key,
        session_token=token,
        keeps_evicted="evicted" in parameters,
    )


class Call(NamedTuple):
    """A request before it is signed. The bucket's name lacks the endpoint's prefix."""

    method: str
    bucket: str
    key: str
    query: Mapping[str, str]
    headers: Mapping[str, str]
    body: bytes | Blocks = b""
    is_repeatable: bool = True  # otherwise, its body can be read only once
    admission: Admission = contextlib.nullcontext
    needs_proof: bool = False  # see remote_proof.py. If so, it is not confirmed by asking again
    location: tuple[str, str] | None = None  # the host and path to which it was redirected
    failing_since: float = 0.0  # the monotonic time at which it ran out of attempts
