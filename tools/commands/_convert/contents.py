"""Verify an object's file, and store its content as a cluster does."""

import base64
import functools
import os
from collections.abc import Callable, Iterator

import zs3
import zs3_dist

from .._copying.cluster_files import block_name, store_block
from .._integrity import stored_files


class CorruptedFile(Exception):
    """A file does not have the content or the metadata that was stored. The message says how."""


def is_inline(info: zs3.ObjectInfo, data: bytes) -> bool:
    """Return whether content can be in the metadata, where a node checks it against a plain ETag.

    An imported object can have an ETag that was never the MD5 of its content."""
    is_small = info.size <= zs3_dist.INLINE_BYTES
    return is_small and ("-" in info.etag or stored_files.new_md5(data).hexdigest() == info.etag)


class ContentCopier:
    """Copies content into a node's directory. on_read(bytes) is called for each block."""

    def __init__(self, root: str, on_read: Callable[[int], None]) -> None:
        self._root = root
        self._on_read = on_read
        self.only_verifies = False  # set once the conversion can no longer succeed

    def copy(self, path: str, info: zs3.ObjectInfo) -> zs3_dist.Value:
        """Return an object's field "inline" or "blocks".

        The bytes that are verified are the bytes that are stored, because the file is not read
        again for that. Raises CorruptedFile, OSError for the old file, or WriteError.
        """
        if zs3.LOST_RECORD in info.headers:
            raise CorruptedFile("its metadata is malformed or unreadable")
        if info.wrong_size is not None:
            raise CorruptedFile(f"it has {info.wrong_size:,} bytes instead of {info.size:,}")
        stored: zs3_dist.Value = {}
        read = functools.partial(self._read_and_store, path, info, stored)
        if not (stored_files.has_digest_etag(info) or stored_files.full_checksum(info)):
            for _ in read():
                pass  # another application has written the file, so it has no checksum
        elif not stored_files.matches(info, read):
            raise CorruptedFile("its content does not match its checksum")
        return stored

    def _read_and_store(
        self, path: str, info: zs3.ObjectInfo, stored: zs3_dist.Value
    ) -> Iterator[bytes]:
        """Yield a file's blocks, and put the field that describes them into `stored`."""
        stored.clear()
        hashes = []
        with open(path, "rb") as file:
            for start in range(0, info.size or 1, zs3_dist.BLOCK_BYTES):
                length = min(zs3_dist.BLOCK_BYTES, info.size - start)
                data = file.read(length)
                if len(data) < length:
                    raise CorruptedFile("it has become shorter while it was read")
                self._on_read(length)
                if is_inline(info, data):
                    stored["inline"] = base64.b64encode(data).decode()
                elif data:
                    hashes.append(self._store(data))
                yield data
        if not stored:
            stored["blocks"] = [[info.size, "".join(hashes)]]

    def _store(self, data: bytes) -> str:
        block = zs3_dist.block_hash(data)
        if not (self.only_verifies or os.path.exists(f"{self._root}/{block_name(block)}")):
            store_block(self._root, block, data)
        return block
