"""Checksums and ETags, computed independently of the server."""

import base64
import hashlib
import zlib
from collections.abc import Callable, Iterable


def crc_table(polynomial: int) -> list[int]:
    """Return the lookup table of a reflected CRC."""
    table = list(range(256))
    for _ in range(8):
        table = [value >> 1 ^ (polynomial if value & 1 else 0) for value in table]
    return table


CRC32C_TABLE = crc_table(0x82F63B78)  # RFC 3720, reflected
CRC64NVME_TABLE = crc_table(0x9A6C9329AC4BC9B5)  # NVMe base specification, reflected


def reflected_crc(table: list[int], bits: int, data: bytes) -> int:
    ones = (1 << bits) - 1
    value = ones
    for byte in data:
        value = value >> 8 ^ table[(value ^ byte) & 255]
    return value ^ ones


CHECKSUMS: dict[str, Callable[[bytes], bytes]] = {
    "CRC32": lambda data: zlib.crc32(data).to_bytes(4, "big"),
    "CRC32C": lambda data: reflected_crc(CRC32C_TABLE, 32, data).to_bytes(4, "big"),
    "CRC64NVME": lambda data: reflected_crc(CRC64NVME_TABLE, 64, data).to_bytes(8, "big"),
    "SHA1": lambda data: hashlib.sha1(data).digest(),
    "SHA256": lambda data: hashlib.sha256(data).digest(),
    "SHA512": lambda data: hashlib.sha512(data).digest(),
}


def checksum(algorithm: str, data: bytes) -> str:
    return base64.b64encode(CHECKSUMS[algorithm](data)).decode()


def checksum_of_checksums(algorithm: str, parts: Iterable[bytes]) -> str:
    """Return the COMPOSITE checksum of a multipart object.

    It is the checksum of the parts' raw checksums, followed by the number of parts."""
    raw = [CHECKSUMS[algorithm](part) for part in parts]
    return f"{checksum(algorithm, b''.join(raw))}-{len(raw)}"


def md5_hex(data: bytes) -> str:
    return hashlib.md5(data, usedforsecurity=False).hexdigest()


def md5_base64(data: bytes) -> str:
    return base64.b64encode(hashlib.md5(data, usedforsecurity=False).digest()).decode()


def sha256_hex(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def multipart_etag(parts: Iterable[bytes]) -> str:
    digests = [hashlib.md5(part, usedforsecurity=False).digest() for part in parts]
    return f'"{md5_hex(b"".join(digests))}-{len(digests)}"'
