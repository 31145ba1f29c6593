"""Decode MessagePack (https://github.com/msgpack/msgpack/blob/master/spec.md)."""

import struct
from typing import Any, BinaryIO

CONSTANTS = {0xC0: None, 0xC2: False, 0xC3: True}
NUMBERS = dict(zip(range(0xCA, 0xD4), "fdBHIQbhiq", strict=True))  # first byte -> form for struct
SIZED = {  # first byte -> type, and form of the size that follows
    0xC4: (bytes, "B"),
    0xC5: (bytes, "H"),
    0xC6: (bytes, "I"),
    0xD9: (str, "B"),
    0xDA: (str, "H"),
    0xDB: (str, "I"),
    0xDC: (list, "H"),
    0xDD: (list, "I"),
    0xDE: (dict, "H"),
    0xDF: (dict, "I"),
}


def unpack(data: BinaryIO) -> Any:
    """Read the next value. struct.error if the data ends, KeyError for an unknown type."""

    def number(form: str) -> Any:
        return struct.unpack(f">{form}", data.read(struct.calcsize(form)))[0]

    first = number("B")
    if first < 0x80 or first >= 0xE0:
        return first if first < 0x80 else first - 0x100
    if first in CONSTANTS:
        return CONSTANTS[first]
    if first in NUMBERS:
        return number(NUMBERS[first])
    if first == 0xC7:  # an extension of 12 bytes: the time, in nanoseconds since the epoch
        seconds, nanoseconds = struct.unpack(">xxqi", data.read(14))
        return seconds * 10**9 + nanoseconds
    if first < 0xC0:
        size = first & (0x1F if first >= 0xA0 else 0x0F)
        kind: type = str if first >= 0xA0 else list if first >= 0x90 else dict
    else:
        kind, size = SIZED[first][0], number(SIZED[first][1])
    if kind is dict:
        return {unpack(data): unpack(data) for _ in range(size)}
    if kind is list:
        return [unpack(data) for _ in range(size)]
    return data.read(size) if kind is bytes else data.read(size).decode(errors="replace")
