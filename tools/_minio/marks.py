"""The marks that an import leaves on buckets and objects, for later runs and for the server."""

import zs3

# A stored header of each copy: fingerprints of its place in the volume and of its tags, and between
# them the date. The next run finds by it what has changed in the volume since. A bucket has a
# setting with this name for the volume, and one with "-policy" and so on for each copied setting.
COPIED = "zs3-copied"
OWN_ACCESS = "zs3-own-access"  # a bucket setting: MINIO_DEFAULT_BUCKETS must not publish the bucket
IMPORTED_POLICY = "zs3-imported-policy"  # a bucket setting: the fingerprint of the stored policy


def fingerprint(*values: object) -> str:
    """Return a short text to compare values by."""
    return zs3.sha256_hex(repr(values).encode())[:16]
