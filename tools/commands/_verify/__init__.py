"""The steps of `zs3 verify`. This package is private."""
