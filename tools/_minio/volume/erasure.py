"""Rebuild the shards of missing drives with MinIO's Reed-Solomon code."""

import functools
from collections.abc import Sequence

# A byte is a polynomial over GF(2), modulo x^8 + x^4 + x^3 + x^2 + 1. Row r of a matrix is r^0,
# r^1, ... The shards are the matrix, times the inverse of its first `data` rows, times the block.

POWERS = [1]  # of 2
while len(POWERS) < 255:
    POWERS.append(POWERS[-1] << 1 ^ 0x11D * (POWERS[-1] >> 7))
LOGARITHMS = {power: exponent for exponent, power in enumerate(POWERS)}


@functools.lru_cache(256)
def multiples(factor: int) -> bytes:
    """The products of a factor and all bytes, for bytes.translate."""
    logarithm = LOGARITHMS.get(factor, 0)
    return bytes(
        POWERS[(logarithm + LOGARITHMS[byte]) % 255] if factor and byte else 0
        for byte in range(256)
    )


def combine(factors: Sequence[int], shards: Sequence[bytes]) -> bytes:
    """The sum of the shards, each times its factor."""
    total = 0
    for factor, shard in zip(factors, shards, strict=True):
        total ^= int.from_bytes(shard.translate(multiples(factor)), "big")
    return total.to_bytes(len(shards[0]), "big")


@functools.lru_cache
def decoding_factors(data: int, given: tuple[int, ...]) -> list[bytes]:
    """For each of the first `data` shards, the factors of the `data` given ones whose sum it is."""

    def powers(row: int) -> bytes:
        return bytes(POWERS[LOGARITHMS[row] * at % 255] if row else at == 0 for at in range(data))

    # Gauss-Jordan elimination turns [given rows | identity] into [identity | inverse].
    rows = [powers(row) + bytes(row == other for other in given) for row in given]
    for at in range(data):
        pivot = next(row for row in rows[at:] if row[at])
        rows.remove(pivot)
        pivot = pivot.translate(multiples(POWERS[-LOGARITHMS[pivot[at]] % 255]))
        rows = [combine((1, row[at]), (row, pivot)) for row in rows]
        rows.insert(at, pivot)
    return [combine(powers(row), [row[data:] for row in rows]) for row in range(data)]
