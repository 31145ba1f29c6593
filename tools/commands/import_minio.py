"""Copy the buckets in a MinIO or RustFS volume into a data directory."""

from __future__ import annotations

from .. import from_minio


def main(arguments: list[str]) -> int:
    """Run tools/from_minio.py, which also works as a script of its own."""
    return from_minio.main(arguments, program="zs3 import-minio")
