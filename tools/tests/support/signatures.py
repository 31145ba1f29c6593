"""Request signatures and presigned URLs, computed independently of the server."""

import base64
import hmac
import time
import urllib.parse
from collections.abc import Mapping

from support.checksums import sha256_hex

# The credentials of the servers under test: role, access key, secret.
ADMIN = ("admin", "AKIAADMIN", "admin/secret+with=signs")
WRITER = ("writer", "AKIAWRITER", "writer-secret")
READER = ("reader", "AKIAREADER", "reader-secret")


def percent(text: str | bytes, safe: str = "") -> str:
    """Percent-encode all but the unreserved characters, like UriEncode in Signature Version 4."""
    return urllib.parse.quote(text, safe="-_.~" + safe)


def key_path(bucket: str, key: str) -> str:
    return f"/{bucket}/{percent(key, '/')}"


def query_string(parameters: Mapping[str, object]) -> str:
    """Encode query parameters. A value of None omits the "=": {"uploads": None} gives "uploads"."""
    return "&".join(
        percent(name) if value is None else f"{percent(name)}={percent(str(value))}"
        for name, value in parameters.items()
    )


def amz_date(when: float | None = None) -> str:
    return time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(time.time() if when is None else when))


def http_date(when: float) -> str:
    return time.strftime("%a, %d %b %Y %H:%M:%S GMT", time.gmtime(when))


class Signer:
    """Signs one request with Signature Version 4. Written from the specification."""

    def __init__(
        self, credential: tuple[str, str, str] = ADMIN, date: str = "", region: str = "us-east-1"
    ) -> None:
        self.access, self.secret = credential[1:]
        self.date = date or amz_date()
        self.scope = f"{self.date[:8]}/{region}/s3/aws4_request"
        key = b"AWS4" + self.secret.encode()
        for step in self.scope.split("/"):
            key = hmac.digest(key, step.encode(), "sha256")
        self.key = key
        self.seed = ""  # the signature of the request, then of the last chunk
        self.canonical_request = ""
        self.string_to_sign = ""

    def sign(self, text: str) -> str:
        return hmac.digest(self.key, text.encode(), "sha256").hex()

    def signature(
        self, method: str, path: str, query: str, headers: Mapping[str, str], payload: str
    ) -> str:
        """Return the signature of a request.

        It covers all `headers`, whose names must be in lower case. `query` is already
        percent-encoded, and `payload` is the value of x-amz-content-sha256."""
        pairs = []
        for item in query.split("&") if query else []:
            name, _, value = item.partition("=")
            pairs.append(
                (percent(urllib.parse.unquote(name)), percent(urllib.parse.unquote(value)))
            )
        lines = [f"{name}:{' '.join(headers[name].split())}\n" for name in sorted(headers)]
        self.canonical_request = "\n".join([
            method, path, "&".join(f"{name}={value}" for name, value in sorted(pairs)),
            "".join(lines), ";".join(sorted(headers)), payload,
        ])  # fmt: skip
        hashed = sha256_hex(self.canonical_request.encode())
        self.string_to_sign = f"AWS4-HMAC-SHA256\n{self.date}\n{self.scope}\n{hashed}"
        self.seed = self.sign(self.string_to_sign)
        return self.seed

    def authorization(self, headers: Mapping[str, str], signature: str) -> str:
        return (
            f"AWS4-HMAC-SHA256 Credential={self.access}/{self.scope},"
            f"SignedHeaders={';'.join(sorted(headers))},Signature={signature}"
        )

    def chunk(self, data: bytes) -> str:
        """Return the signature of the next chunk of a streaming body."""
        parts = ["AWS4-HMAC-SHA256-PAYLOAD", self.date, self.scope, self.seed, sha256_hex(b"")]
        self.seed = self.sign("\n".join([*parts, sha256_hex(data)]))
        return self.seed

    def trailer(self, lines: str) -> str:
        """Return the signature of a trailer. Each of its lines must end in a line feed."""
        parts = ["AWS4-HMAC-SHA256-TRAILER", self.date, self.scope, self.seed]
        return self.sign("\n".join([*parts, sha256_hex(lines.encode())]))


def presign(
    method: str, host: str, path: str, query: Mapping[str, object] | None = None, *,
    expires: object = 900,
    credential: tuple[str, str, str] = ADMIN, headers: Mapping[str, str] | None = None,
    when: float | None = None,
) -> str:  # fmt: skip
    """Return the path and query of a presigned URL.

    The signature covers `headers`, so the request must send them."""
    signer = Signer(credential, amz_date(when))
    signed = {"host": host, **(headers or {})}
    parameters = {
        "X-Amz-Algorithm": "AWS4-HMAC-SHA256",
        "X-Amz-Credential": f"{signer.access}/{signer.scope}",
        "X-Amz-Date": signer.date,
        "X-Amz-Expires": expires,
        "X-Amz-SignedHeaders": ";".join(sorted(signed)),
        **(query or {}),
    }
    text = query_string(parameters)
    payload = str(parameters.get("X-Amz-Content-Sha256", "UNSIGNED-PAYLOAD"))
    signature = signer.signature(method, path, text, signed, payload)
    return f"{path}?{text}&X-Amz-Signature={signature}"


def presign_v2(
    method: str, path: str, query: Mapping[str, str] | None = None, *,
    credential: tuple[str, str, str] = ADMIN, expires: object = 4000000000, kind: str = "",
) -> str:  # fmt: skip
    """Return the path and query of a URL that is presigned with Signature Version 2.

    `query` holds subresources and x-amz-* headers. `kind` is the Content-Type that the request must
    send."""
    given = dict(query or {})
    amz = "".join(f"{name}:{given[name]}\n" for name in sorted(given) if name.startswith("x-amz"))
    covered = "&".join(f"{name}={given[name]}" for name in sorted(given) if name[:6] != "x-amz-")
    resource = f"{path}?{covered}" if covered else path
    text = f"{method}\n\n{kind}\n{expires}\n{amz}{resource}"
    proof = base64.b64encode(hmac.new(credential[2].encode(), text.encode(), "sha1").digest())
    signed = {"AWSAccessKeyId": credential[1], "Expires": expires, "Signature": proof.decode()}
    return f"{path}?{query_string({**given, **signed})}"


def basic_authorization(credential: tuple[str, str, str]) -> dict[str, str]:
    """Return the header that sends an access key and its secret by HTTP Basic authentication."""
    _, access_key, secret = credential
    return {
        "authorization": "Basic " + base64.b64encode(f"{access_key}:{secret}".encode()).decode()
    }
