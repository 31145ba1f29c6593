"""Copy bucket configuration and Object Lock settings, for `zs3 restore --configuration`.

If the mirror has saved the source's configuration in a bucket, that is used. The bucket's own
configuration and locks then belong to the backup, and are ignored."""

from __future__ import annotations

import functools
import io
import json
import math
import re

import zs3

from ...extensions._mirror.reserved_keys import (
    CONFIGURATION_NAMES,
    CONFIGURATION_PREFIX,
    LEGAL_HOLD,
    LOCK_NAME,
    RETENTION,
    SAVED_NAMES,
    VERSIONING_NAME,
    locks_key,
)
from ...extensions._shared.remote_server import (
    FAILURES,
    RemoteError,
    describe_error,
    md5_of,
    parse_date,
    version_query,
)
from .destination import Destination
from .download import Downloader
from .report import Report
from .source import SourceBucket

Lock = dict[str, str]  # the stored headers RETENTION and LEGAL_HOLD, if a version has them
STORED_RETENTION = re.compile(r"(GOVERNANCE|COMPLIANCE) \d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z")
MAX_SAVED_BYTES = 64 * 2**20


@functools.cache
def server_settings() -> zs3.Settings:
    """Return the settings of a server that validates configuration. It opens no port."""
    arguments = zs3.read_arguments(["--extension=", "--extension=object-lock"])
    arguments.any_credentials = True  # a policy can name access keys that only the real server has
    return zs3.make_settings(arguments)


def put_configuration(store: zs3.Store, bucket: str, name: str, body: bytes) -> None:
    """Validate and store a document, as PUT /bucket?NAME does. Raises S3Error."""
    request = zs3.Request("PUT", f"/{bucket}", name, {}, server_settings())
    request.bucket = bucket
    request.query = {name: ""}
    request.store = store
    request.body = zs3.Body(io.BytesIO(body), len(body))
    zs3.find_route(request).operation(store, request)


def make_lock(retention: str, legal_hold: str) -> Lock:
    """Return the stored headers for a lock. Raises ValueError."""
    if retention and not STORED_RETENTION.fullmatch(retention):
        raise ValueError("its Object Lock retention is invalid")
    headers = {RETENTION: retention, LEGAL_HOLD: "ON" if legal_hold == "ON" else ""}
    return {name: value for name, value in headers.items() if value}


def is_stronger(name: str, new: str, old: str) -> bool:
    """Return whether a lock's header protects more with the new value, and in no way less."""
    if name == LEGAL_HOLD or not old:
        return new != old
    new_mode, new_date = new.split(" ")
    old_mode, old_date = old.split(" ")
    return new != old and new_date >= old_date and new_mode in (old_mode, "COMPLIANCE")


class Configuration:
    """The configuration of one bucket on the server. Methods raise one of FAILURES."""

    def __init__(self, source: SourceBucket, report: Report) -> None:
        self._source = source
        self._report = report
        self.documents: dict[str, bytes] = {}  # by subresource; empty if it is not configured
        first = next(source.client.scan(source.name, CONFIGURATION_PREFIX, page_items=1), None)
        self._is_saved = first is not None
        for name in SAVED_NAMES if self._is_saved else CONFIGURATION_NAMES:
            try:
                self.documents[name] = self._read_document(name)
            except FAILURES as error:
                report.fail(f"{source.name}?{name}", f"cannot read it: {describe_error(error)}")
        self.has_locks = bool(self.documents.get(LOCK_NAME))

    def versioning(self) -> str | None:
        """Return the versioning state that the bucket should have, or None if that is open."""
        if self.has_locks:
            return zs3.ENABLED
        state = self.documents.get(VERSIONING_NAME, b"unknown").decode()
        return state if state in ("", zs3.ENABLED, zs3.SUSPENDED) else None

    # --- Reading ---

    def _read_saved(self, key: str) -> bytes | None:
        """Return the verified content of an object that the mirror has saved, if it exists."""
        client = self._source.client
        info = client.head(self._source.name, key)
        if info is None:
            return None
        if info.size > MAX_SAVED_BYTES:
            raise ValueError(f"{key} is too large")
        body = bytearray()
        Downloader(client, self._source.name, info, "").read(body.extend, None, False)
        return bytes(body)

    def _read_subresource(self, key: str, query: dict[str, str]) -> bytes:
        """Return a document of the bucket or of an object, or nothing if it is not configured."""
        try:
            return self._source.client.request("GET", self._source.name, key, query).body
        except RemoteError as error:
            is_unset = re.fullmatch(r"NoSuch\w+(Configuration|Policy)|\w+NotFound\w*", error.code)
            if is_unset or error.is_unsupported:
                return b""
            raise

    def _read_document(self, name: str) -> bytes:
        if self._is_saved:
            body = self._read_saved(CONFIGURATION_PREFIX + name)
            if body is None:
                raise ValueError("the mirror has not saved it")
            return body
        body = self._read_subresource("", {name: ""})
        if name == "policy":  # the bucket loses the URL's prefix
            bucket = self._source.name
            arn = f"{zs3.ARN}{self._source.client.endpoint.prefix}{bucket}"
            pattern = re.escape(arn.encode()) + rb'(?=\\?/|")'
            return re.sub(pattern, f"{zs3.ARN}{bucket}".encode(), body)
        # Some servers return a document without content for what is not configured.
        return body if body.count(b"</") > 1 else b""

    def locks(self, versions: list[zs3.Version]) -> dict[str, Lock]:
        """Return the locks of a key's versions, which begin with the oldest, by version ID."""
        objects = [version for version in versions if not version.is_marker]
        if not (self.has_locks and objects):
            return {}
        if self._is_saved:
            return self._saved_locks(objects)
        return {version.id: self._own_lock(version) for version in objects}

    def _own_lock(self, version: zs3.Version) -> Lock:
        """Ask for a version's lock. HeadObject would leave it out if we may not read it."""
        fields: dict[str, str] = {}
        for name, root in (("retention", "Retention"), ("legal-hold", "LegalHold")):
            if body := self._read_subresource(version.key, {name: ""} | version_query(version.id)):
                fields |= zs3.child_texts(zs3.parse_xml(body.strip(), root))
        retention = ""
        if fields.get("Mode"):
            until = math.ceil(parse_date(fields.get("RetainUntilDate", "")))
            retention = f"{fields['Mode']} {zs3.iso_date(until)}"
        return make_lock(retention, fields.get("Status", ""))

    def _saved_locks(self, objects: list[zs3.Version]) -> dict[str, Lock]:
        """Match the saved locks with the versions, by their content and from the newest down."""
        body = self._read_saved(locks_key(objects[0].key))
        locks = {}
        unmatched = objects[::-1]
        etags = {version.info.etag for version in objects}
        try:
            rows = json.loads(body)["versions"] if body else []
            known = {row["etag"] for row in rows}
            for row in rows:
                if row["etag"] in etags:
                    fitting = [each for each in unmatched if each.info.etag == row["etag"]]
                else:  # the copy has another ETag, for example because of SSE-KMS
                    others = (each for each in unmatched if each.info.etag not in known)
                    fitting = [each for each in others if each.info.size == row["size"]]
                if fitting:
                    unmatched.remove(fitting[0])
                    locks[fitting[0].id] = make_lock(row["retention"], row["legal_hold"])
        except (KeyError, TypeError):
            raise ValueError("the locks that the mirror has saved are invalid") from None
        if objects[-1].id not in locks:
            self._report.note(
                f"The mirror had saved no lock for the newest version of some keys in"
                f" {self._source.name}, so those versions are not locked."
            )
        return locks

    # --- Applying ---

    def apply(self, destination: Destination, name: str, writes: bool) -> None:
        """Store one document, unless the bucket has a setting that no restore has made."""
        bucket = self._source.name
        body = self.documents.get(name)
        settings = destination.settings(bucket)
        journal = destination.journal(bucket)
        stored = (settings or {}).get(name, "")
        if body is None or not (body or stored):
            return
        # The digests show whether the server's document, or the local setting, has changed since.
        digests = journal.digests if journal else {}
        old_document, _, old_setting = digests.get(name, "").partition(" ")
        is_ours = not stored or old_setting == digest(stored.encode())
        if stored.encode() == body.strip() or (stored and is_ours and old_document == digest(body)):
            return
        if settings is not None and not (journal and is_ours):
            if body:
                reason = "the bucket exists with another setting, which a restore never changes"
                self._report.fail(f"{bucket}?{name}", reason)
            return
        if not writes:
            self._report.say(f"would configure: '{bucket}?{name}'")
        elif body:
            put_configuration(destination.store, bucket, name, body)
            stored = destination.store.stat_bucket(bucket).settings.get(name, "")
            entry = f"{digest(body)} {digest(stored.encode())}"
            destination.update_journal(bucket, digests={**digests, name: entry})
            self._report.say(f"configured: '{bucket}?{name}'")
        elif name != LOCK_NAME:
            destination.store.change(bucket, "", name, "")
            self._report.say(f"removed, because the server no longer has it: '{bucket}?{name}'")


def digest(body: bytes) -> str:
    """Return a short fingerprint of a document."""
    return md5_of([body]).hex()[:16]
