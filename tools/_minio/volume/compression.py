"""Decompress S2, a variant of Snappy (see its format_description.txt and framing_format.txt)."""

import contextlib
from collections.abc import Iterator

import zs3

from .errors import NotCopied


def expand(block: bytes) -> bytes:
    """Decompress a block. LookupError or ArithmeticError if it is malformed."""
    data, offset, at = bytearray(), 0, 1
    while block[at - 1] > 127:  # the size of the content
        at += 1
    while at < len(block):
        tag, more = block[at], 0  # bytes of the length or offset after the tag
        length, at = (tag >> 2) + 1, at + 1
        if tag & 3 == 0:  # new bytes
            if more := max(length - 60, 0):
                length = int.from_bytes(block[at : at + more], "little") + 1
            data += block[at + more : at + more + length]
            at += more + length
            continue
        if tag & 3 == 1:
            length, near, at = (tag >> 2 & 7) + 4, tag >> 5 << 8 | block[at], at + 1
            offset = near or offset  # only in S2: 0 is the previous offset, and the length has more
            if not near and (more := max(length - 8, 0)):
                length = (8, 260, 65540)[more - 1] + int.from_bytes(block[at : at + more], "little")
        else:
            more = 2 if tag & 3 == 2 else 4
            offset = int.from_bytes(block[at : at + more], "little")
        at += more
        start = len(data) - offset
        copied = data[start : start + length]  # if it is shorter, it is repeated
        data += copied if length <= offset else (copied * (length // offset + 1))[:length]
    return bytes(data)


def decompress(source: Iterator[bytes]) -> Iterator[bytes]:
    """Yield the content of a compressed part. NotCopied if it is damaged or ends early."""
    data, crc = b"", zs3.crc_function("CRC32C")
    for more in source:
        data += more
        while len(data) > 3 and len(data) >= (end := 4 + int.from_bytes(data[1:4], "little")):
            if data[0] < 2:  # others have no content
                content = b""
                with contextlib.suppress(LookupError, ArithmeticError):  # damaged, as the CRC shows
                    content = data[8:end] if data[0] else expand(data[8:end])
                value = crc(content)
                value = ((value >> 15 | value << 17) + 0xA282EAD8) % 2**32
                if value != int.from_bytes(data[4:8], "little"):
                    raise NotCopied("it is damaged: a checksum is wrong")
                yield content
            data = data[end:]
    if data:
        raise NotCopied("its compressed content is incomplete")
