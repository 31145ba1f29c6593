"""Summarize what a MinIO volume holds, to tell later whether MinIO has written to it.

MinIO rewrites some of its own files whenever it starts, and a copy of a volume has new file dates.
Neither is a change. So the files' dates only say whether their content has to be compared."""

import json
import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

import zs3

from ...server.storage.minio_marks import MINIO_RECORD
from ..marks import fingerprint
from ..volume.errors import NotCopied
from ..volume.volume import SYSTEMS, Volume
from .settings import SETTINGS
from .transfer import why_unreadable
from .users import IAM, Accounts

USERS = "(users)"  # appears among the bucket names, and is not a valid one
PERMISSIONS = "(permissions)"  # likewise; the records of 1.9.0 lack it
RECORD = MINIO_RECORD
DISK_BLOCK_BYTES = 4096


class Inventory(NamedTuple):
    """The state of a volume."""

    files: str  # see files_digest
    contents: dict[str, str]  # a digest for each bucket, for USERS and for PERMISSIONS
    needed_bytes: int  # an estimate of the disk space for a copy


def read_record(directory: Path) -> Inventory | None:
    """Return what was imported into a directory, or None if its record is missing or damaged."""
    try:
        return Inventory(**json.loads((directory / RECORD).read_bytes()))
    except FileNotFoundError, TypeError, ValueError:
        return None


def write_record(directory: Path, inventory: Inventory) -> None:
    """Replace a directory's record in one step, and flush it."""
    zs3.replace_text(str(directory / RECORD), json.dumps(inventory._asdict()), zs3.sync, None)


def digest_of(items: Iterable[object]) -> str:
    """Return a digest that does not depend on the order of the items."""
    return hex(sum(int(fingerprint(item), 16) for item in items))


def files_digest(volume: Volume) -> str:
    """Return a digest of the names, sizes and dates of MinIO's files, without reading them."""

    def states(directory: str) -> Iterator[object]:
        for parent, _, names in zs3.walk_tree(f"{volume.drives[0]}/{directory}"):
            yield parent
            for name in names:
                status = os.lstat(f"{parent}/{name}")
                yield parent, name, status.st_size, status.st_mtime_ns

    own = [f"{system}/{name}" for system in SYSTEMS for name in ("buckets", IAM)]
    return digest_of(state for name in (*volume.buckets(), *own) for state in states(name))


def read_bucket(volume: Volume, bucket: str, unreadable: list[str]) -> tuple[str, int]:
    """Return a digest of a bucket's settings and versions, and the disk space that they need."""
    needed_bytes = 0

    def facts() -> Iterator[object]:
        nonlocal needed_bytes
        try:
            fields = volume.bucket_fields(bucket)
            yield [bytes(fields.get(name.lower()) or b"") for name in SETTINGS]
        except Exception:  # damaged metadata can cause any, and the import reports it
            yield "unreadable"
        for path in volume.objects(bucket):
            try:
                for stored, *_ in volume.versions(path):
                    size = stored.metadata.get("x-minio-internal-actual-size") or sum(stored.sizes)
                    needed_bytes += int(size) + DISK_BLOCK_BYTES
                    if reason := why_unreadable(stored):
                        unreadable.append(f"{path} ({reason})")
                    yield path, stored.id, stored.date, sorted(stored.metadata.items())
            except Exception:  # as above
                unreadable.append(f"{path} (its metadata is unusable)")
                yield path

    return digest_of(facts()), needed_bytes


def permission_files(accounts: Accounts) -> Iterator[object]:
    """Yield the content of the files about accounts, except for temporary credentials."""
    for path in accounts.paths:
        if not path.startswith(("format.json", "sts/", "policydb/sts-users/")):
            try:
                yield path, accounts.volume.read(f"{IAM}/{path}")
            except NotCopied, OSError:  # the import reports it
                yield path


def take_inventory(volume: Volume, unreadable: list[str]) -> Inventory:
    """Read a volume's metadata, and list the objects that cannot be copied. Raises OSError."""
    files = files_digest(volume)
    accounts = Accounts(volume)
    contents = {
        USERS: digest_of(accounts.access_keys()),
        PERMISSIONS: digest_of(permission_files(accounts)),
    }
    needed_bytes = 0
    for bucket in volume.buckets():
        if is_known(volume, bucket) or any(volume.objects(bucket)):
            contents[bucket], size = read_bucket(volume, bucket, unreadable)
            if not zs3.is_bucket_name(bucket) and any(volume.objects(bucket)):
                unreadable.append(f"{bucket} (a bucket must have {zs3.BUCKET_RULE})")
            needed_bytes += size
    return Inventory(files, contents, needed_bytes)


def is_known(volume: Volume, bucket: str) -> bool:
    """Return whether MinIO has a record of a bucket. It has none of a directory from `mkdir`."""
    records = (f"{volume.drives[0]}/{name}/buckets/{bucket}/.metadata.bin" for name in SYSTEMS)
    return any(map(os.path.exists, records))


def changed_names(volume: Volume, before: Inventory, now: Inventory) -> list[str]:
    """Return the buckets that MinIO has changed, and USERS or PERMISSIONS for accounts."""

    def is_freed(name: str) -> bool:  # by the operator: MinIO would have deleted its record too
        return name not in now.contents and is_known(volume, name)

    return [
        name
        for name in sorted(before.contents.keys() | now.contents.keys())
        if before.contents.get(name) != now.contents.get(name) and not is_freed(name)
    ]
