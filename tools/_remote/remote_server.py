"""A small S3 client, shared by the mirror and by `zs3 restore`.

    client = RemoteServer("https://ACCESS_KEY:SECRET_KEY@s3.example.com/prefix-?region=fr-par")

One client serves any number of threads. It keeps connections open, repeats requests that fail for a
temporary reason, and follows a bucket to its region. It believes only responses that an S3 server
has given: see remote_proof.py. Its methods raise one of FAILURES."""

import argparse
import base64
import contextlib
import http.client
import itertools
import random
import re
import ssl
import threading
import time
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from typing import cast
from urllib.parse import quote, unquote, urlsplit

from zs3 import Credential, ObjectInfo, Option, new_digest, warn_once

from ..server.signing import sign_request
from ..server.storage.versions import Version
from .connections import Response, connect, new_connection
from .listings import HISTORY_PAGE_ITEMS
from .remote_addresses import Admission, Blocks, Call, parse_url
from .remote_errors import (
    UNSUPPORTED,
    ConnectTimeoutError,
    ObjectChangedError,
    RedirectError,
    RemoteError,
    RetryNowError,
    UnprovenError,
    describe_error,
    hiding,
    is_timeout,
    may_pass,
    tolerating,
)
from .remote_pages import Pages
from .remote_proof import DOCUMENT, Proof, proof_in, shape_of
from .remote_responses import (
    Received,
    Reply,
    error_fields,
    may_be_decompressed,
    object_info,
    parse_date_header,
    parse_etag,
    retry_after_seconds,
    version_query,
)

ATTEMPTS = 5  # of one request
FIRST_BACKOFF_SECONDS = 0.2  # doubles after each attempt
MAX_BACKOFF_SECONDS = 3.2
LONG_PAUSE_SECONDS = 10.0  # a shorter Retry-After only throttles, and says nothing about a bucket
CLOCK_NOISE_SECONDS = 5.0  # a Date header this close to our clock does not show a different clock
MAX_RESPONSE_BYTES = 32 * 2**20  # of an XML response
MAX_TAGGING_BYTES = 64 * 2**10  # a server that ignores `?tagging` sends the whole object instead
DOWNLOAD_BLOCK_BYTES = 256 * 2**10
PAGE_ITEMS = 1000
ACCEPT_GZIP = {"accept-encoding": "gzip"}

REDIRECT_HOST = re.compile(r"[\w.-]+(?::\d+)?|\[[\da-f:]+\](?::\d+)?", re.ASCII)
AWS_HOST = re.compile(r"s3(?:[.-][a-z]+-[a-z-]+-\d+)?\.amazonaws\.com")
UNEXPLAINED = (400, 401, 403, 500)  # after HEAD, these statuses don't say what is wrong
ALREADY_DONE = {("DELETE", 404), ("PUT", 409), ("PUT", 412)}  # if a request has worked before
FIRST_BYTE = {"range": "bytes=0-0"}
FIRST_KEY = {"list-type": "2", "max-keys": "1"}


def content_md5(digest: bytes) -> dict[str, str]:
    """Return the Content-MD5 header for a digest."""
    return {"content-md5": base64.b64encode(digest).decode()}


def md5_of(blocks: Iterable[bytes | memoryview]) -> bytes:
    """Return the MD5 digest of some data."""
    digest = new_digest("MD5")
    for block in blocks:
        digest.update(block)
    return bytes(digest.digest())


def read_response(call: Call, response: Response) -> Received:
    """Read a response that is not a download."""
    if "tagging" in call.query and (response.length or 0) > MAX_TAGGING_BYTES:
        body = response.read(MAX_TAGGING_BYTES)
    else:
        body = response.read(MAX_RESPONSE_BYTES)
        if len(body) == MAX_RESPONSE_BYTES:
            raise ValueError("the server's response is too large")
        if response.length and response.status < 300:
            raise http.client.IncompleteRead(body, response.length)
        if not response.length:
            response.read()  # finishes the response, so that the connection can be used again
    return Received(response.status, response.reason, response.fields, body)


def sleep_until(moment: float) -> None:
    """Wait until a monotonic time, unless it has passed."""
    if (seconds := moment - time.monotonic()) > 0:
        time.sleep(seconds)


def may_be_object(reply: Reply) -> bool:
    """Return whether a response to `?tagging` that has an ETag may be the object itself."""
    document = DOCUMENT.match(reply.body)
    is_own_etag = parse_etag(reply.headers["etag"]) == md5_of([reply.body]).hex()
    return is_own_etag or not document or document["root"] != b"Tagging"


class Supervisor:
    """Can end a request's attempts early, or add more. A single attempt is not supervised."""

    def admit(self, bucket: str, is_slow: bool = False) -> None:
        """Return when an attempt may begin, or raise the request's error.

        It `is_slow` if it follows a timeout, or has to wait long for its bucket's Retry-After."""

    def before_rewrite(self, bucket: str, key: str) -> None:
        """Raise an error if a key's failed PutObject or DeleteObject must not be repeated."""

    def outlasts(self, bucket: str, error: BaseException) -> bool:
        """Return whether a request that has failed should begin again."""
        return False


class RemoteServer:
    """A client for one S3 server. See the module's docstring."""

    def __init__(self, url: str, attempts: int = ATTEMPTS) -> None:
        self.endpoint = parse_url(url)
        self.attempts = attempts
        self.outage_seconds = 0.0  # how long a request goes on after its attempts are used up
        self.supervisor = Supervisor()
        self._has_responded = False  # a wrong address is no outage
        self.clock_offset = 0.0  # how many seconds the server's clock is ahead of ours
        self.server_name = ""  # its Server header
        self._sorts_keys = True  # as far as its listings have shown
        self._regions: dict[str, str] = {}  # by bucket, where the server has named another region
        # By bucket, so that a failing bucket stalls no other: when its Retry-After ends.
        self._not_before: dict[str, float] = {}
        self._signs_spaces = False  # see _sign
        self._sends_ids = False  # as its last response with proof has shown
        self._own_shapes: set[Hashable] = set()  # of this server's successes without proof
        self._confirming = threading.RLock()  # lets one thread confirm a new shape for all threads
        self._idle: dict[str, list[http.client.HTTPConnection]] = {}  # by host
        self._lock = threading.Lock()  # guards _idle

    def close(self) -> None:
        """Close the idle connections. The client stays usable."""
        with self._lock:
            for connection in itertools.chain(*self._idle.values()):
                connection.close()
            self._idle.clear()

    def region(self, bucket: str) -> str:
        """Return the region of a bucket, as far as it is known."""
        return self._regions.get(bucket, self.endpoint.region)

    def host(self, bucket: str) -> str:
        """Return the host that gets a bucket's requests."""
        return self._locate(Call("GET", bucket, "", {}, {}))[0]

    # --- One attempt ---

    def _locate(self, call: Call) -> tuple[str, str]:
        """Return the host and the path of a request."""
        if call.location:
            return call.location
        host = self.endpoint.host
        if not call.bucket:
            return host, "/"
        if call.bucket in self._regions and AWS_HOST.fullmatch(host):
            host = f"s3.{self._regions[call.bucket]}.amazonaws.com"
        bucket = self.endpoint.prefix + call.bucket
        if self.endpoint.is_virtual_hosted:
            return f"{bucket}.{host}", quote(f"/{call.key}")
        return host, quote(f"/{bucket}/{call.key}" if call.key else f"/{bucket}")

    def _sign(self, call: Call, host: str, path: str, query: str) -> dict[str, str]:
        """Return the headers of a request, with a Signature Version 4."""
        endpoint = self.endpoint
        headers = {"host": host, **call.headers}
        if endpoint.session_token:
            headers["x-amz-security-token"] = endpoint.session_token
        # Google and Cloudflare rewrite this header before they check the signature.
        unsigned = {name: headers.pop(name) for name in ACCEPT_GZIP if name in headers}

        def keep_spaces(canonical: str) -> str:
            """Unlike S3, Garage does not collapse the spaces in a header."""
            for name, value in call.headers.items():
                collapsed = re.sub("[ \t]+", " ", value)
                canonical = canonical.replace(f"\n{name}:{collapsed}\n", f"\n{name}:{value}\n")
            return canonical

        credential = Credential("", endpoint.access_key, endpoint.secret_key)
        amend: Callable[[str], str] = keep_spaces if self._signs_spaces else str
        region = self.region(call.bucket)
        signed = sign_request(call.method, path, query, headers, credential, region, amend=amend)
        return signed | unsigned

    @contextlib.contextmanager
    def _exchange(self, call: Call) -> Iterator[Response]:
        """Send a request once, and yield its unread response."""
        host, path = self._locate(call)
        query = "&".join(f"{name}={quote(value, '')}" for name, value in call.query.items())
        with self._lock:
            idle = self._idle.get(host)
            reused = idle.pop() if idle else None
        connection = reused or new_connection(self.endpoint.scheme, host)
        is_connecting = not reused
        is_reusable = False
        try:
            if is_connecting:
                connect(connection)
                is_connecting = False
            headers = self._sign(call, host, path, query)
            body = call.body() if callable(call.body) else call.body
            is_sent = False
            try:
                # A server can reject an upload before it has read it all. Its response says why.
                with contextlib.suppress(ConnectionError, ssl.SSLEOFError):
                    target = f"{path}?{query}" if query else path
                    connection.request(call.method, target, body or None, headers)
                    is_sent = True
                response = cast(Response, connection.getresponse())
            except (ConnectionError, TimeoutError, ssl.SSLEOFError) as error:
                if not reused:
                    raise
                self.close()  # this idle connection has died, and probably the others too
                raise RetryNowError(describe_error(error)) from error
            try:
                yield response
            finally:
                is_reusable = is_sent and response.isclosed() and not response.length
                response.close()
        except TimeoutError as error:
            self.close()  # each idle connection could cost another timeout
            if is_connecting and not call.location:  # a redirect's host may serve only this bucket
                raise ConnectTimeoutError(*error.args) from error
            raise
        finally:
            if is_reusable and connection.sock:
                with self._lock:
                    self._idle.setdefault(host, []).append(connection)
            else:
                connection.close()

    def _receive(self, call: Call) -> Received:
        """Send a request once, and return its response, unless that says to send it again."""
        region = self.region(call.bucket)
        with self._exchange(call) as response:
            received = read_response(call, response)
        self._raise_for_retry(call, region, received)
        return received

    def _raise_for_retry(self, call: Call, signed_region: str, response: Received) -> None:
        """Raise an error for a redirect or a temporary error. They count whoever has sent them."""
        error = response.error(call.method)
        if not error:
            return
        region = response.headers.get("x-amz-bucket-region")
        region = region or error_fields(response.body).get("Region", "")
        is_misdirected = error.status in (301, 307) or error.code == "AuthorizationHeaderMalformed"
        if is_misdirected and region != signed_region and re.fullmatch(r"[\w-]+", region, re.ASCII):
            self._regions[call.bucket] = region
            raise RetryNowError(str(error))
        if error.status in (307, 308):
            location = urlsplit(response.headers.get("location", ""))
            host = location.netloc or self._locate(call)[0]
            is_same_scheme = location.scheme in ("", self.endpoint.scheme)  # never leave HTTPS
            if is_same_scheme and REDIRECT_HOST.fullmatch(host) and location.geturl():
                if host != self._locate(call)[0]:
                    warn_once("%s redirects requests to the host %s", str(self.endpoint), host)
                raise RedirectError(str(error), (host, quote(unquote(location.path or "/"))))
        has_spaces = any("  " in value or "\t" in value for value in call.headers.values())
        if has_spaces and "Invalid signature" in error.message:
            self._signs_spaces = True
            raise RetryNowError(str(error))
        if error.is_temporary:
            self._has_responded = True
            if seconds := retry_after_seconds(response.status, response.headers):
                self._not_before[call.bucket] = time.monotonic() + seconds
            raise error

    def _accept(self, call: Call, response: Received) -> Reply:
        """Learn the server's name and clock from its own response. Raises RemoteError."""
        self._has_responded = True
        self.server_name = response.headers.get("server", "")
        server_time = parse_date_header(response.headers.get("date", "")) or time.time()
        offset = server_time - time.time()
        self.clock_offset = offset if abs(offset) > CLOCK_NOISE_SECONDS else 0.0
        if error := response.error(call.method):
            raise error
        return Reply(response.headers, response.body)

    # --- Evidence ---

    def _send(self, call: Call) -> Reply:
        """Make one attempt. Raises UnprovenError unless an S3 server has responded."""
        response = self._receive(call)
        proof = proof_in(call, response)
        if proof is Proof.S3:
            self._sends_ids = "x-amz-request-id" in response.headers
            return self._accept(call, response)
        # Some servers with request IDs omit them from a 204, but not from what they return.
        lacks_id = self._sends_ids and call.method == "GET" and response.status < 300
        if proof is Proof.NOT_S3 or lacks_id or call.needs_proof:
            raise UnprovenError(response.status, response.reason)
        return self._accept(call, self._confirm(call, response))

    def _confirm(self, call: Call, response: Received) -> Received:
        """Return the server's own response to a request whose response has no proof either way."""
        if response.status == 404 and call.key and call.method in ("GET", "HEAD"):
            return self._confirm_absence(call, response)
        if response.status >= 300:
            return self._ask_again(call, response)
        if shape_of(call, response) in self._own_shapes:
            return response
        with self._confirming:
            if shape_of(call, response) in self._own_shapes:
                return response
            if call.method == "DELETE" and call.key and not call.query:
                return self._confirm_deletion(call, response)
            return self._ask_again(call, response)

    def _confirm_deletion(self, call: Call, response: Received) -> Received:
        """Believe the first deletion of its shape if the object has gone, which no page can do."""
        try:
            self._send(call._replace(method="HEAD", headers={}))
        except RemoteError as error:
            if error.status != 404:  # the credentials may only delete
                return self._ask_again(call, response)
            self._own_shapes.add(shape_of(call, response))
            return response
        raise UnprovenError(response.status, response.reason)

    def _ask_again(self, call: Call, first: Received) -> Received:
        """Believe a response that a request gets both before and after the server shows itself."""
        self.check(call.bucket)
        if not call.is_repeatable:
            return first
        second = self._receive(call)
        if first.status < 300 and (call.method, second.status) in ALREADY_DONE:
            return first
        if proof_in(call, second) is Proof.S3:
            return second
        if shape_of(call, second) != shape_of(call, first):
            raise UnprovenError(second.status, second.reason)
        if second.status < 300:
            self._own_shapes.add(shape_of(call, second))
        return second

    def _confirm_absence(self, call: Call, response: Received) -> Received:
        """Believe that an object is missing only if a document says so.

        A false absence lets the mirror overwrite an only copy, so no shape is good enough."""
        if call.method == "HEAD":
            try:
                self._send(call._replace(method="GET", headers=FIRST_BYTE))
            except RemoteError as error:
                if error.status == 404:
                    raise
        elif call.query:  # a listing doesn't show subresources and versions
            return self._ask_again(call, response)
        else:  # a proxy may be replacing the server's error documents with its own page
            with contextlib.suppress(RemoteError):  # raised below
                if not self.listed(call.bucket, call.key, attempts=1):
                    return response
        raise UnprovenError(response.status, response.reason)

    # --- Retries ---

    def _next_attempt(self, call: Call, error: Exception, failures: int, attempts: int) -> Call:
        """Wait for the next attempt and return it, or raise the error if there should be none."""
        if isinstance(error, RetryNowError) and failures < attempts + 3:
            if isinstance(error, RedirectError):
                return call._replace(location=error.location)
            return call
        if not may_pass(error):
            raise error
        if failures >= attempts:
            if attempts == 1 or not (self.outage_seconds and self._has_responded):
                raise error
            if failures == attempts or not call.failing_since:
                call = call._replace(failing_since=time.monotonic())
                text = "%s: %s; retrying for up to %d seconds"
                warn_once(text, str(self.endpoint), describe_error(error), self.outage_seconds)
            elif time.monotonic() > call.failing_since + self.outage_seconds:
                self.outage_seconds = 0.0  # other requests need not wait as long again
                raise error
        backoff = min(FIRST_BACKOFF_SECONDS * 2 ** (failures - 1), MAX_BACKOFF_SECONDS)
        time.sleep(backoff * random.uniform(0.5, 1))
        return call

    def request(
        self,
        method: str,
        bucket: str,
        key: str = "",
        query: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
        body: bytes | Blocks = b"",
        attempts: int = 0,
        admission: Admission = contextlib.nullcontext,
    ) -> Reply:
        """Send a request, and repeat it after temporary errors.

        If `body` is a function, `headers` must include its content-length."""
        headers = dict(headers or {})
        # A bucket with Object Lock requires Content-MD5 even for an empty object.
        if isinstance(body, bytes) and (body or (method == "PUT" and key)):
            headers |= content_md5(md5_of([body]))
        is_repeatable = isinstance(body, bytes) or attempts != 1
        call = Call(method, bucket, key, query or {}, headers, body, is_repeatable, admission)
        while True:
            try:
                return self._repeat(call, attempts or self.attempts)
            except (OSError, http.client.HTTPException) as error:
                if attempts == 1 or not self.supervisor.outlasts(bucket, error):
                    raise

    def _repeat(self, call: Call, attempts: int) -> Reply:
        failures = 0
        has_timed_out = False
        while True:
            # Read this only once, so that no thread waits for it without the supervisor's consent.
            not_before = self._not_before.get(call.bucket, 0.0)
            if attempts > 1:
                has_long_pause = not_before > time.monotonic() + LONG_PAUSE_SECONDS
                self.supervisor.admit(call.bucket, has_timed_out or has_long_pause)
            sleep_until(not_before)
            if failures and call.method in ("PUT", "DELETE") and call.key and not call.query:
                self.supervisor.before_rewrite(call.bucket, call.key)
            try:
                with call.admission(), hiding(self.endpoint.secrets):
                    return self._send(call)
            except (OSError, http.client.HTTPException) as error:
                failures += 1
                has_timed_out = is_timeout(error)
                call = self._next_attempt(call, error, failures, attempts)

    def download(
        self, bucket: str, key: str, etag: str, version: str = "", accepts_gzip: bool = False
    ) -> Iterator[bytes]:
        """Yield the content of an object that has this ETag. Resumes if the connection breaks.

        Pass `accepts_gzip` if you know that the object is_gzip()."""
        received = 0
        failures = 0
        call = Call("GET", bucket, key, version_query(version), {})
        while True:
            headers = {"range": f"bytes={received}-"} if received else {}
            call = call._replace(headers=headers | ACCEPT_GZIP if accepts_gzip else headers)
            region = self.region(bucket)
            sleep_until(self._not_before.get(bucket, 0.0))
            try:
                with hiding(self.endpoint.secrets), self._exchange(call) as response:
                    if not accepts_gzip and may_be_decompressed(response.fields):
                        accepts_gzip = True
                        continue
                    self._require_object(call, region, response, etag)
                    content_range = response.fields.get("content-range", "")
                    if received and not content_range.startswith(f"bytes {received}-"):
                        raise ValueError("the download broke off, and the server cannot resume it")
                    while block := response.read(DOWNLOAD_BLOCK_BYTES):
                        received += len(block)
                        failures = 0
                        yield block
                    if response.length:
                        raise http.client.IncompleteRead(b"", response.length)
                    return
            except (OSError, http.client.HTTPException) as error:
                failures += 1
                call = self._next_attempt(call, error, failures, self.attempts)

    def _require_object(self, call: Call, region: str, response: Response, etag: str) -> None:
        """Raise an error unless the response to a download has the object with this ETag."""
        if response.status < 300:
            received = Received(response.status, response.reason, response.fields, b"")
        else:
            received = read_response(call, response)
            self._raise_for_retry(call, region, received)
        is_same = parse_etag(response.fields.get("etag", "")) == etag
        is_proven_by_etag = is_same and etag and response.status < 300
        if not is_proven_by_etag and proof_in(call, received) is not Proof.S3:
            raise UnprovenError(response.status, response.reason)
        self._accept(call, received)
        if not is_same:
            raise ObjectChangedError("the object changed on the server while it was being read")

    # --- Operations ---

    def check(self, bucket: str = "") -> None:
        """Raise an error unless an S3 server responds and accepts the credentials. Tries once."""
        try:
            self._require_proof(bucket, {"location": ""} if bucket else {})
        except UnprovenError as error:
            if not bucket:
                raise
            # A proxy may have replaced NoSuchBucket or AccessDenied with its own page.
            if error.status == 404:
                self._require_proof("", {})
            else:
                self._require_proof(bucket, FIRST_KEY)

    def _require_proof(self, bucket: str, query: Mapping[str, str]) -> None:
        with tolerating():
            self._repeat(Call("GET", bucket, "", query, {}, needs_proof=True), attempts=1)

    def listed(self, bucket: str, key: str, attempts: int = 0) -> ObjectInfo | None:
        """Return what a listing says about an object. No portal's page can imitate that.

        Some servers list longer keys first, so only the last page shows that a key is absent."""
        found = self.scan(bucket, key, attempts=attempts)
        return next((version.info for version in found if version.key == key), None)

    def request_head(self, bucket: str, key: str, query: Mapping[str, str]) -> dict[str, str]:
        """Send a HEAD request for an object, and return the response's headers."""
        try:
            headers = self.request("HEAD", bucket, key, query).headers
            if may_be_decompressed(headers):
                stored = self.request("HEAD", bucket, key, query, ACCEPT_GZIP).headers
                return stored if "content-length" in stored else headers
            return headers
        except RemoteError as error:
            if error.status not in UNEXPLAINED:
                raise
        # The response to HEAD has no body. The same GET fails with the server's explanation, or
        # learns the bucket's region.
        self.request("GET", bucket, key, query, FIRST_BYTE, attempts=1)
        return self.request("HEAD", bucket, key, query).headers

    def has_bucket(self, bucket: str) -> bool:
        """Return whether a bucket exists."""
        with tolerating(404):
            try:
                self.request("HEAD", bucket)
            except RemoteError as error:
                if not (error.status in UNEXPLAINED or error.is_unsupported):
                    raise
                # Some servers refuse HeadBucket to credentials that are limited to one bucket. A
                # listing then works, or fails with an explanation, or learns the bucket's region.
                self.request("GET", bucket, query=FIRST_KEY)
            return True
        return False

    def head(self, bucket: str, key: str, version: str = "") -> ObjectInfo | None:
        """Return the metadata of an object or version, or None if it does not exist."""
        with tolerating(404):
            return object_info(key, self.request_head(bucket, key, version_query(version)))
        return None

    def list_buckets(self) -> list[str]:
        """Return the buckets whose names begin with the endpoint's prefix, without the prefix."""
        names: list[str] = []
        query: dict[str, str] = {}
        while True:
            page = self.request("GET", "", query=query).document("ListAllMyBucketsResult")
            names += [node.findtext("Name", "") for node in page.iter("Bucket")]
            token = page.findtext("ContinuationToken")
            if not token or token == query.get("continuation-token"):
                break
            query = {"continuation-token": token}
        prefix = self.endpoint.prefix
        return sorted(name.removeprefix(prefix) for name in names if name.startswith(prefix))

    def versioning(self, bucket: str, of_all_keys: bool = False) -> str:
        """Return Enabled, Suspended, or "" if the bucket has never had versioning."""
        with tolerating(*UNSUPPORTED):
            reply = self.request("GET", bucket, query={"versioning": ""})
            if of_all_keys and b"<ExcludedPrefixes>" in reply.body:
                return "Suspended"  # which is how MinIO treats the keys with those prefixes
            if status := re.search(rb"<Status>(Enabled|Suspended)</Status>", reply.body):
                return status[1].decode()  # servers differ in the root element
        return ""

    def get_tags(self, bucket: str, key: str, version: str = "") -> dict[str, str] | None:
        """Return the tags of an object or version, or None if the server does not support tags."""
        try:
            reply = self.request("GET", bucket, key, {"tagging": ""} | version_query(version))
        except RemoteError as error:
            if error.code == "NoSuchTagSet":  # from older releases of versitygw
                return {}
            if error.is_unsupported:
                return None
            raise
        if "etag" in reply.headers and may_be_object(reply):
            listed = self.listed(bucket, key)
            if listed and str(listed.size) == reply.headers.get("content-length"):
                return None  # `rclone serve s3` has sent the object instead
        if not reply.body.strip() and "x-amz-request-id" in reply.headers:
            return {}  # Ceph 16 cannot read the tags that it got with CreateMultipartUpload
        tags = reply.document("Tagging").iter("Tag")
        return {tag.findtext("Key", ""): tag.findtext("Value", "") for tag in tags}

    def scan(
        self,
        bucket: str,
        prefix: str = "",
        versions: bool = False,
        page_items: int = PAGE_ITEMS,
        after: str = "",
        attempts: int = 0,
    ) -> Iterator[Version]:
        """Yield the objects, or all versions, whose keys have a prefix and follow `after`.

        A key's versions come together, newest first. The keys are sorted if the server's are."""
        common = {"encoding-type": "url", "max-keys": str(page_items), "prefix": prefix}
        pages = Pages(prefix, versions, after, lambda longer: self.scan(bucket, longer, versions))
        first_position = pages.position
        while position := pages.position:
            try:
                reply = self.request("GET", bucket, query=position | common, attempts=attempts)
            except RemoteError as error:
                if versions or position is not first_position or not error.is_unsupported:
                    raise
                pages.position = {"marker": after}  # the server lacks ListObjectsV2
                continue
            attempts = 0  # later pages get the usual number, or a long listing might never end
            roots = ["ListVersionsResult"] if versions else []
            entries = pages.read(reply.document(*roots, "ListBucketResult"))  # Google's for both
            if not pages.is_sorted:
                self._sorts_keys = False
            yield from entries

    def scan_key(self, bucket: str, key: str, versions: bool) -> Iterator[Version]:
        """Yield one key's object, or its versions, newest first."""
        listing = self.scan(bucket, key, versions, HISTORY_PAGE_ITEMS)
        for found, entries in itertools.groupby(listing, lambda version: version.key):
            if found == key:
                yield from entries
            if found == key or self._sorts_keys:
                return


def parse_target(url: str) -> RemoteServer | None:
    """Parse the value of --mirror."""
    try:
        return RemoteServer(url) if url else None
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


# The commands that read from the target take the same option as the server.
MIRROR = Option(
    "mirror", "replicate changes to this S3 server", "https://KEY:SECRET@HOST:PORT", parse_target
)
