"""Code that several extensions use. This package is private."""
