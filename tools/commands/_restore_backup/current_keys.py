"""Choose the access keys for a restore.

They come from the directory where the newest backup was made, even if it has been renamed, or from
that backup if the directory is gone. If no server runs in that directory, and another copy has a
change that those keys lack, only the owner knows which is the real server. Don't add exceptions:
a rehearsal, a staging copy and a directory that has replaced the original all look alike.
"""

import contextlib
import os
import shlex
from typing import NamedTuple

from ...server.accounts import (
    Accounts,
    UnreadableAccounts,
    accounts_path,
    read_accounts,
    read_revisions,
)
from .._backup import records
from .._backup.catalog import Manifest
from .._command_line.data_directory import server_locks
from .._copying.layout import MANIFEST


class Keys(NamedTuple):
    """The stored access keys of a data directory or a backup."""

    root: str
    accounts: Accounts
    revisions: list[str]  # the current revision is the last
    changed: float  # the file's date

    @property
    def names(self) -> list[str]:
        return sorted(self.accounts.access_keys())

    def follows(self, other: Keys) -> bool:
        """Return whether only these keys have changed since they parted from the other keys."""
        if len(other.revisions) > 1 or other.revisions[0] in self.revisions:
            return other.revisions[-1] in self.revisions[:-1]
        # 1.14.0 and earlier recorded no revisions, so only the dates of their files can tell.
        return other.changed < min(self.changed, parting_date(self.root, other.root))


def parting_date(first: str, second: str) -> float:
    """Return when the younger of two directories was restored or copied. A backup has no date."""
    is_copy = records.read_identity(first) == records.read_identity(second)
    dates = [0.0]
    for root in first, second:
        with contextlib.suppress(OSError):
            status = records.identity_status(root)
            dates.append(status.st_ctime if is_copy else status.st_mtime)  # cp -a keeps the mtime
    return max(dates)


def read_keys(root: str) -> Keys | None:
    """Return a directory's access keys, or None if their file is missing or unusable."""
    try:
        changed = os.stat(accounts_path(root)).st_mtime
        return Keys(root, read_accounts(root), read_revisions(root), changed)
    except OSError, UnreadableAccounts:
        return None


def has_made(root: str, backup: str, manifest: Manifest) -> bool:
    """Return whether a directory has made a backup. `mv` keeps the evidence, unlike `cp -a`."""
    with contextlib.suppress(OSError, KeyError):  # it has no record of the backup
        if records.read_identity(root) != (manifest.lineage, manifest.instance):
            return False
        if manifest.inode:
            inode = records.identity_inode(root)
            return manifest.inode in (inode, inode.partition("-")[2])  # older manifests lack a part
        # 1.15.0 stored no inode. But an earlier copy has no record of the backup, and the files of
        # a later copy are younger than the backup. After chown -R, the original looks like a copy.
        status = records.identity_status(root)
        has_record = records.read_records(root)[manifest.destination].saved == manifest.started
        return has_record and status.st_ctime <= os.stat(f"{backup}/{MANIFEST}").st_mtime
    return False


def find_original(old: list[str], backup: str, manifest: Manifest) -> str:
    """Return the directory where a backup was made, or "" if it is gone."""
    makers = [root for root in old if has_made(root, backup, manifest)]
    # The path tells a directory from its snapshots, and survives a move to a new disk.
    if manifest.data_dir in (makers or old):
        return manifest.data_dir
    return makers[0] if makers else ""


def option_for(root: str) -> str:
    return f"--old-data-dir={shlex.quote(root)}"


def check_not_reverted(original: Keys, backed_up: Keys) -> None:
    """Raise ValueError if a directory lacks a change that its own backup has.

    The next backup ends this check, because that backup lacks the change too.
    """
    shared = {*original.revisions} & {*backed_up.revisions}  # none if 1.14.0 wrote it
    if shared and backed_up.revisions[-1] not in shared:
        raise ValueError(
            f"the access keys in {original.root} lack a change that the newest backup has. Nothing"
            f" was written. Add {option_for(original.root)} if you have undone that change, or"
            f" {option_for(backed_up.root)} if the directory is outdated. If your server has moved"
            " since, name its directory instead"
        )


def find_current_keys(
    old: list[str], backups: dict[str, Manifest]
) -> tuple[Keys | None, list[str]]:
    """Return the keys to restore, and the copies whose keys the owner might expect instead.

    `old` are the related directories, and the last of `backups` is the newest. Raises ValueError.
    """
    newest = [*backups][-1]
    original = find_original(old, newest, backups[newest])
    found = {keys.root: keys for keys in map(read_keys, old) if keys}
    backed_up = next(filter(None, map(read_keys, reversed(backups))), None)
    chosen = found.get(original, backed_up)
    if chosen and backed_up:
        check_not_reverted(chosen, backed_up)

    accounts = chosen.accounts if chosen else Accounts()
    different = [root for root in found if found[root].accounts != accounts]
    changed = [root for root in different if not (chosen and chosen.follows(found[root]))]
    if changed and not (original and server_locks(original)):
        own = chosen.root if chosen else newest
        raise ValueError(
            f"the access keys in {' and in '.join(changed)} have a change that {own} lacks. Nothing"
            " was written. To keep your real server's keys, add"
            f" {' or '.join(map(option_for, [own, *changed]))} to the command"
        )
    return chosen, [root for root in different if root in changed or server_locks(root)]
