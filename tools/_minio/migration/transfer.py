"""Copy the buckets and versions of a volume into a data directory."""

import base64
import contextlib
import errno
import functools
import itertools
import os
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, cast

import zs3
from zs3 import VersionName

from ...program import current
from ...program.progress import ProgressLine
from ...server.features.access_settings import block_document
from ...server.features.public_access import BLOCK
from ...server.formatting import format_bytes, plural
from ...server.storage import versions as storage_versions
from ...server.storage.flushes import sync_together
from ...server.storage.store import NEEDS, ServerStore
from ...server.storage.version_names import SINCE, Place, name_header
from ...server.storage.versioned_files import VersionedFiles
from ...server.storage.versions import SUSPENDED
from ..marks import COPIED, IMPORTED_POLICY, OWN_ACCESS, fingerprint
from ..volume.compression import decompress
from ..volume.errors import Loss, NotCopied
from ..volume.metadata import NULL, Stored, nanoseconds
from ..volume.names import client_headers
from ..volume.volume import IMPORTED, Version, Volume, read_part
from .locks import OBJECT_LOCK, lock_configuration, lock_headers, stricter_locks
from .losses import DECRYPTING, ENCRYPTED
from .settings import AT_STAKE, NO_SETTING, SETTINGS, put_setting, translate

FOLDER_SUFFIX = "__XLDIR__"  # in place of the "/" at the end of a key
PROGRESS_SECONDS = 10.0
FLUSHED_AT_ONCE = 10_000  # directories
OBJECTS = "objects copied, with old versions"
SKIPPED = "skipped, since the data folder has the same or newer ones"
NOT_COPIED = "not copied, see above"
IGNORE_PUBLIC_ACLS = {BLOCK: block_document({"IgnorePublicAcls": "true"})}

COMPRESSION = "x-minio-internal-compression"
UNREADABLE = {  # the beginning of a name in the metadata -> the reason
    "x-minio-internal-server-side-encryption": ENCRYPTED,
    "x-minio-encryption-iv": ENCRYPTED,  # by RustFS
    "x-minio-internal-transition-status": "its content is on another server",
}


def why_unreadable(stored: Stored) -> str:
    """Return why a version's metadata rules out a copy, or ""."""
    for start, reason in UNREADABLE.items():
        if any(name.startswith(start) for name in stored.metadata):
            return reason
    return ""


def shown_name(bucket: str, key: str, date: float, is_null: bool) -> str:
    """The name of a version in messages."""
    return f"{bucket}/{key}" + f" of {zs3.iso_date(date)}" * (not is_null)


def flush_names(directory: str | os.PathLike[str]) -> None:
    """Flush the last name that a killed run gave to a copy. Raises OSError.

    os.sync() would also wait for unrelated disks, such as a NAS that is switched off."""

    def flush(path: str) -> None:
        with contextlib.suppress(FileNotFoundError):  # a running server has just removed it
            zs3.sync(path)

    tops = (os.path.join(directory, name) for name in os.listdir(directory))  # these may be links
    trees = map(zs3.walk_tree, itertools.filterfalse(zs3.is_zfs_control, tops))
    paths = (path for tree in trees for path, _, _ in tree)
    while batch := set(itertools.islice(paths, FLUSHED_AT_ONCE)):
        sync_together(batch, flush)
    zs3.sync(directory)


class ImportedFiles(VersionedFiles):
    """Files that write each version with the date and the versioning state of its original.

    The bucket's state on the disk does not change, because a server may be using the bucket."""

    date = 0  # of the version that is being copied, in nanoseconds since the epoch
    state = ""  # SUSPENDED for the null version, and otherwise ENABLED

    def now(self) -> int:
        return self.date

    def versioning_for_write(self, bucket: str) -> str:
        return super().versioning_for_write(bucket) and self.state


class Transfer:
    """Copies a volume to a data directory. Prints and counts what it does."""

    def __init__(self, volume: Volume, folder: str, deletes: bool) -> None:
        api = current.API.copy()
        api.files_class = ImportedFiles
        api.extensions = {OBJECT_LOCK, "usage", *api.extensions}  # see `is_locked`
        self.is_locked = False  # the current bucket has Object Lock, so no version may be removed
        self.volume = volume
        self.deletes = deletes
        # MinIO ignores the public ACLs that applications send. So does a server with its rules.
        self.acl_block = {} if os.path.basename(folder) == IMPORTED else IGNORE_PUBLIC_ACLS
        # Each copy is flushed before it gets its name, because a later run trusts what it finds.
        self.store = ServerStore(folder, fsync=True, api=api)
        self.files = cast(ImportedFiles, self.store.files)
        self.versions: Any = self.store.versions
        self.counts: Counter[str] = Counter(buckets=0)
        self.losses: dict[Loss, list[str]] = {}  # the names of what is not copied
        self.has_encrypted_objects = False
        self.progress = ProgressLine(self.describe_progress, PROGRESS_SECONDS)

    def describe_progress(self, _seconds: float) -> str:
        """Return the text of the progress line."""
        objects = plural(self.counts[OBJECTS], "object")
        return f"{objects} copied, {format_bytes(self.counts['bytes'])}"

    def leave(self, name: str, reason: object, kind: Loss = Loss.OBJECTS) -> None:
        """Note that something is not copied."""
        self.counts[NOT_COPIED] += 1
        self.losses.setdefault(kind, []).append(name)
        self.progress.say(f"not copied: {name}: {reason}")

    @contextlib.contextmanager
    def attempt(self, name: str, kind: Loss = Loss.OBJECTS) -> Iterator[None]:
        """Note an error as the reason why something is not copied. OSError if the disk is full."""
        try:
            yield
        except (NotCopied, zs3.S3Error, OSError) as error:
            if getattr(error, "errno", 0) in (errno.ENOSPC, errno.EDQUOT):
                raise
            self.leave(name, error, kind)
        except Exception as error:  # damaged metadata can cause any
            self.leave(name, repr(error), kind)

    def copy(self) -> None:
        """Copy all buckets. OSError if the disk is full."""
        buckets = self.volume.buckets()
        for bucket in buckets:
            with self.attempt(bucket):
                self.copy_bucket(bucket)
        for name, _, settings in self.store.list_buckets():
            if settings.get(COPIED) == self.volume.id and name not in buckets:
                self.leave(name, "it is no longer found in the volume")
        self.progress.clear()
        for failed in self.volume.errors:
            if not isinstance(failed, FileNotFoundError):  # a drive can lack a bucket
                self.leave(str(failed.filename), failed.strerror)
        if self.has_encrypted_objects:
            self.progress.say(DECRYPTING)

    def copy_bucket(self, bucket: str) -> None:
        """Copy a bucket. OSError if the disk is full."""
        if self.volume.is_other_volume(bucket):
            return self.leave(bucket, "it is another volume, which needs a call of its own")
        if not zs3.is_bucket_name(bucket):
            if any(self.volume.objects(bucket)):
                self.leave(bucket, f"a bucket must have {zs3.BUCKET_RULE}")
            return None
        self.counts["buckets"] += 1
        self.copy_settings(bucket)
        self.is_locked = OBJECT_LOCK in self.store.stat_bucket(bucket).settings
        copies = {
            found.key
            for found in self.versions.scan(bucket, "", "", "", "")
            if COPIED in found.info.headers
        }
        for path in self.volume.objects(bucket):
            key = path.partition("/")[2]
            if key.endswith(FOLDER_SUFFIX) and not self.volume.is_plain:
                key = key.removesuffix(FOLDER_SUFFIX) + "/"
            copies.discard(key)
            with self.attempt(path):
                zs3.check_key(key)
                self.copy_object(bucket, key, self.volume.versions(path))
        for key in sorted(copies):  # the volume has no such objects now
            with self.attempt(f"{bucket}/{key}"):
                self.copy_object(bucket, key, ())
        return None

    def copy_settings(self, bucket: str) -> None:
        """Create a bucket with its date and settings."""
        folder, row, settings = f"buckets/{bucket}", {}, {}
        with self.attempt(f"settings of the bucket {bucket}"):
            row = self.volume.bucket_fields(bucket)
            settings = SETTINGS
        self.files.date = nanoseconds(row.get("created") or time.time_ns())
        marks = {COPIED: self.volume.id, OWN_ACCESS: "1"}
        self.store.create_bucket(bucket, marks | self.acl_block)
        for field, (file, subresource, setting) in settings.items():
            kind = AT_STAKE.get(subresource, Loss.SETTINGS)
            with self.attempt(f"{subresource} of the bucket {bucket}", kind):
                text = row.get(field.lower()) or (file and self.volume.read(f"{folder}/{file}"))
                self.copy_setting(bucket, subresource, setting, bytes(text or b""))

    def copy_setting(self, bucket: str, subresource: str, setting: str, original: bytes) -> None:
        """Copy or remove a setting, unless a client of zs3 has made its own. Raises S3Error."""
        own = self.store.stat_bucket(bucket).settings
        name = f"{COPIED}-{subresource}"
        if setting in own and name not in own:
            return
        original = NO_SETTING.sub(b"", original)
        text, losses, changes, kind = translate(bucket, subresource, original)
        for loss in losses:
            self.leave(f"{subresource} of the bucket {bucket}", loss, kind)
        for change in changes:
            self.progress.say(f"changed: {subresource} of the bucket {bucket}: {change}")
        mark = fingerprint(original) if original else ""
        if mark != own.get(name, "") and (original or self.volume.is_whole()):
            self.store_setting(bucket, subresource, text)
            self.store.change(bucket, "", name, mark)

    def store_setting(self, bucket: str, subresource: str, text: bytes) -> None:
        """Store a translated setting, or remove it if the text is empty. Raises S3Error."""
        if subresource == "versioning" and OBJECT_LOCK in self.store.stat_bucket(bucket).settings:
            return  # it has to stay enabled
        if subresource == OBJECT_LOCK:
            self.store_lock(bucket, text)
            return
        put_setting(self.store, bucket, subresource, text)
        if subresource == "policy" and text:
            self.store.change(bucket, "", IMPORTED_POLICY, fingerprint(text.decode()))

    def store_lock(self, bucket: str, text: bytes) -> None:
        """Enable Object Lock, with the default retention. Raises NotCopied or S3Error."""
        configuration = lock_configuration(text)
        self.versions.set_state(bucket, zs3.ENABLED)
        self.store.change(bucket, "", NEEDS + OBJECT_LOCK, "1")
        self.store.change(bucket, "", OBJECT_LOCK, configuration)

    def origin(self, bucket: str, key: str, stored: Stored) -> str:
        """The header COPIED for a version."""
        tags = fingerprint(stored.metadata.get(zs3.TAGS, ""))
        return f"{fingerprint(self.volume.id, bucket, key)} {stored.date} {tags}"

    def own_versions(
        self, bucket: str, key: str
    ) -> dict[float, tuple[storage_versions.Version, str]]:
        """The versions of an object in the data folder, by date in seconds since the epoch. With a
        copy is the fingerprint of its tags, with a version from a client an empty text."""
        place, versions = fingerprint(self.volume.id, bucket, key), {}
        for found in self.versions._versions_of(bucket, key, ""):
            origin, date, tags = found.info.headers.get(COPIED, "  ").split(" ")
            if origin == place and not found.info.etag.endswith(zs3.NO_RECORD):
                versions[int(date) / 1e9] = found, tags
            else:  # also a file that another program has changed, or copied to another key
                versions[found.info.modified] = found, ""
        return versions

    def copy_object(self, bucket: str, key: str, versions: Sequence[Version]) -> None:
        """Copy the versions of an object that the data folder lacks, the newest first. Then delete
        the copies of versions that the volume lacks."""
        own, errors = self.own_versions(bucket, key), self.counts[NOT_COPIED]
        nulls = [date for date, (found, _) in own.items() if found.id == "null"]
        for version, newer in zip(versions, (None, *versions), strict=False):
            date, is_null = version[0].date / 1e9, version[0].id == NULL
            with self.attempt(shown_name(bucket, key, date, is_null)):
                if date in own:
                    self.update_copy(bucket, version[0], *own[date])
                elif is_null and nulls and date < nulls[0]:
                    self.counts[SKIPPED] += 1
                elif is_null and nulls and self.is_locked:
                    raise NotCopied("it would replace a version in a bucket with Object Lock")
                else:
                    is_latest = not newer and date > max(own, default=-1)
                    self.copy_version(version, bucket, key, newer, is_latest)
        if not own or errors != self.counts[NOT_COPIED]:
            return  # an old copy is better than none
        dates = {version[0].date / 1e9 for version in versions}
        for date, (found, tags) in reversed(self.own_versions(bucket, key).items()):
            if tags and date not in dates:
                with self.attempt(shown_name(bucket, key, date, found.id == "null")):
                    if self.is_locked:
                        raise NotCopied("the volume no longer has it, but the copy may be locked")
                    if not (self.deletes and self.volume.is_whole()):
                        raise NotCopied("it is no longer found in the volume: see --delete")
                    store = self.versions.select(bucket, key, found.id)
                    store.delete_object(bucket, key, zs3.NO_CONDITION)
                    self.counts["old copies deleted"] += 1

    def copy_version(
        self, version: Version, bucket: str, key: str, newer: Version | None, is_latest: bool
    ) -> None:
        """Copy an object or a delete marker. `newer` is the version after it. NotCopied, S3Error,
        OSError."""
        first = version[0]
        if reason := why_unreadable(first):
            self.has_encrypted_objects |= reason == ENCRYPTED
            raise NotCopied(reason)
        self.files.date = first.date
        self.files.state = SUSPENDED if first.id == NULL else zs3.ENABLED
        place, headers = (bucket, key), {COPIED: self.origin(bucket, key, first)}
        if self.is_locked:
            headers |= lock_headers(first.metadata)
        if not (is_latest and first.sizes):
            place, name = self.saved_place(bucket, key, first, is_latest)
            headers |= name_header(name, key)
            if newer:
                headers[SINCE] = str(newer[0].date // 10**9)
        errors = []
        # If the data of one drive is damaged, the others can be sufficient.
        others = itertools.combinations(version, len(version) - 1)
        for copies in (version, *(others if len(version) > first.data else ())):
            write = functools.partial(self.write, copies, place[1], headers)
            try:
                self.counts["bytes"] += self.store.write(*place, zs3.NO_CONDITION, write).size
                break
            except (NotCopied, OSError) as error:
                errors.append(error)
        else:
            raise errors[0]
        self.counts[OBJECTS if first.sizes else "delete markers copied"] += 1
        if first.id == NULL and not is_latest:  # it replaces an older one
            self.files.forget(bucket, key, self.files.named(bucket, key, "null")[1:])
        self.progress.update()

    def saved_place(
        self, bucket: str, key: str, stored: Stored, is_latest: bool
    ) -> tuple[Place, VersionName]:
        """The place and the name of an old version or a delete marker."""
        self.files.make_place(bucket)
        name = VersionName.of(stored.date, "null" * (stored.id == NULL))
        if is_latest:  # this saves the object, and adds a delete marker, which is then replaced
            self.store.delete_object(bucket, key, zs3.NO_CONDITION)
            marker = VersionName(self.versions.find(bucket, key, "").mark)
            name = VersionName.of(marker.time, marker.token)
        saved = VersionName.of(name.time, name.token, is_marker=not stored.sizes)
        return self.files.saved_place(bucket, key, saved), name

    def update_copy(
        self, bucket: str, stored: Stored, found: storage_versions.Version, tags: str
    ) -> None:
        """Give a copy the tags and the stricter locks that its original has got in the volume."""
        self.counts[SKIPPED] += 1
        if tags and self.is_locked and not found.is_marker:
            store = self.versions.select(bucket, found.key, found.id)
            for name, value in stricter_locks(lock_headers(stored.metadata), found.info.headers):
                store.change(bucket, found.key, name, value)
        origin = self.origin(bucket, found.key, stored)
        if tags and not origin.endswith(tags):
            store = self.versions.select(bucket, found.key, found.id)
            headers = client_headers(stored.metadata)
            store.change(bucket, found.key, zs3.TAGS, headers.get(zs3.TAGS, ""))
            store.change(bucket, found.key, COPIED, origin)

    def write(
        self, version: Version, key: str, headers: Mapping[str, str], file: int
    ) -> zs3.ObjectInfo:
        """Write an object to a file. Returns its metadata. NotCopied if its MD5 is not its ETag."""
        metadata, sizes = version[0].metadata, [0] * len(version[0].sizes)
        etag, compression = metadata.get("etag", ""), metadata.get(COMPRESSION, "")
        if compression and "/" not in compression:  # the names of MinIO's two forms have one
            raise NotCopied(f"RustFS has compressed it by {compression}")
        digests = [zs3.new_digest("MD5")]
        crc = zs3.new_digest("CRC32")
        for at in range(len(sizes)):
            if at and "-" in etag:
                digests.append(zs3.new_digest("MD5"))
            source = read_part(version, at)
            for data in decompress(source) if compression else source:
                digests[-1].update(data)
                crc.update(data)
                zs3.write_all(file, memoryview(data))
                sizes[at] += len(data)
        found = [digest.digest().hex() for digest in digests]
        right = zs3.multipart_etag(found) if "-" in etag else found[0]
        if etag not in ("", right) and not compression:  # decompress() has checked it
            if version[0].is_random:
                self.counts["copied without a comparison, since their ETags are random"] += 1
            elif self.volume.is_plain:
                self.progress.say(f"has a new ETag, since its file was changed: {version[0].path}")
                etag = right
            else:
                raise NotCopied(f"it is damaged: its ETag is {etag}, that of its content {right}")
        checksums = {}
        whole_crc = base64.b64encode(crc.digest()).decode()
        if etag not in ("", right):  # `zs3 verify` needs something that the content matches
            checksums["CRC32"] = whole_crc
        return zs3.ObjectInfo(
            key,
            sum(sizes),
            etag or right,
            0.0,
            {**client_headers(metadata), **headers},
            checksums,
            "FULL_OBJECT" if checksums else "",
            parts=tuple(map(zs3.PartInfo, sizes)) if "-" in etag else (),
            crcs="" if checksums else whole_crc,
        )
