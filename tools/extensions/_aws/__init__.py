"""The features of the aws extension. This package is private."""
