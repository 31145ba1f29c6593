"""Import MinIO's volume into a directory on that volume, at the server's first start.

    .zs3-import/         the data directory while the import is unfinished; it is never served
    .zs3/                the same directory, renamed once all of it is on the disk
    .zs3/.minio.json     the Inventory of MinIO's files that was imported
    .zs3.lock            keeps a second server waiting during the import

MinIO ignores these names, and none of its files changes."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import sys
from pathlib import Path

import zs3

from ...extensions._events.rules import check_configuration
from .._import_minio.errors import Loss, NotCopied
from .._import_minio.transfer import Transfer
from .._import_minio.users import Accounts, suggest_acl
from .._import_minio.volume import IMPORTED, Volume, systems_in
from .._shared.formatting import format_bytes, printable
from .inventory import DISK_BLOCK_BYTES, Inventory, changed_names, files_digest, take_inventory
from .slashes import drop_leading_slashes
from .variables import take_variable, warn

UNFINISHED = ".zs3-import"
RECORD = ".minio.json"
ACCEPT = "ZS3_IMPORT_WITHOUT"
# The losses that stop the server unless ACCEPT names them -> their description.
SERIOUS = {
    Loss.OBJECTS: "objects that cannot be read",
    Loss.USERS: "access keys that are not in ZS3_ACL",
    Loss.LOCKS: "Object Lock, so locked versions could be deleted",
    Loss.DENY: "bucket policies with a Deny",
}
CHANGES = "changes"  # in ACCEPT: what MinIO has written since the import
MAX_SHOWN_NAMES = 10


class TakeoverError(Exception):
    """The reason why the server must not start on a volume, and what to do about it."""


class ServerTransfer(Transfer):
    """Also copies each bucket's event rules, since `zs3 server` knows MinIO's webhooks."""

    def copy_setting(self, bucket: str, subresource: str, setting: str, original: bytes) -> None:
        if subresource == "object-lock" and original:  # the usual message asks for the extension
            raise NotCopied("set its configuration, retention periods and legal holds again")
        if subresource == "policy" and b"aws:sourceip" in original.lower():
            check_proxy(bucket)
        if subresource != "notification" or not original:
            super().copy_setting(bucket, subresource, setting, original)
            return
        tree = zs3.parse_xml(original, "NotificationConfiguration")
        for rule in check_configuration(tree, emulates_cloud=False):
            name = ":".join(rule.arn.split(":")[4:])
            if f":{name}=" not in os.environ.get("ZS3_EVENTS", ""):
                raise NotCopied(f"no MINIO_NOTIFY_WEBHOOK variable defines {rule.arn}")
        self.store.change(bucket, "", subresource, "".join(map(zs3.render_element, tree)))


def check_proxy(bucket: str) -> None:
    """Raise TakeoverError unless the operator has said where a client's address comes from."""
    if not zs3.read_option("trusted-proxy"):
        raise TakeoverError(
            f"the policy of {bucket} tests aws:SourceIp, which MinIO took from X-Forwarded-For."
            " Set ZS3_TRUSTED_PROXY to your reverse proxy's address, or to 127.0.0.1 if you have"
            " no proxy."
        )


def say(text: str) -> None:
    """Print a line of the server's log."""
    print(f"zs3: {printable(text)}", file=sys.stderr, flush=True)


def shown(names: list[str]) -> str:
    """Return the first names of a list, for a message."""
    more = len(names) - MAX_SHOWN_NAMES
    return printable(", ".join(names[:MAX_SHOWN_NAMES])) + (f" and {more} more" if more > 0 else "")


def accepted_losses() -> set[str]:
    """Return the words in the variable ACCEPT. Raises ValueError."""
    known = [*(loss.value for loss in SERIOUS), CHANGES]
    words = set(zs3.parse_words(zs3.clean_text(take_variable(ACCEPT))))
    if not words.issubset(known):
        raise ValueError(f"{ACCEPT} must be a list of these words: {','.join(known)}")
    return words


def read_record(directory: Path) -> Inventory | None:
    """Return what was imported into a directory, or None if its record is missing or damaged."""
    try:
        return Inventory(**json.loads((directory / RECORD).read_bytes()))
    except (FileNotFoundError, TypeError, ValueError):
        return None


def write_record(directory: Path, inventory: Inventory) -> None:
    """Replace a directory's record in one step, and flush it."""
    new = directory / f"{RECORD}.new"
    new.write_text(json.dumps(inventory._asdict()))
    zs3.sync(new)
    new.replace(directory / RECORD)
    zs3.sync(directory)


def check_space(root: Path, needed_bytes: int) -> None:
    """Raise TakeoverError unless the rest of the import fits on the volume."""
    for parent, _, names in os.walk(root / UNFINISHED):
        sizes = (os.lstat(f"{parent}/{name}").st_size for name in names)
        needed_bytes -= sum(size + DISK_BLOCK_BYTES for size in sizes if size)
    free_bytes = shutil.disk_usage(root).free
    if needed_bytes > free_bytes:
        raise TakeoverError(
            f"the import needs {format_bytes(needed_bytes)} of free space in {root}, which has"
            f" {format_bytes(free_bytes)}. Enlarge the volume, or copy it to another one with"
            f" `zs3 import-minio {root} NEW-DIRECTORY`."
        )


def check_losses(losses: dict[Loss, list[str]], accepted: set[str]) -> None:
    """Raise TakeoverError for serious losses that the user has not accepted. Report the others."""
    found = [loss for loss in SERIOUS if losses.get(loss)]
    if any(loss.value not in accepted for loss in found):
        lines = "".join(f"  {SERIOUS[loss]}: {shown(losses[loss])}\n" for loss in found)
        words = ",".join(loss.value for loss in found)
        raise TakeoverError(
            f"the import cannot carry over the following; the details are above.\n{lines}"
            f"To start without them, set {ACCEPT}={words}. MinIO's files are unchanged."
        )
    for loss, names in losses.items():
        if names:
            warn(f"not imported ({loss.value}): {shown(names)}")


def copy_volume(
    volume: Volume, target: Path, credentials: zs3.Credentials
) -> dict[Loss, list[str]]:
    """Run the importer, and return the names of what it has left out."""
    # Each copy is flushed, because a run after a power failure trusts the copies that it finds.
    transfer = ServerTransfer(volume, str(target), deletes=False, fsync=True)
    try:
        transfer.copy()
    finally:
        transfer.store.close()
    say(f"in this run: {transfer.describe_progress(0)}")
    users = [name for name in Accounts(volume).access_keys() if name not in credentials]
    for line in suggest_acl(volume, "ZS3_ACL") if users else ():
        say(line)
    return transfer.losses | {Loss.USERS: users}


def import_volume(root: Path, credentials: zs3.Credentials, accepted: set[str]) -> None:
    """Start or continue the import, and mark it as finished. Raises TakeoverError or OSError."""
    volume = Volume([str(root)])
    if volume.missing:
        raise TakeoverError(
            f"{root} is one of several drives. Name them all to `zs3 import-minio`."
        )
    target = root / UNFINISHED
    say(f"importing MinIO's data in {root}; the server starts when the import has finished")
    inventory = take_inventory(volume)
    begun = read_record(target)
    if begun and begun.contents == inventory.contents:
        say("continuing an earlier import")
        for partial in target.glob(".tmp/temp-*"):
            partial.unlink()
    elif target.exists():
        say("starting again, because the earlier import does not match the volume")
        (target / RECORD).unlink(missing_ok=True)
        shutil.rmtree(target)
    check_space(root, inventory.needed_bytes)
    say(f"the whole copy takes about {format_bytes(inventory.needed_bytes)}")
    target.mkdir(exist_ok=True)
    write_record(target, inventory)
    losses = copy_volume(Volume([str(root)]), target, credentials)
    if files_digest(volume) != inventory.files:
        raise TakeoverError(f"{root} changed during the import. Stop MinIO, and start zs3 again.")
    check_losses(losses, accepted)
    if sys.platform != "win32":
        os.sync()  # a killed run may not have flushed its last copy
    target.rename(root / IMPORTED)
    zs3.sync(root)
    say("the import has finished")


def check_unchanged(root: Path, accepted: set[str], read_only: bool) -> None:
    """Raise TakeoverError if MinIO has written to the volume since the import."""
    volume = Volume([str(root)])
    target = root / IMPORTED
    before = read_record(target)
    if before and before.files == files_digest(volume):
        return
    now = take_inventory(volume)
    names = changed_names(volume, before, now) if before else [f"unknown: {RECORD} is unreadable"]
    if names and CHANGES not in accepted:
        raise TakeoverError(
            f"MinIO has written to {root} since the import, and zs3 lacks these changes:"
            f" {shown(names)}. Choose one:\n"
            f"  Keep zs3's data: start once with {ACCEPT}={CHANGES}.\n"
            f"  Keep MinIO's data: rename {target} to .zs3-old, and zs3 imports it again.\n"
            f"  Keep both: run `zs3 import-minio {root} {target}`, which also brings back deleted"
            f" objects, and then start once with {ACCEPT}={CHANGES}."
        )
    if names:
        warn(f"ignoring MinIO's changes: {shown(names)}. Now remove {CHANGES} from {ACCEPT}.")
    try:
        if not read_only:
            write_record(target, now)
    except OSError as error:  # a full or read-only disk must not keep the server from starting
        warn(f"cannot update {target / RECORD}: {error.strerror}")


def adopt_directories(root: Path) -> None:
    """Make a bucket of each new empty directory, for setups that create buckets with `mkdir`."""
    record = read_record(root / IMPORTED)
    imported = record.contents if record and systems_in(str(root)) else {}
    for path in root.iterdir():
        if zs3.is_bucket_name(path.name) and path.name not in imported and path.is_dir():
            try:
                if not any(path.iterdir()):
                    (root / IMPORTED / path.name).mkdir(exist_ok=True)
            except OSError as error:
                warn(f"cannot create the bucket {path.name}: {error.strerror}")


def keep_imported_access(root: Path) -> None:
    """Keep MINIO_DEFAULT_BUCKETS from publishing the buckets that MinIO had."""
    record = read_record(root / IMPORTED)
    entries = []
    for entry in re.split(r"[,;\s]+", zs3.clean_text(take_variable("MINIO_DEFAULT_BUCKETS"))):
        bucket, _, access = entry.partition(":")
        is_imported = record is None or bucket in record.contents
        if is_imported and access in ("download", "public"):
            warn(f"MINIO_DEFAULT_BUCKETS does not make the imported bucket {bucket} public")
        entries.append(bucket if is_imported else entry)
    os.environ["MINIO_DEFAULT_BUCKETS"] = ",".join(entries)


def explain_cleanup(root: Path) -> None:
    """Say how to delete MinIO's files. Its own directory goes first, which ends the comparison."""
    record = read_record(root / IMPORTED)
    buckets = filter(zs3.is_bucket_name, record.contents if record else ())
    paths = [str(root / name) for name in (*systems_in(str(root)), *buckets)]
    say(
        "MinIO's files are unchanged, so you can go back to it. To free their space, including"
        f" anything that was not imported, run: rm -r {shlex.join(paths)}"
    )


def has_own_data(root: Path) -> bool:
    """Return whether zs3 has served the directory itself. A restored backup has no .tmp."""
    is_gluster = os.path.exists(root / ".meta/graphs/active")  # which has its own .meta
    return os.path.exists(root / ".tmp") or (os.path.exists(root / ".meta") and not is_gluster)


def take_over(directory: str, credentials: zs3.Credentials, read_only: bool) -> str:
    """Return the data directory to serve for a volume, after importing it if that is due.

    Raises TakeoverError, or ValueError for an invalid variable."""
    accepted = accepted_losses()
    root = Path(zs3.parse_path(directory))
    target = root / IMPORTED
    has_minio = bool(systems_in(str(root)))
    is_served_in_place = read_only or has_own_data(root)
    if not os.path.lexists(target) and (is_served_in_place or not has_minio):
        if os.path.exists(root / UNFINISHED) and not is_served_in_place:
            raise TakeoverError(
                f"MinIO's files were removed before their import had finished. Put them back, or"
                f" rename {root / UNFINISHED} to {IMPORTED} to serve what was copied."
            )
        return directory
    try:
        if not os.path.lexists(target):
            with zs3.flocked(f"{target}.lock"):
                if not target.exists():
                    import_volume(root, credentials, accepted)
        elif has_minio:
            check_unchanged(root, accepted, read_only)
        if has_minio:
            explain_cleanup(root)
        if not read_only:
            adopt_directories(root)
    except (OSError, ValueError) as error:
        raise TakeoverError(f"cannot use MinIO's volume {root}: {error}") from error
    drop_leading_slashes()
    keep_imported_access(root)
    return str(target)
