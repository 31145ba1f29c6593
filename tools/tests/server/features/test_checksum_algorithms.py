"""The checksum algorithms agree with published values, and with CRCs computed byte by byte."""

import random
import sys
import zlib
from collections.abc import Callable, Iterator

import pytest

import zs3
from support.checksums import CHECKSUMS, CRC32C_TABLE, CRC64NVME_TABLE, reflected_crc

CHECK_VALUES = {  # of "123456789", from the RFCs and the NVMe specification
    "CRC32": "cbf43926", "CRC32C": "e3069283", "CRC64NVME": "ae8b14860a799888",
    "SHA1": "f7c3bc1d808e04732adf679965ccc34ca7ae3441",
    "SHA256": "15e2b0d3c33891ebb0f1ef609ec419420c20e320ce94c65fbc8c3312448eb225",
    "SHA512": "d9e6762dd1c8eaf6d61b3c6192fc408d4d6d5f1176d0c29169bc24e71c3f274a"
              "d27fcd5811b313d681f7e55ec02d73d499c95455b6b5bb503acf574fba8ffe85",
}  # fmt: skip


@pytest.mark.parametrize("algorithm", CHECKSUMS)
def test_checksums_have_the_published_check_values(algorithm: str) -> None:
    assert CHECKSUMS[algorithm](b"123456789").hex() == CHECK_VALUES[algorithm]
    digest = zs3.CHECKSUMS[algorithm]()
    digest.update(b"123456789")
    assert digest.digest().hex() == CHECK_VALUES[algorithm]


CRC32C_EXAMPLES = {  # (RFC 3720, B.4, as integers)
    b"\0" * 32: 0x8A9136AA, b"\xff" * 32: 0x62A8AB43, bytes(range(32)): 0x46DD794E,
    bytes(reversed(range(32))): 0x113FDB5C,
}  # fmt: skip


@pytest.mark.parametrize("data", CRC32C_EXAMPLES)
def test_crc32c_has_the_values_published_in_rfc_3720(data: bytes) -> None:
    assert zs3.CRCS["CRC32C"](data) == CRC32C_EXAMPLES[data]


@pytest.mark.parametrize("algorithm", zs3.CRCS)
def test_the_constants_of_a_crc_are_a_multiple_of_its_polynomial(algorithm: str) -> None:
    row = zs3.CRCS[algorithm]
    polynomial = int(f"{row.polynomial:0{row.width}b}"[::-1], 2) | 1 << row.width
    multiple = sum(1 << (row.hops[-1] - hop) for hop in (0, *row.hops))
    while multiple.bit_length() > row.width:
        multiple ^= polynomial << (multiple.bit_length() - polynomial.bit_length())
    assert multiple == 0 and list(row.hops) == sorted(set(row.hops))


SLOW_CRCS: dict[str, Callable[[bytes], int]] = {
    "CRC32": zlib.crc32,
    "CRC32C": lambda data: reflected_crc(CRC32C_TABLE, 32, data),
    "CRC64NVME": lambda data: reflected_crc(CRC64NVME_TABLE, 64, data),
}


@pytest.mark.parametrize("algorithm", SLOW_CRCS)
def test_a_folded_crc_equals_the_crc_computed_byte_by_byte(algorithm: str) -> None:
    rng = random.Random(algorithm)
    fast, slow = zs3.CRCS[algorithm], SLOW_CRCS[algorithm]
    for length in [*range(300), 511, 512, 513, 558, 895, 1000, 4097, 65_537]:
        data = rng.choice([rng.randbytes(length), b"\0" * length, b"\xff" * length])
        assert fast(data) == slow(data), length
    if algorithm == "CRC32":
        data = rng.randbytes(1_000_003)
        assert fast(data, 12345) == zlib.crc32(data, 12345)


@pytest.mark.parametrize("algorithm", SLOW_CRCS)
def test_the_combined_crcs_of_pieces_equal_the_crc_of_the_whole(
    algorithm: str,
) -> None:
    rng = random.Random(algorithm)
    crc = zs3.CRCS[algorithm]
    data = rng.randbytes(50_001)
    whole = crc(data)
    for _ in range(20):
        cuts = sorted(rng.randrange(len(data)) for _ in range(rng.randrange(6)))
        running = combined = 0
        for start, end in zip([0, *cuts], [*cuts, len(data)], strict=True):
            piece = memoryview(data)[start:end]
            running = crc(piece, running)
            combined = crc.combine(combined, crc(piece), end - start)
        assert running == combined == whole == zs3.crc_function(algorithm)(data)
    assert (
        crc.combine(crc(b""), crc(b"abc"), 3)
        == crc.combine(crc(b"abc"), crc(b""), 0)
        == crc(b"abc")
    )
    zeros, length = crc(b"\0"), 1  # terabytes of zeros, put together in two orders
    for _ in range(42):
        zeros, length = crc.combine(zeros, zeros, length), length * 2
    assert crc.combine(zeros, crc(b"\0"), 1) == crc.combine(crc(b"\0"), zeros, length)


@pytest.fixture
def without_awscrt(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setitem(sys.modules, "awscrt.checksums", None)
    zs3.crc_function.cache_clear()
    yield
    zs3.crc_function.cache_clear()


@pytest.mark.parametrize("algorithm", SLOW_CRCS)
def test_without_awscrt_a_crc_is_zs3s_own(algorithm: str, without_awscrt: None) -> None:
    assert zs3.crc_function(algorithm) is zs3.CRCS[algorithm]


@pytest.mark.parametrize("judge", ["zs3", "awscrt"])  # .ci/platforms installs awscrt for it
@pytest.mark.parametrize("algorithm", ["CRC32C", "CRC64NVME"])
def test_the_crc_of_a_body_in_any_pieces_equals_the_crc_of_the_whole(
    algorithm: str, judge: str, request: pytest.FixtureRequest
) -> None:
    expected = zs3.CRCS[algorithm]
    if judge == "awscrt":
        expected = getattr(pytest.importorskip("awscrt.checksums"), algorithm.lower())
    request.getfixturevalue("without_awscrt")
    rng = random.Random(algorithm)
    block = zs3.BLOCK_BYTES
    lengths = [0, 1, block - 1, block, block + 1, 2 * block]
    for length in lengths + [rng.randrange(4 * block) for _ in range(10)]:
        data = rng.choices([rng.randbytes(length), bytes(length)], weights=(4, 1))[0]
        cuts = sorted(rng.randint(0, length) for _ in range(rng.randrange(8)))
        digest = zs3.CHECKSUMS[algorithm]()
        for start, end in zip([0, *cuts], [*cuts, length], strict=True):
            digest.update(memoryview(data)[start:end])
        assert int.from_bytes(digest.digest(), "big") == expected(data), (length, cuts)
