"""Code that several extensions and commands use. This package is private."""
