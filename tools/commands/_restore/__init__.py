"""The steps of `zs3 restore`. This package is private."""
