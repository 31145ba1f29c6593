"""Keep the content that `zs3 restore`, `zs3 verify --repair` and the mirror replace.

It goes to DATA/.replaced/TIME/BUCKET/KEY, and zs3 never deletes it."""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import secrets
import shutil
import time
from collections.abc import Iterable

import zs3

NAME_ERRORS = (errno.EEXIST, errno.ENOTDIR, errno.EISDIR, errno.ENAMETOOLONG, errno.EINVAL)


class ReplacedFiles:
    """One directory in .replaced. It is created with its first file. Methods raise OSError."""

    def __init__(self, root: str) -> None:
        self.directory = f"{root}/.replaced/{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}"

    def keep_file(self, path: str, bucket: str, key: str) -> str:
        """Give a file that is about to be replaced a second name, and return that name."""
        kept = self._reserve(bucket, key)
        with contextlib.suppress(OSError):  # another disk, or a disk without hard links
            link = f"{os.path.dirname(kept)}/.{secrets.token_hex(8)}"
            os.link(os.path.realpath(path), link)
            os.replace(link, kept)
            return self._flush(kept)
        try:
            shutil.copy2(path, kept)
        except BaseException:
            zs3.discard(kept)
            raise
        return self._flush(kept)

    def keep_content(self, blocks: Iterable[bytes], bucket: str, key: str) -> str:
        """Write some content to a new file, and return its name."""
        kept = self._reserve(bucket, key)
        try:
            with open(kept, "wb") as file:
                file.writelines(blocks)
        except BaseException:
            zs3.discard(kept)
            raise
        return self._flush(kept)

    def _reserve(self, bucket: str, key: str) -> str:
        """Create an empty file that is named after a key, or after its hash if that fails."""
        is_plain = zs3.is_path(key) and not any(part in key for part in ("..", "\\", ":"))
        digest = zs3.sha256_hex(key.encode())[:16]
        numbered = (f"{digest}-{number}" for number in itertools.count(1))
        names = itertools.chain([key] if is_plain else [], numbered)
        os.makedirs(f"{self.directory}/{bucket}", exist_ok=True)
        while True:
            name = next(names)
            path = f"{self.directory}/{bucket}/{name}"
            try:
                os.makedirs(os.path.dirname(path), exist_ok=True)
                os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
                return path
            except OSError as error:
                if error.errno not in (NAME_ERRORS if name == key else [errno.EEXIST]):
                    raise

    def _flush(self, path: str) -> str:
        zs3.sync(path, os.path.dirname(path))
        return path
