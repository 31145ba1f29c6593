"""Code that several commands use. This package is private."""
