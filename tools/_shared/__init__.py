"""Code that both commands and extensions use. This package is private."""
