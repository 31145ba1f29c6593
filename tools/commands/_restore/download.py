"""Download one object for `zs3 restore`, and check it against what the server says about it."""

import math
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import NamedTuple

import zs3

from ..._remote.remote_errors import RemoteError
from ..._remote.remote_responses import is_encrypted, is_gzip, version_query
from ..._remote.remote_server import RemoteServer
from ...server.storage.parts_in_place import EMPTY_MD5
from .._integrity.stored_files import checksum_of, matches_multipart_etag, part_md5s

MD5_ETAG = re.compile(r"[0-9a-f]{32}")
MULTIPART_ETAG = re.compile(r"[0-9a-f]{32}-([1-9]\d{0,4})")
CHECKSUM_ALGORITHMS = ("SHA256", "SHA1", "CRC32", "CRC32C", "CRC64NVME")
# For servers that don't reveal the sizes of parts: those that common clients use.
USUAL_PART_BYTES = tuple(size * 2**20 for size in (8, 5, 16, 64, 10, 15, 32, 50, 100, 128))
MAX_GUESSES = 4


class MismatchError(ValueError):
    """An object's content does not match its ETag, or these checksums."""

    def __init__(self, text: str, checksums: Mapping[str, str] = {}) -> None:
        super().__init__(text)
        self.checksums = checksums


class Download(NamedTuple):
    """What was learned from an object's content."""

    etag: str
    part_sizes: list[int]
    is_verified: bool  # otherwise, only its size could be checked
    checksums: Mapping[str, str] = {}  # so that `zs3 verify` can check it if the ETag won't do
    mismatch: str = ""  # what is wrong with content that is kept anyway


def written(
    blocks: Iterable[bytes], size: int, write: Callable[[memoryview], object]
) -> Iterator[bytes]:
    """Pass each block to write(), and yield it. Raises MismatchError if the size is wrong."""
    received = 0
    for block in blocks:
        received += len(block)
        if received > size:
            raise MismatchError("the server sent more bytes than the object has")
        write(memoryview(block))
        yield block
    if received != size:
        raise MismatchError(f"the server sent {received} of {size} bytes")


class Downloader:
    """Downloads and verifies one version of an object."""

    def __init__(
        self, client: RemoteServer, bucket: str, remote: zs3.ObjectInfo, version: str
    ) -> None:
        self.client = client
        self.bucket = bucket
        self.remote = remote  # the response to HeadObject
        self.version = version
        found = MULTIPART_ETAG.fullmatch(remote.etag)
        self.part_count = int(found[1]) if found else 0
        self._file: int | None = None  # has the content, once it has been downloaded

    def _download(self) -> Iterable[bytes]:
        remote = self.remote
        if remote.etag == EMPTY_MD5 and not remote.size:
            return []
        return self.client.download(
            self.bucket, remote.key, remote.etag, self.version, is_gzip(remote)
        )

    def _read_again(self) -> Iterable[bytes | memoryview]:
        if self._file is None:
            return self._download()
        return zs3.FileContent(self._file, os.fstat(self._file)).chunks(0, self.remote.size)

    def _head(self, query: dict[str, str], headers: dict[str, str]) -> dict[str, str]:
        """Send a HeadObject with optional features. Return {} if the server lacks them."""
        query = query | version_query(self.version)
        try:
            return self.client.request("HEAD", self.bucket, self.remote.key, query, headers).headers
        except RemoteError as error:
            if error.is_temporary or error.status == 404:
                raise
            return {}

    def _part_sizes(self) -> list[int]:
        """Return the sizes of a multipart object's parts, or [] if the server does not tell."""
        if self.part_count == 1:
            return [self.remote.size]
        sizes: list[int] = []
        for number in range(1, self.part_count + 1):
            headers = self._head({"partNumber": str(number)}, {})
            sizes.append(int(headers.get("content-length", 0)))
            if not headers or sum(sizes) > self.remote.size:  # the server ignores partNumber
                return []
        return sizes if sum(sizes) == self.remote.size else []

    def _guess_part_sizes(self) -> list[int]:
        """Return equal part sizes with which the content has the ETag, or [] if none is found."""
        size = self.remote.size
        smallest = math.ceil(size / self.part_count / 2**20) * 2**20
        candidates = [
            part
            for part in dict.fromkeys((*USUAL_PART_BYTES, smallest))
            if part and math.ceil(size / part) == self.part_count
        ]
        for part in candidates[:MAX_GUESSES]:
            sizes = [min(part, size - start) for start in range(0, size, part)]
            if matches_multipart_etag(part_md5s(self._read_again(), sizes), self.remote.etag):
                return sizes
        return []

    def _check_checksum(self) -> bool:
        """Compare the content with the object's checksum. Return False if there is none."""
        headers = self._head({}, {"x-amz-checksum-mode": "ENABLED"})
        if self.part_count and headers.get("x-amz-checksum-type") != "FULL_OBJECT":
            return False
        for algorithm in CHECKSUM_ALGORITHMS:
            if expected := headers.get(f"x-amz-checksum-{algorithm.lower()}"):
                if checksum_of(self._read_again(), algorithm) != expected:
                    text = f"its content does not match its {algorithm} checksum"
                    raise MismatchError(text, {algorithm: expected})
                return True
        return False

    def read(
        self, write: Callable[[memoryview], object], file: int | None, keeps_mismatch: bool
    ) -> Download:
        """Pass the content to write(), and verify it. Raises MismatchError or one of FAILURES.

        Some checks read the content again: from `file` if write() fills it, or from the server."""
        sizes = self._part_sizes()
        blocks = written(self._download(), self.remote.size, write)
        md5s = part_md5s(blocks, sizes or [self.remote.size])
        self._file = file
        try:
            return self._verify(sizes, md5s)
        except MismatchError as error:
            if not keeps_mismatch:
                advice = "--keep-mismatched restores it anyway, unless it replaces a local object"
                raise MismatchError(f"{error}; {advice}") from None
            # With the server's ETag, the copy stays recognizable as corrupted.
            return Download(self.remote.etag, sizes, False, error.checksums, str(error))

    def _verify(self, sizes: list[int], md5s: list[str]) -> Download:
        remote = self.remote
        etag = zs3.multipart_etag(md5s) if sizes else md5s[0]
        if etag == remote.etag or matches_multipart_etag(md5s, remote.etag):
            return Download(etag, sizes, is_verified=True)
        if is_encrypted(remote.headers):
            return Download(etag, sizes, self._check_checksum())
        if sizes or MD5_ETAG.fullmatch(remote.etag):
            raise MismatchError(f"its ETag is {remote.etag}, but its content has {etag}")
        if not self.part_count:  # the ETag is no digest
            return Download(etag, [], self._check_checksum())
        guessed = self._guess_part_sizes()
        is_verified = bool(guessed) or self._check_checksum()
        # A checksum of content that nothing has verified would vouch for it.
        is_stored = is_verified and self._file is not None
        checksums = {"CRC32": checksum_of(self._read_again(), "CRC32")} if is_stored else {}
        return Download(remote.etag, guessed, is_verified, checksums)
