"""The lone file and the full server, which get the same calls and must stay alike."""

import re
from collections import Counter
from collections.abc import Container, Iterable
from typing import Any, NamedTuple

from support.checksums import CHECKSUMS, checksum
from support.client import Answer, Client
from support.signatures import ADMIN
from tools.tests.lone.calls import MODEL, WAYS, Call
from tools.tests.lone.differences import CONFLICT, Missing, find_missing
from tools.tests.lone.generated_calls import (
    BODY,
    BUCKET,
    EMPTY_BUCKET,
    ETAG,
    IN_PARTS,
    KEY,
    NEW_BUCKET,
    SOURCE,
    UPLOAD,
    continuing,
    usual_call,
)

# Clocks and random numbers. The names of these headers and elements are still compared.
VARYING_HEADERS = {"date", "last-modified", "x-amz-request-id", "x-amz-id-2"}
VARYING_TEXT = re.compile(
    "(?<=<)(RequestId|HostId|LastModified|CreationDate|Initiated|StringToSign|CanonicalRequest"
    "|SignatureProvided)(Bytes)?>[^<]*"
)
# Each server has its own advice on how to get a feature, and its own reasons to deny access.
ADVICE = re.compile(
    r"(?<=not supported\.) [^<]*| This is the lone zs3\.py[^<]*|(?<=<Message>Access Denied)[^<]*"
)
SOURCE_HEADERS = {
    "content-type": "text/plain",
    "cache-control": "no-cache",
    "x-amz-checksum-sha256": checksum("SHA256", BODY),
    "x-amz-meta-from": "source",
    "x-amz-storage-class": "REDUCED_REDUNDANCY",
}

type State = dict[str, Answer]  # a request that reads something -> its response


class Seen(NamedTuple):
    """A response, without what may vary between two equal servers."""

    status: int
    headers: dict[str, str]
    body: str

    def pieces(self) -> list[str]:
        """Return the status, each header, and each start tag with its text."""
        headers = [f"{name}: {text}" for name, text in self.headers.items()]
        return [str(self.status), *headers, *re.findall("(?:<(?!/)|^)[^<\n]+", self.body)]


class Side:
    """A client of one server. It names the uploads in the order in which they began."""

    def __init__(self, s3: Client) -> None:
        self.s3 = s3
        self.upload_ids: dict[str, str] = {}

    def send(self, call: Call) -> Answer:
        answer = WAYS[call.way](self.s3, call.message(self.upload_ids))
        self.s3.credential = ADMIN
        if b"<InitiateMultipartUploadResult" in answer.body:
            name = f"upload {len(self.upload_ids)}"
            self.upload_ids[name] = answer.text("UploadId") or ""
        return answer

    def seen(self, answer: Answer) -> Seen:
        body = answer.body.decode(errors="backslashreplace").replace(self.s3.host, "host")
        for name, upload_id in self.upload_ids.items():
            body = body.replace(upload_id, name)
        headers = {
            name: "" if name in VARYING_HEADERS else text.replace(self.s3.host, "host")
            for name, text in answer.headers.items()
            if name != "connection"  # a server may refuse a request before or after its body
        }
        if "<Message>" in body or answer.status >= 400:
            headers.pop("content-length", None)
        return Seen(answer.status, headers, ADVICE.sub("", VARYING_TEXT.sub(r"\1>", body)))

    def state(self) -> State:
        """Read all buckets, objects and uploads."""
        s3 = self.s3
        state = {"GET /": s3.service()}
        for bucket in state["GET /"].texts("Buckets/Bucket/Name"):
            s3.bucket = bucket
            listing = state[f"GET /{bucket}"] = s3.on_bucket("GET", "list-type=2")
            uploads = state[f"GET /{bucket}?uploads"] = s3.on_bucket("GET", "uploads")
            for name in (
                ("acl", "location", "tagging") if bucket not in (BUCKET, EMPTY_BUCKET) else ()
            ):
                state[f"GET /{bucket}?{name}"] = s3.on_bucket("GET", name)
            for key in listing.texts("Contents/Key"):
                state[f"GET /{bucket}/{key}"] = s3.get(key, x_amz_checksum_mode="ENABLED")
                for name in ("acl", "tagging") if key == KEY else ():
                    state[f"GET /{bucket}/{key}?{name}"] = s3.get(key, name)
            names = {upload_id: name for name, upload_id in reversed(self.upload_ids.items())}
            for key, upload_id in open_uploads(uploads):
                parts = s3.get(key, {"uploadId": upload_id})
                state[f"GET /{bucket}/{key}?uploadId={names[upload_id]}"] = parts
        return state

    def prepare(self, state: Container[str]) -> bool:
        """Create what the calls name and the state lacks. Return whether anything was missing."""
        s3 = self.s3
        s3.bucket = BUCKET
        steps = {
            f"/{EMPTY_BUCKET}": lambda: s3.on_bucket("PUT", bucket=EMPTY_BUCKET).ok(),
            f"/{BUCKET}": lambda: s3.on_bucket("PUT").ok(),
            f"/{BUCKET}/{KEY}": lambda: s3.put(KEY, BODY).ok(),
            f"/{BUCKET}/{SOURCE}": lambda: s3.put(SOURCE, BODY, **SOURCE_HEADERS).ok(),
            f"/{BUCKET}/{IN_PARTS}": lambda: s3.multipart(
                IN_PARTS, [BODY, b"end"], x_amz_checksum_algorithm="CRC32"
            ).ok(),
            f"/{BUCKET}/{KEY}?uploadId={UPLOAD}": self.begin_upload,
        }
        return bool([step() for target, step in steps.items() if f"GET {target}" not in state])

    def begin_upload(self) -> None:
        self.upload_ids[UPLOAD] = upload_id = self.s3.create_upload(KEY)
        for number in 1, 2:
            self.s3.put_part(KEY, upload_id, number, BODY).ok()

    def delete_everything(self) -> None:
        s3 = self.s3
        for bucket in s3.service().texts("Buckets/Bucket/Name"):
            s3.bucket = bucket
            for key, upload_id in open_uploads(s3.on_bucket("GET", "uploads")):
                s3.on_key("DELETE", key, {"uploadId": upload_id}).ok()
            for key in s3.list().texts("Contents/Key"):
                s3.delete(key).ok()
            s3.on_bucket("DELETE").ok()
        self.upload_ids.clear()


def open_uploads(listing: Answer) -> Iterable[tuple[str, str]]:
    return zip(listing.texts("Upload/Key"), listing.texts("Upload/UploadId"), strict=True)


def contrast(lone: Seen | None, full: Seen | None) -> str:
    """Describe two responses, without the headers and elements that both have."""
    own, other = (seen.pieces() if seen else ["nothing"] for seen in (lone, full))
    own, other = Counter(own) - Counter(other), Counter(other) - Counter(own)
    return f"\n    lone: {' '.join(own)}\n    full: {' '.join(other)}"


class Pair:
    """Sends each call to both servers, and collects the differences that are not permitted."""

    def __init__(self, lone: Client, full: Client) -> None:
        self.sides = self.lone, self.full = Side(lone), Side(full)
        self.faults: list[str] = []
        self.start_again()

    def start_again(self) -> None:
        for side in self.sides:
            side.delete_everything()
        self.state: State = {}  # of the lone file

    def compare(self, call: Call) -> Missing | None:
        """Send a call. Return the missing feature if only the full server has accepted it."""
        self.full.prepare(self.state)
        if self.lone.prepare(self.state):
            self.state = self.lone.state()
        answers = [side.send(call) for side in self.sides]
        lone, full = map(Side.seen, self.sides, answers)
        missing = refused_feature(call, answers[0]) if lone != full else None
        is_conflict = lone.status == 200 and f"<Code>{CONFLICT}<".encode() in answers[1].body
        if lone != full and not (missing or is_conflict):
            self.faults.append(f"{call}{contrast(lone, full)}")
        if MODEL.operation_model(call.operation).http["method"] not in ("GET", "HEAD"):
            before = self.state
            self.state = self.lone.state()
            if lone.status >= 400:
                self.check_state(f"the refusal of {call}", self.lone, before)
            has_parted = lone != full and min(lone.status, full.status) < 400
            if has_parted or not self.check_state(str(call), self.full, self.full.state()):
                self.start_again()
        return missing if full.status < 400 else None

    def check_state(self, cause: str, side: Side, other: State) -> bool:
        """Return whether the lone file's state equals another state, which `side` has read."""
        own = {request: self.lone.seen(answer) for request, answer in self.state.items()}
        wanted = {request: side.seen(answer) for request, answer in other.items()}
        for request in own | wanted:
            if own.get(request) != wanted.get(request):
                shown = contrast(own.get(request), wanted.get(request))
                self.faults.append(f"{request} after {cause}{shown}")
                return False
        return True

    def uploads(self) -> dict[str, dict[str, Any]]:
        """Return, by its name, the values with which a call continues each open upload."""
        found = {}
        for request, answer in self.state.items():
            if name := request.partition("?uploadId=")[2]:
                values = {"Bucket": answer.text("Bucket"), "Key": answer.text("Key")}
                for field in "PartNumber", "ETag", *(f"Checksum{each}" for each in CHECKSUMS):
                    if texts := answer.texts(f"Part/{field}"):
                        values[f"MultipartUpload.Parts.{field}"] = tuple(texts)
                found[name] = values | {"UploadId": name}
        return found

    def clear_the_way(self) -> None:
        """Undo what would give the next call another outcome, such as a bucket that now exists.

        A new upload is completed, because only its object shows the headers that it has stored."""
        for name in sorted(self.uploads().keys() - {UPLOAD}):
            for operation in "UploadPart", "CompleteMultipartUpload", "AbortMultipartUpload":
                if values := self.uploads().get(name):
                    self.compare(continuing(operation, values))
        if f"GET /{NEW_BUCKET}" in self.state:
            self.compare(usual_call("DeleteBucket", Bucket=NEW_BUCKET))
        reading = f"GET /{BUCKET}/{KEY}"
        if reading in self.state and self.state[reading].etag != ETAG:
            del self.state[reading]  # so that the next call prepares the object again


def refused_feature(call: Call, answer: Answer) -> Missing | None:
    """Return the missing feature that a response of the lone file names, if the call needs it."""
    if b"<Message>" in answer.body:
        return find_missing(call, ADVICE.sub("", answer.text(".//Message") or ""))
    return find_missing(call, None) if answer.status == 501 else None
