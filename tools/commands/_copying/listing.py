"""List a data directory once, and name what the listing has to leave out."""

import contextlib
import errno
import itertools
import logging
import os
from collections.abc import Callable, Iterator

import zs3

from ...server.storage.listing_caches import DirectoryCache
from .disks import is_mount_point

CACHED_DIRECTORIES = 64  # a new cache has to examine the disk again


class SinglePass(DirectoryCache):
    """Remembers only the last few directories, and reports those that it may not read."""

    def __init__(self, on_denied: Callable[[str, str], None]) -> None:
        super().__init__()
        self._on_denied = on_denied
        self._cache = DirectoryCache()
        self._readings = itertools.count(1)

    def names(self, directory: str, may_watch: Callable[[], bool] = lambda: False) -> zs3.Names:
        path = os.path.normpath(zs3.file_name("", directory))
        if os.access(path, os.R_OK | os.X_OK) or not os.path.isdir(path):
            if next(self._readings) % CACHED_DIRECTORIES == 0:
                self._cache = DirectoryCache()
            return self._cache.names(directory)
        parent, name = os.path.split(path)
        if not (name == "lost+found" and is_mount_point(parent)):
            self._on_denied(path, os.strerror(errno.EACCES))
        return []


@contextlib.contextmanager
def naming_long_paths(omitted: list[str]) -> Iterator[None]:
    """Collect the paths that zs3's listings skip, with only a warning, as too long for a key."""

    def collect(record: logging.LogRecord) -> bool:
        if record.msg == zs3.TOO_LONG and isinstance(record.args, tuple):
            omitted.append(f"{record.args[0]}, because that path is too long")
        return True

    zs3.LOG.addFilter(collect)
    try:
        yield
    finally:
        zs3.LOG.removeFilter(collect)
