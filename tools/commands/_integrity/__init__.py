"""Verify and repair stored files, for `zs3 verify` and for copies. This package is private."""
