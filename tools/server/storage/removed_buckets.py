"""Keeps an earlier bucket's configuration from publishing or deleting a new directory's files.

A bucket's directory and its directory in .meta get the same stamp, an extended attribute. When
zs3 finds that the stamped directory is gone, it only creates the file .meta/BUCKET/gone, because
the owner may be about to restore the directory. Once the name is used again:

  CreateBucket                   the hidden state is set aside in .removed
  a directory with the stamp     it keeps the hidden state
  another directory              it keeps the hidden state too, but public ACLs, Allow statements
                                 and expiration are held back for as long as `gone` exists

Holding back changes nothing on disk. `gone` has a line "@STAMP NAME" for each setting that a
client has set again since. With `gone`, the stamp in .meta gets the prefix NOTED, so that the
owner can delete that file.

If the stamped directory returns after CreateBucket, and its state has protections, that state moves
back. The directory may have got the new bucket's files too, so the same settings are held back: a
second prefix NOTED keeps the stamps from matching.

A directory that zs3 may not write cannot store a stamp. Its stamp is "META=DIRECTORY", the inodes
of both directories. If the first differs, the data directory was copied, and the stamp is void.
"""

import contextlib
import itertools
import json
import re
import secrets
import shlex
import shutil
import struct
import weakref
from collections.abc import Iterator, Sequence

from zs3 import (
    BUCKET_AREAS,
    LOG,
    NOTED,
    REMOVED,
    XATTR,
    BucketInfo,
    BucketUnavailable,
    Files,
    S3Error,
    attribute_names,
    copy_flushed,
    fcntl,
    forget_buckets,
    has_own_files,
    is_bucket_name,
    is_unreadable,
    json_text,
    make_flushed,
    open,
    os,
    protections,
    read_settings,
    read_stamp,
    returned_state,
    save,
    sorted_names,
    sync,
    sync_attribute,
    warn_once,
    with_change,
)

from ..documents import as_list
from .bucket_disks import disk_identity

FS_IOC_GETVERSION = 0x80007601 | struct.calcsize("l") << 16  # returns an inode's generation


def _harmless_part(name: str, text: str) -> str:
    """Return a bucket setting without anything that could publish or delete files."""
    if name == "policy":
        # A policy that cannot be read denies everything already.
        with contextlib.suppress(ValueError, LookupError, TypeError):
            policy = json.loads(text)
            statements = as_list(policy["Statement"])
            denials = [each for each in statements if each["Effect"] != "Allow"]
            if denials != statements:
                return json_text(policy | {"Statement": denials}) if denials else ""
    is_public_acl = name == "x-amz-acl" and text.startswith("public")
    expires = name == "lifecycle" and "Expiration>" in text
    return "" if is_public_acl or expires else text


def _write_stamp(directory: str, bucket: str, stamp: bytes, flags: int = 0) -> None:
    """Give a directory a stamp. Raises OSError."""
    os.setxattr(directory, f"{XATTR}.{bucket}", stamp, flags)
    sync_attribute(directory, f"{XATTR}.{bucket}")


def _inode_of(directory: str) -> bytes:
    """Return a directory's inode number and generation, or b"" if its disk has no lasting ones."""
    with contextlib.suppress(AttributeError, OSError), contextlib.ExitStack() as stack:  # no ioctl
        stack.callback(os.close, file := os.open(directory, os.O_RDONLY))
        generation = fcntl.ioctl(file, FS_IOC_GETVERSION, bytes(8))
        # The roots of all ext4 or XFS disks have the same number, and the generation 0.
        detail = generation.hex() if any(generation) else disk_identity(directory)
        return f"{os.fstat(file).st_ino}.{detail}".encode()
    return b""


class BucketStamps:
    """Notices when another program removes, replaces or renames a bucket's directory."""

    def __init__(self, files: Files) -> None:
        self._files = weakref.proxy(files)
        self.directory = files.directory

    def gone_path(self, bucket: str) -> str:
        """Return the path of the file that says that a bucket's directory was removed."""
        return f"{self.directory(bucket, '.meta')}/gone"

    def _stamps(self, bucket: str) -> tuple[bytes, bytes]:
        """Return the stamps of a bucket's directory and of its hidden state."""
        return self._compared(bucket, read_stamp(self.directory(bucket, ".meta"), bucket))

    def _compared(self, bucket: str, wanted: bytes) -> tuple[bytes, bytes]:
        """Return the stamp of a bucket's directory, and `wanted` unless that is void."""
        if b"=" in wanted:
            prefix = _inode_of(self.directory(bucket, ".meta")) + b"="
            if wanted.removeprefix(NOTED).startswith(prefix):
                return prefix + _inode_of(self.directory(bucket)), wanted
            wanted = b""
        return read_stamp(self.directory(bucket), bucket), wanted

    def _ensure_stamp(self, bucket: str) -> bytes:
        """Return the stamp of a bucket's directory, which gets one if it can, or b""."""
        directory = self.directory(bucket)
        with contextlib.suppress(AttributeError, OSError):  # of two workers, the first stamp counts
            _write_stamp(directory, bucket, secrets.token_hex(8).encode(), os.XATTR_CREATE)
        if stamp := read_stamp(directory, bucket):
            return stamp
        inodes = [_inode_of(self.directory(bucket, ".meta")), _inode_of(directory)]
        return b"=".join(inodes) if all(inodes) else b""

    def _has_stamp(self, bucket: str) -> bool:
        """Return whether a bucket's hidden state is known to belong to its directory."""
        own, wanted = self._stamps(bucket)
        return bool(own) and own == wanted.removeprefix(NOTED)

    def _is_replaced(self, bucket: str) -> bool:
        """Return whether the stamped directory has gone, and the owner has not confirmed that."""
        own, wanted = self._stamps(bucket)
        if wanted in (b"", own) or wanted.startswith(NOTED) or not self._is_present(bucket):
            return os.path.exists(self.gone_path(bucket))
        if not self._files.read_only:
            with contextlib.suppress(OSError):  # the disk is read-only or full
                self._note_gone(bucket)
        return True

    def _is_present(self, bucket: str) -> bool:
        """Return whether a bucket has a readable directory, and not only an empty mount point."""
        with contextlib.suppress(OSError, S3Error):  # the status report names the cause
            self._files.bucket_status(bucket)
            return not is_unreadable(self.directory(bucket))
        return False

    def _note_gone(self, bucket: str) -> None:
        """Create or empty the file `gone`. Raises OSError."""
        save(self.gone_path(bucket), "", sync)
        if wanted := self._stamps(bucket)[1].removeprefix(NOTED):
            _write_stamp(self.directory(bucket, ".meta"), bucket, NOTED + wanted)
        forget_buckets()
        LOG.warning("the directory of the bucket %s has been removed or renamed", bucket)

    def stamp(self, bucket: str) -> None:
        """Mark a bucket's directory as the owner of the bucket's hidden state."""
        own, wanted = self._stamps(bucket)
        is_final = own and own == wanted and b"=" not in own  # only an attribute shows a rename
        if is_final or self._is_replaced(bucket) or not self._has_state(bucket):
            return
        if wanted and not self._is_present(bucket):
            return
        with contextlib.suppress(AttributeError, OSError):  # a disk cannot store the stamp
            make_flushed(self.directory(bucket, ".meta"), sync)
            if (stamp := self._ensure_stamp(bucket)) != wanted:
                _write_stamp(self.directory(bucket, ".meta"), bucket, stamp)

    def _check_renamed(self, bucket: str) -> None:
        """Raise BucketUnavailable if the directory has Object Lock under another name."""
        directory = self.directory(bucket)
        for attribute in attribute_names(directory):
            old = attribute.removeprefix(f"{XATTR}.")
            if old not in (attribute, bucket) and self._has_left_lock(directory, old):
                problem = f"The bucket {bucket} has the directory of a bucket with Object Lock"
                advice = (
                    f"{problem}, so its requests get 503. Name that directory {old} again. To"
                    ' rename a bucket with its locks, see "Remove, rename or restore a bucket" in'
                    " docs/guides/data-directory.md. To give up the locks, run `setfattr -x"
                    f" {attribute} {shlex.quote(directory)}`."
                )
                raise BucketUnavailable(bucket, f"{problem}.", advice)

    def _has_left_lock(self, directory: str, old: str) -> bool:
        """Return whether a directory is, and is not a copy of, the locked bucket `old`."""
        if not is_bucket_name(old):
            return False
        stamp = read_stamp(directory, old)
        original = self.directory(old)
        if read_stamp(original, old) == stamp and not os.path.samefile(original, directory):
            return False
        removed = self.directory(old, REMOVED)
        states = [f"{removed}/{name}.meta/{old}" for name in sorted_names(removed)]
        return any(
            read_stamp(state, old).lstrip(NOTED) == stamp
            and "object-lock" in read_settings(f"{state}/created")
            for state in (self.directory(old, ".meta"), *states)
        )

    def take_back(self, bucket: str) -> None:
        """Give a directory that has returned its earlier state. Raises BucketUnavailable."""
        files = self._files
        if not (found := returned_state(files, bucket)):
            return
        state, earlier = found
        remedy = f"start a server that may write {files.root}"
        # Not the lock "bucket", which the caller may hold.
        with contextlib.suppress(OSError), files.lock("returned"):  # the disk is read-only or full
            if returned_state(files, bucket) != found:  # another worker was faster
                return
            areas = [area for area in BUCKET_AREAS if os.path.isdir(f"{state}/{area}/{bucket}")]
            places = [self.directory(bucket, area) for area in areas]
            if taken := [path for path in places if has_own_files(path) or is_unreadable(path)]:
                remedy = f"move {' and '.join(taken)} out of the data directory"
            elif not files.read_only:
                self._move_back(bucket, state, areas)
                return
        if not earlier.items() <= protections(read_settings(files.settings_path(bucket))).items():
            problem = f"The bucket {bucket} has the directory of an earlier bucket with protections"
            advice = (
                f"{problem}, so its requests get 503. To return to the earlier configuration and"
                f" versions, {remedy}. To give them up, move {state} out of the data directory."
            )
            raise BucketUnavailable(bucket, f"{problem}.", advice)

    def _move_back(self, bucket: str, state: str, areas: Sequence[str]) -> None:
        """Undo Directories.set_aside. .meta goes last, so that this resumes after a crash."""
        meta = f"{state}/.meta/{bucket}"
        save(f"{meta}/gone", "", sync)
        _write_stamp(meta, bucket, 2 * NOTED + read_stamp(meta, bucket).lstrip(NOTED))
        for area in areas:
            target = self.directory(bucket, area)
            if os.path.isdir(target):
                shutil.rmtree(target)
            make_flushed(os.path.dirname(target), sync)
            shutil.move(f"{state}/{area}/{bucket}", target, copy_flushed)
            sync(os.path.dirname(target), f"{state}/{area}")
        forget_buckets()
        LOG.warning("the directory of the bucket %s is back, and so is its hidden state", bucket)
        with contextlib.suppress(OSError):  # it has other files, or the state of other buckets
            self._files.remove_empty(state)
            os.rmdir(os.path.dirname(state))

    def _has_state(self, bucket: str) -> bool:
        return any(os.path.isdir(self.directory(bucket, area)) for area in BUCKET_AREAS)

    def note_if_gone(self, bucket: str) -> None:
        """Create or empty the file `gone` if a bucket has hidden state, but no directory."""
        if self._files.read_only or not is_bucket_name(bucket):
            return
        with contextlib.suppress(OSError):  # the removal has not been noted yet
            if os.path.getsize(self.gone_path(bucket)) == 0:
                return
        if not any(has_own_files(self.directory(bucket, area)) for area in BUCKET_AREAS):
            return
        # The disk is read-only or full. The next listing tries again.
        with contextlib.suppress(OSError), self._files.lock("bucket"):
            if self._has_state(bucket) and not os.path.exists(self.directory(bucket)):
                self._note_gone(bucket)

    def held_back(self, bucket: str) -> set[str]:
        """Return the names of the settings that do not fully apply. Raises BucketUnavailable."""
        if not self._is_replaced(bucket) or self._has_stamp(bucket):
            return set()
        settings = read_settings(self._files.settings_path(bucket))
        risky = {name for name, text in settings.items() if _harmless_part(name, text) != text}
        return risky.difference(self._renewed(bucket))

    def _renewed(self, bucket: str) -> Iterator[str]:
        """Yield the settings that clients have set again for the bucket's current directory."""
        # If the file cannot be read, everything stays held back.
        with contextlib.suppress(OSError), open(self.gone_path(bucket), "rb") as file:
            for stamp, name in re.findall(rb"(?:@(\S*) )?(\S+)", file.read()):
                own, wanted = self._compared(bucket, stamp)
                if wanted in (b"", own):
                    yield name.decode("latin-1")

    def advice(self, bucket: str) -> str:
        """Tell the operator what to do about settings that are held back."""
        return (
            f"The directory of the bucket {bucket} was replaced, so any public ACL, Allow"
            " statements and expiration rules are turned off. If they are meant for the new files,"
            f" run `rm {shlex.quote(self.gone_path(bucket))}`. Otherwise, set or delete them with"
            " your S3 client."
        )

    def note_change(self, bucket: str, name: str) -> None:
        """Note that a client has just set this part of a bucket's configuration."""
        if name in self.held_back(bucket):
            with open(self.gone_path(bucket), "a", encoding="ascii") as file:
                file.write(f"\n@{self._ensure_stamp(bucket).decode()} {name}")
            sync(self.gone_path(bucket))
        self.stamp(bucket)

    def note_missing(self, names: Sequence[str]) -> None:
        """Notice which buckets are gone, given the names of those that exist."""
        areas = (sorted_names(f"{self._files.root}/{area}") for area in BUCKET_AREAS)
        for bucket in {name[:-1] for name in itertools.chain(*areas) if name[-1] == "/"} - {*names}:
            self.note_if_gone(bucket)

    def in_force(self, info: BucketInfo) -> BucketInfo:
        """Return a bucket without the settings that are held back. Raises BucketUnavailable."""
        bucket = info.name
        if "object-lock" not in info.settings:
            self._check_renamed(bucket)
        own, wanted = self._stamps(bucket)
        if wanted in (b"", own) and not os.access(self.gone_path(bucket), os.F_OK):
            return info
        held = self.held_back(bucket)
        if held:
            warn_once("%s", self.advice(bucket))
        elif not self._files.read_only and os.path.isdir(self.directory(bucket)):
            with contextlib.suppress(OSError):  # the disk is read-only
                os.unlink(self.gone_path(bucket))
            self.stamp(bucket)
        for name in held:
            harmless = _harmless_part(name, info.settings.get(name, ""))
            info = info._replace(settings=with_change(info.settings, name, harmless))
        return info
