"""Faster digests for long bodies: MD5 in a second thread, and CRCs that work on whole words."""

import functools
import hashlib
import os
import weakref
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from zs3 import BLOCK_BYTES, CRCS, Crc, KiB, crc_digest, crc_function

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


class _WordCrcDigest:
    """A hashlib-style CRC that shortens a long body for Crc, which spends its time on shifts.

    If the hops count whole words instead of bits, no shift is needed: a word is cleared by flipping
    its bits in later words. Crc then gets only the last few words, or all of a short body.
    """

    WORD_BYTES = 2 * KiB  # a power of two, because hops can only be doubled
    # Like the hops of Crc, but shorter, because as many words as the last hop stay in memory.
    HOPS = {
        "CRC32C": (18, 34, 50, 53, 101, 105, 122),
        "CRC64NVME": (15, 18, 45, 54, 58, 62, 63, 69, 75, 77, 81, 104, 110, 113, 116),
    }

    def __init__(self, algorithm: str) -> None:
        self._crc = CRCS[algorithm]
        self._hops = self.HOPS[algorithm]
        self.digest_size = self._crc.width // 8
        self._words: list[int] = []
        self._rest = bytearray()  # the bytes that follow the words

    def update(self, data: bytes | memoryview) -> None:
        self._rest += data
        if len(self._rest) < BLOCK_BYTES:
            return
        size = self.WORD_BYTES
        end = len(self._rest) // size * size
        words = self._words
        for at in range(0, end, size):
            word = int.from_bytes(self._rest[at : at + size], "little")
            words.append(word if words else word ^ self._crc.ones)  # the initial value
            if len(words) > self._hops[-1]:
                for hop in self._hops:
                    words[hop] ^= words[0]
                del words[0]
        del self._rest[:end]

    def digest(self) -> bytes:
        """Return the CRC of all bytes so far, big-endian."""
        data = b"".join(word.to_bytes(self.WORD_BYTES, "little") for word in self._words)
        earlier = self._crc.ones if self._words else 0  # cancels a second initial value
        return self._crc(self._rest, self._crc(data, earlier)).to_bytes(self.digest_size, "big")


def _fastest_digest(algorithm: str) -> Any:
    """Return a hashlib-style object for CRC32C or CRC64NVME. awscrt's CRC needs no help."""
    has_awscrt = not isinstance(crc_function(algorithm), Crc)
    return crc_digest(algorithm) if has_awscrt else _WordCrcDigest(algorithm)


LONG_CHECKSUMS = {name: functools.partial(_fastest_digest, name) for name in _WordCrcDigest.HOPS}
