"""A faster digest for long bodies: MD5 in a second thread."""

import hashlib
import os
import weakref
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from zs3 import BLOCK_BYTES

MD5_BLOCKS = 3  # blocks of one body that may be waiting to be hashed
MD5_THREADS = (os.cpu_count() or 1) // 2  # any more large uploads keep all cores busy anyway


class BackgroundMd5:
    """An MD5 that hashes a large body in a second thread, while more is received and written.

    MD5 is the slowest digest, and hashlib releases the GIL.
    """

    digest_size = 16
    large = weakref.WeakSet["BackgroundMd5"]()  # the instances that are hashing large bodies

    def __init__(self) -> None:
        self._md5 = hashlib.md5(usedforsecurity=False)
        self._thread: ThreadPoolExecutor | None = None
        self._pending: list[Any] = []  # futures

    def update(self, data: bytes | memoryview) -> None:
        if self._thread is None and len(data) < BLOCK_BYTES:
            return self._md5.update(data)
        self.large.add(self)
        if self._thread is None and len(self.large) > MD5_THREADS:
            return self._md5.update(data)
        self._thread = self._thread or ThreadPoolExecutor(1)
        try:
            self._pending.append(self._thread.submit(self._md5.update, bytes(data)))
        except RuntimeError:  # no thread can be started, or Python is shutting down
            self._thread.shutdown()
            self._thread = None
            return self._md5.update(data)
        if len(self._pending) == MD5_BLOCKS:
            self._pending.pop(0).result()

    def digest(self) -> bytes:
        if self._thread is not None:
            self._thread.shutdown()
        return self._md5.digest()
