"""Copy bucket configuration and Object Lock settings, for `zs3 restore --configuration`.

With --saved-configuration, they come from the objects that the mirror has saved. On any other
server, a client could have written such objects, so without the option, they can only protect: see
protections.py."""

import enum
import functools
import io
import math
import re
from collections.abc import Mapping, Sequence

import zs3

from ..._remote.remote_errors import FAILURES, RemoteError, describe_error, tolerating
from ..._remote.remote_proof import DOCUMENT
from ..._remote.remote_responses import parse_date, version_query
from ..._remote.remote_server import md5_of
from ..._remote.reserved_keys import (
    CONFIGURATION_NAMES,
    CONFIGURATION_PREFIX,
    DIGEST,
    GONE,
    LEGAL_HOLD,
    LOCK_NAME,
    OUT_OF_ORDER,
    RETENTION,
    RISKY_NAMES,
    SAVED_NAMES,
    UNSAVED,
    VERSIONING_NAME,
    locks_key,
)
from ..._remote.saved_locks import match_rows, parse_rows
from ...program.arguments import make_settings, read_arguments
from ...server.features.public_access import BLOCK, BLOCKS, POLICY
from ...server.policy.parser import is_public, validate_policy
from ...server.policy.statements import ARN, Statement
from ...server.storage.versions import SUSPENDED, Version
from .destination import Destination
from .download import Downloader
from .source import SourceBucket

Lock = dict[str, str]  # the stored headers RETENTION and LEGAL_HOLD, if a version has them
STORED_RETENTION = re.compile(r"(GOVERNANCE|COMPLIANCE) \d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z")
UNFINISHED = "unfinished"  # in place of a digest, while a setting is being stored
MAX_SAVED_BYTES = 64 * 2**20
AFTER_AS_OF = "today's setting could expose or expire the objects of the time of --as-of"
TOO_EARLY = (
    "the mirror had not sent all earlier changes when it saved the access settings, so they could"
    " expose objects that clients had deleted or replaced"
)
LABELS = {
    GONE: "the source no longer had this setting: it was lost, or a client changed it",
    UNSAVED: "the source later ran without --mirror-configuration, so it may be out of date",
}
NEEDS_TAGS = (
    "the policy uses object tags that may be missing or outdated, because of --no-tags or because"
    " the server has not stored them"
)
NOT_AS_OF = "The configuration and locks are today's, not those at the time of --as-of."
ONLY_LOCAL = (
    "only the data directory has this setting, which a restore never removes. Check it before you"
    " start a server: it may expose or expire the restored objects"
)
EXPOSES_LOCAL = "it could expose or expire the objects that only the data directory has"
UNCONFIRMED = "For now, the bucket gets the server's setting, which may be the wrong one."
CHECK_YOURSELF = "Check the objects, and then configure the bucket yourself"


class Local(enum.Enum):
    """How a bucket's setting in the data directory relates to the server's document."""

    CURRENT = enum.auto()
    RESTORED = enum.auto()  # it differs, but only a restore has touched it
    OWN = enum.auto()  # it differs, and a restore never changes it


def unconfirmed_settings(source: SourceBucket, settings: Mapping[str, str]) -> list[str]:
    """Return a local bucket's risky settings, unless the mirror's saved copy confirms them."""
    names = []
    for name in (*RISKY_NAMES, BLOCK):
        own = settings.get(name, "").encode()
        saved = None
        with tolerating():
            saved = source.client.head(source.name, CONFIGURATION_PREFIX + name)
        if saved and OUT_OF_ORDER not in saved.headers:
            if saved.headers.get(DIGEST) != md5_of([own]).hex():
                names.append(name)
        elif own and name in RISKY_NAMES:
            names.append(name)
    return names


@functools.cache
def server_settings() -> zs3.Settings:
    """Return the settings of a server that validates configuration. It opens no port."""
    arguments = read_arguments(["--extension=", "--extension=object-lock"])
    arguments.any_credentials = True  # a policy can name access keys that only the real server has
    arguments.cloud_headers = True  # what the other server has accepted does no harm here
    return make_settings(arguments)


def put_configuration(
    store: zs3.Store, bucket: str, name: str, body: bytes, has_own_block: bool
) -> None:
    """Validate and store a document, as PUT /bucket?NAME does. Raises S3Error."""
    # If the policy comes with its own Block Public Access, it may be older than BlockPublicPolicy.
    if name == POLICY and has_own_block:
        text = body.decode().strip()
        validate_policy(text, bucket, server_settings())
        store.change(bucket, "", name, text)
        return
    request = zs3.Request("PUT", f"/{bucket}", name, {}, server_settings())
    request.bucket = bucket
    request.query = {name: ""}
    request.store = store
    request.body = zs3.Body(io.BytesIO(body), len(body))
    zs3.find_route(request).operation(store, request)


def blocks_in(document: bytes) -> list[str]:
    """Return the fields of Block Public Access that a document turns on."""
    return [each for each in BLOCKS if f"<{each}>true<".encode() in document]


def block_document(blocks: list[str]) -> bytes:
    """Return a document that turns on some fields of Block Public Access, or nothing."""
    fields = zs3.xml(**dict.fromkeys(blocks, "true"))
    return zs3.xml(PublicAccessBlockConfiguration=fields).encode() if blocks else b""


def make_lock(retention: str, legal_hold: str) -> Lock:
    """Return the stored headers for a lock. Raises ValueError."""
    if retention and not STORED_RETENTION.fullmatch(retention):
        raise ValueError("its Object Lock retention is invalid")
    headers = {RETENTION: retention, LEGAL_HOLD: "ON" if legal_hold == "ON" else ""}
    return {name: value for name, value in headers.items() if value}


def needs_tags(statement: Statement) -> bool:
    """Return whether a statement uses an object's tags, as condition keys or as variables."""
    texts = list(statement.resources)
    for _, key, values in statement.conditions:
        texts += [key, *values]
    return any("s3:existingobjecttag/" in text.lower() for text in texts)


class Configuration:
    """The configuration of one bucket on the server. Methods raise one of FAILURES."""

    def __init__(self, source: SourceBucket) -> None:
        self._source = source
        self._report = source.report
        self.documents: dict[str, bytes] = {}  # by subresource; empty if it is not configured
        self._is_saved = source.options.saved_configuration
        self._is_as_of = source.options.as_of is not None
        self.has_local_objects = False  # the local bucket keeps objects that the server lacks
        self._labels: dict[str, str] = {}  # what the labels of saved documents say, by name
        self.settled: set[str] = set()  # the documents that the local bucket agrees with
        for name in self._names():
            try:
                self.documents[name] = self._read_document(name)
            except FAILURES as error:
                reason = f"cannot read it: {describe_error(error)}"
                self._report.fail(f"{source.name}?{name}", reason)
        self.has_locks = bool(self.documents.get(LOCK_NAME))
        if self._is_as_of and (source.options.configuration or any(self.documents.values())):
            self._report.note(NOT_AS_OF)

    def _names(self) -> tuple[str, ...]:
        return SAVED_NAMES if self._is_saved else CONFIGURATION_NAMES

    def versioning(self) -> str | None:
        """Return the versioning state that the bucket should have, or None if that is open."""
        if self.has_locks:
            return zs3.ENABLED
        state = self.documents.get(VERSIONING_NAME, b"unknown").decode()
        return state if state in ("", zs3.ENABLED, SUSPENDED) else None

    # --- Reading ---

    def _read_saved(self, key: str) -> bytes | None:
        """Return the verified content of an object that the mirror has saved, if it exists."""
        client = self._source.client
        info = client.head(self._source.name, key)
        if info is None:
            return None
        if info.size > MAX_SAVED_BYTES:
            raise ValueError(f"{key} is too large")
        if label := info.headers.get(OUT_OF_ORDER):
            self._labels[key.removeprefix(CONFIGURATION_PREFIX)] = LABELS.get(label, TOO_EARLY)
        body = bytearray()
        Downloader(client, self._source.name, info, "").read(body.extend, None, False)
        return bytes(body)

    def _read_subresource(self, key: str, query: dict[str, str]) -> bytes:
        """Return a document of the bucket or of an object, or nothing if it is not configured."""
        try:
            body = self._source.client.request("GET", self._source.name, key, query).body
        except RemoteError as error:
            is_unset = re.fullmatch(r"NoSuch\w+(Configuration|Policy)|\w+NotFound\w*", error.code)
            if is_unset or error.is_unsupported:
                return b""
            raise
        document = DOCUMENT.match(body)
        is_ignored = document and document["root"] == b"ListBucketResult"  # as by Supabase
        return b"" if is_ignored else body

    def _read_document(self, name: str) -> bytes:
        if self._is_saved:
            body = self._read_saved(CONFIGURATION_PREFIX + name)
            if body is None:
                raise ValueError("the mirror has not saved it")
            return body
        return self._read_own(name)

    def _read_own(self, name: str) -> bytes:
        body = self._read_subresource("", {name: ""})
        if name == "policy":  # the bucket loses the URL's prefix
            bucket = self._source.name
            arn = f"{ARN}{self._source.client.endpoint.prefix}{bucket}"
            pattern = re.escape(arn.encode()) + rb'(?=\\?/|")'
            return re.sub(pattern, f"{ARN}{bucket}".encode(), body)
        if name == BLOCK:  # Ceph has another root element, and lists the unset fields too
            return block_document(blocks_in(body))
        # Some servers return a document without content for what is not configured.
        return body if body.count(b"</") > 1 else b""

    def locks(self, versions: list[Version]) -> dict[str, Lock]:
        """Return the locks of a key's versions, which begin with the oldest, by version ID."""
        objects = [version for version in versions if not version.is_marker]
        if not (self.has_locks and objects):
            return {}
        if self._is_saved:
            return self._saved_locks(objects)
        return {version.id: self._own_lock(version) for version in objects}

    def _own_lock(self, version: Version) -> Lock:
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

    def _saved_locks(self, objects: list[Version]) -> dict[str, Lock]:
        """Return the locks that the mirror has saved for some versions, by version ID."""
        body = self._read_saved(locks_key(objects[0].key))
        rows = parse_rows(body) if body else []
        locks = {
            version.id: make_lock(rows[at].locks.retention, rows[at].locks.legal_hold)
            for at, version in match_rows(rows, objects[::-1]).items()
        }
        if objects[-1].id not in locks:
            self._report_unsaved_lock(objects[0].key, has_document=body is not None)
        return locks

    def _report_unsaved_lock(self, key: str, has_document: bool) -> None:
        name = f"{self._source.name}/{key}"
        self._report.fail(name, "the mirror has not saved the lock of its latest version")

    # --- Applying ---

    def apply(self, destination: Destination, name: str, writes: bool) -> None:
        """Store one document, unless the bucket has a setting that no restore has made."""
        body = self.documents.get(name)
        if body is None:
            return
        if name == POLICY and BLOCK not in self.settled and self._is_public():
            raise ValueError("it is public, and Block Public Access could not be restored")
        settings = destination.settings(self._source.name)
        stored = (settings or {}).get(name, "").encode()
        local = self._compare(destination, name, stored, is_new=settings is None)
        doubt = self._doubt(name)
        if local is Local.OWN and body:
            raise ValueError("the bucket has another setting, which a restore never changes")
        if local is Local.OWN and name in RISKY_NAMES:
            raise ValueError(ONLY_LOCAL)
        if local is Local.RESTORED:
            if danger := self._danger(name, is_replacing=bool(stored)):
                raise ValueError(f"{danger}. {CHECK_YOURSELF}")
            self._store(destination, name, body, writes)
        if doubt:
            raise ValueError(f"{doubt}. {UNCONFIRMED} {CHECK_YOURSELF}")
        self.settled.add(name)

    def _compare(self, destination: Destination, name: str, stored: bytes, is_new: bool) -> Local:
        body = self.documents[name]
        if stored == body.strip():
            return Local.CURRENT
        journal = destination.journal(self._source.name)
        if journal is None:
            return Local.RESTORED if is_new else Local.OWN
        # The digests show whether the server's document, or the local setting, has changed since.
        entry = journal.digests.get(name, f"{digest(b'')} {digest(b'')}")
        old_document, _, old_setting = entry.partition(" ")
        if old_setting not in (digest(stored), UNFINISHED):
            return Local.OWN
        return Local.CURRENT if old_document == digest(body) else Local.RESTORED

    def _doubt(self, name: str) -> str:
        """Return why a risky document and the objects may come from different times, or ""."""
        if name not in RISKY_NAMES:
            return ""
        if name in self._labels:
            return self._labels[name]
        if self._is_as_of and self.documents.get(name):
            return AFTER_AS_OF
        if name != POLICY:
            return ""
        if BLOCK in self._labels and self._grants_access():
            return self._labels[BLOCK]
        # The target can reject or ignore tags, and a saved policy does not wait for tag changes.
        may_lack_tags = self._is_saved or not self._source.has_tags
        return NEEDS_TAGS if may_lack_tags and any(map(needs_tags, self._statements())) else ""

    def _danger(self, name: str, is_replacing: bool) -> str:
        """Return why storing a document could expose or expire objects, or ""."""
        local_objects = EXPOSES_LOCAL if self.has_local_objects else ""
        if name == "lifecycle" and self.documents[name]:
            return self._doubt(name) or local_objects
        # Changing an existing Block Public Access could let an earlier public policy take effect.
        if name == POLICY or (name == BLOCK and is_replacing):
            if self._is_public():
                return self._doubt(POLICY) or local_objects
            if is_replacing or self._grants_access():  # a doubtful Deny is better than no policy
                return self._doubt(POLICY)
        return ""

    def _statements(self) -> Sequence[Statement]:
        policy = self.documents.get(POLICY, b"").decode()
        return validate_policy(policy, self._source.name, server_settings()) if policy else ()

    def _is_public(self) -> bool:
        return any(map(is_public, self._statements()))

    def _grants_access(self) -> bool:
        return any(statement.effect == "Allow" for statement in self._statements())

    def _store(self, destination: Destination, name: str, body: bytes, writes: bool) -> None:
        bucket = self._source.name
        if not writes:
            self._report.say(f"would configure: '{bucket}?{name}'")
        elif body or name != LOCK_NAME:  # Object Lock cannot be turned off
            destination.update_journal(bucket, {name: f" {UNFINISHED}"})
            applied = ""
            try:
                if body:
                    has_own_block = bool(self.documents.get(BLOCK))
                    put_configuration(destination.store, bucket, name, body, has_own_block)
                else:
                    destination.store.change(bucket, "", name, "")
                applied = digest(body)
            finally:
                stored = destination.store.stat_bucket(bucket).settings.get(name, "")
                destination.update_journal(bucket, {name: f"{applied} {digest(stored.encode())}"})
            self._report.say(f"{'configured' if body else 'removed'}: '{bucket}?{name}'")


def digest(body: bytes) -> str:
    """Return a short fingerprint of a document."""
    return md5_of([body]).hex()[:16]
