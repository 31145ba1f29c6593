"""Find the directories that a restore replaces, and say what has gone back in time."""

import contextlib
import os
import shlex
from collections.abc import Callable, Iterator, Mapping

import zs3

from ...server.features.public_access import BLOCK, POLICY, public_grants
from ...server.formatting import plural
from ...server.policy.parser import parse_bucket_policy
from ...server.serving.status_report import BACKUP_LOCK
from ...server.storage.mounts import follow_links, mount_table
from .._backup import records
from .._backup.catalog import INCLUDED, Manifest, list_backups
from .._backup.summaries import Summary
from .._command_line.data_directory import entries_of, server_locks
from .._copying import disks
from .._copying.layout import ACCOUNTS, MANIFEST
from .current_keys import Keys

# The settings that protect or expose objects, and their names for readers.
SETTINGS = {
    POLICY: "policy",
    zs3.ACL: "ACL",
    BLOCK: "Block Public Access",
    "lifecycle": "lifecycle rules",
    "object-lock": "Object Lock",
    zs3.VERSIONING: "versioning",
}
CHECK_KEYS = (
    "  Remove or rotate any that you have revoked since, and add newer keys again: see `zs3 users`."
)


def backups_since(backup: str, manifest: Manifest) -> dict[str, Manifest]:
    """Return the manifests of a backup and of all later backups by their paths, oldest first."""
    found = {backup: manifest}
    with contextlib.suppress(OSError):  # the backup has been copied elsewhere on its own
        later = (each for each in list_backups(os.path.dirname(backup)) if each.path > backup)
        for path, _, _, other in later:
            if other and other.lineage == manifest.lineage:
                found[path] = other
    return found


def old_directories(manifests: list[Manifest], root: str, say: Callable[[str], None]) -> list[str]:
    """Return what is left of the data directory that `root` replaces, the most recent first.

    That directory may have been renamed, or may itself have replaced the directory of the restored
    backup, whose manifest is the first.
    """
    manifest = manifests[0]
    recorded = {each.data_dir for each in manifests}
    # Giving up too early would bring back the backup's access keys, even if they were revoked.
    paths = {root, *(path for path in recorded if disks.responds(path, disks.WAKE_SECONDS))}
    for path in paths & {manifest.data_dir, manifests[-1].data_dir, root}:
        paths.update(siblings(path))
    for path in sorted(recorded - paths):
        say(
            f"{path} does not respond. To get its access keys once it responds, back up the new"
            f" directory, and restore that backup with --old-data-dir={shlex.quote(path)}"
        )
    found = []
    for path in sorted({*map(os.path.realpath, paths)} - {os.path.realpath(root)}):
        identity = records.read_identity(path)
        is_unfinished = os.path.exists(f"{path}/{zs3.UNFINISHED_RESTORE}")
        if identity and identity.lineage == manifest.lineage and not is_unfinished:
            found.append(path)
    return sorted(found, key=lambda path: -last_use(path))


def siblings(root: str) -> list[str]:
    """Return the paths to which a data directory, or its volume, may have been renamed.

    Other network mounts, and links into them, are left out, because an unrelated NAS may hang.
    """
    volume = root.removesuffix("/.zs3")
    parent = os.path.realpath(os.path.dirname(volume))
    remote = mount_table().unrelated(parent)
    paths = (follow_links(entry.path, remote) for entry in entries_of(parent))
    return [path + root.removeprefix(volume) for path in paths if not f"{path}/".startswith(remote)]


def last_use(root: str) -> float:
    """Return when a server last started or stopped in a directory, or 0 if none ever has."""
    with contextlib.suppress(OSError):
        if set(os.listdir(f"{root}/.locks")) - {"time", "disks", BACKUP_LOCK}:
            return float("inf") if server_locks(root) else os.stat(f"{root}/.locks").st_mtime
    return 0.0


def returning_keys(names: list[str]) -> Iterator[str]:
    """Name the access keys that a restore takes from the backup."""
    if names:
        yield f"Access keys that come back from the backup: {', '.join(names)}"
        yield CHECK_KEYS


def key_lines(backup: str, root: str, saved: Keys | None, current: Keys | None) -> Iterator[str]:
    """Say which access keys the restored directory has."""
    if current:
        names = ", ".join(current.names) or "none"
        yield f"Access keys, as they are now in {current.root}: {names}"
        if os.path.isfile(f"{current.root}/{MANIFEST}"):
            yield CHECK_KEYS
        if saved and (removed := sorted({*saved.names} - {*current.names})):
            files = shlex.join([f"{backup}/{ACCOUNTS}", f"{root}/{ACCOUNTS}"])
            yield f"  Not restored: {', '.join(removed)}. For the backup's keys, run `cp {files}`."
    elif saved:
        yield from returning_keys(saved.names)
    elif os.path.exists(f"{backup}/{ACCOUNTS}"):
        yield "Access keys: none, because the backup's file is corrupted. Create them again."


def allows_anyone(policy: str, bucket: str) -> bool:
    """Return whether a bucket policy grants something to anonymous clients."""
    with contextlib.suppress(zs3.S3Error):  # a malformed policy grants nothing
        statements = parse_bucket_policy(policy, bucket) if policy else []
        return any(each.effect == "Allow" and "*" in each.principals for each in statements)
    return False


def setting_lines(bucket: str, settings: Mapping[str, str], summary: Summary) -> Iterator[str]:
    """Say how a restored bucket exposes, expires, locks or announces its objects."""
    if public_grants(settings):
        yield "is public through its ACL"
    if allows_anyone(settings.get(POLICY, ""), bucket):
        yield "has a policy that allows anonymous access"
    if summary.public and public_grants(settings, {zs3.ACL: "public-read"}):
        yield f"has {plural(summary.public, 'object')} with a public ACL"
    if "Expiration>" in settings.get("lifecycle", ""):
        yield "has expiration rules, which delete whatever is due once the server starts"
    if "object-lock" in settings:
        yield "has Object Lock: retention and legal holds that were set after the backup are gone"
    if settings.get("notification"):
        yield "has notification rules, which send events to their targets once the server starts"


def bucket_lines(root: str, bucket: str, summary: Summary, old: str | None) -> Iterator[str]:
    """Describe a restored bucket's settings, and how they differ from the old directory's."""
    try:
        settings = zs3.read_settings(f"{root}/.meta/{bucket}/created")
    except zs3.BucketUnavailable as error:
        yield error.advice
        return
    yield from setting_lines(bucket, settings, summary)
    if not old:
        return
    if all(entry.name != bucket for entry in entries_of(old)):
        yield f"no longer exists in {old}"
    elif os.path.exists(path := f"{old}/.meta/{bucket}/created"):
        with contextlib.suppress(zs3.BucketUnavailable):  # the old configuration is damaged
            newer = zs3.read_settings(path)
            names = [
                text for name, text in SETTINGS.items() if newer.get(name) != settings.get(name)
            ]
            if names:
                yield f"differs from {old} in: {', '.join(names)}"


def outside_lines(backup: str, manifest: Manifest) -> Iterator[str]:
    """Say what a restored directory lacks, and where the files of --include are."""
    for name in manifest.omitted:
        yield f"Not in the backup: {name}"
    for path in manifest.included:
        yield f"Not restored: {path}. Its copy is {backup}/{INCLUDED}{path}."
    if manifest.included:
        yield "  If you copy credentials back, remove any that you have revoked since."
    else:
        yield "The backup has no credentials file or certificates, because it had no --include."
