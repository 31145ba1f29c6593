"""Keep the content that `zs3 restore`, `zs3 verify --repair` and the mirror replace.

It goes to DATA/.replaced/TIME/BUCKET/KEY, and zs3 never deletes it. Only the copy of a file that
is edited again and again replaces its predecessor, in DATA/.replaced/edits."""

import errno
import itertools
import os
import secrets
import shutil
import time
from collections.abc import Iterable
from pathlib import Path

import zs3

NAME_ERRORS = (errno.EEXIST, errno.ENOTDIR, errno.EISDIR, errno.ENAMETOOLONG, errno.EINVAL)


def write_file(path: str, blocks: Iterable[bytes]) -> str:
    """Write and flush a whole file, or else remove it. Return its path."""
    try:
        with open(path, "wb") as file:
            file.writelines(blocks)
            file.flush()
            zs3.sync(file.fileno())
    except BaseException:
        zs3.discard(path)
        raise
    return path


class ReplacedFiles:
    """One directory in .replaced. It is created with its first file. Methods raise OSError."""

    def __init__(self, root: str) -> None:
        self._root = os.path.abspath(root)
        self.directory = f"{self._root}/.replaced/{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}"

    def keep_file(self, path: str, bucket: str, key: str) -> str:
        """Give a file that is about to be replaced a second name, and return that name."""
        kept = self._reserve(bucket, key)
        link = f"{os.path.dirname(kept)}/.{secrets.token_hex(8)}"
        try:
            try:
                os.link(os.path.realpath(path), link)
                os.replace(link, kept)
            except OSError:  # another disk, or a disk without hard links
                shutil.copy2(path, kept)
        except BaseException:
            zs3.discard(kept)
            raise
        return self._flush(kept)

    def keep_content(self, blocks: Iterable[bytes], bucket: str, key: str) -> str:
        """Write some content to a new file, and return its name."""
        return self._flush(write_file(self._reserve(bucket, key), blocks))

    def keep_edit(self, blocks: Iterable[bytes], bucket: str, key: str) -> str:
        """Like keep_content(), but replace what the last such call has kept for the key."""
        directory = zs3.bucket_directory(f"{self._root}/.replaced/edits", bucket)
        os.makedirs(directory, 0o700, exist_ok=True)
        kept = f"{directory}/{zs3.sha256_hex(key.encode())}"
        os.replace(write_file(f"{kept}.new", blocks), kept)
        return self._flush(kept)

    def _reserve(self, bucket: str, key: str) -> str:
        """Create an empty file that is named after a key, or after its hash if that fails."""
        directory = zs3.bucket_directory(self.directory, bucket)
        is_plain = zs3.is_path(key) and not any(char in key for char in "\\:")
        digest = zs3.sha256_hex(key.encode())[:16]
        numbered = (f"{digest}-{number}" for number in itertools.count(1))
        names = itertools.chain([key] if is_plain else [], numbered)
        os.makedirs(directory, exist_ok=True)
        while True:
            name = next(names)
            path = f"{directory}/{name}"
            try:
                os.makedirs(os.path.dirname(path), exist_ok=True)
                os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
                return path
            except OSError as error:
                if error.errno not in (NAME_ERRORS if name == key else [errno.EEXIST]):
                    raise

    def _flush(self, path: str) -> str:
        """Flush a file and the directories above it, any of which may be new."""
        parents = Path(path).relative_to(self._root).parents
        zs3.sync(path, *(f"{self._root}/{parent}" for parent in parents))
        return path
