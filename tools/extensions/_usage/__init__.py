"""The counts and quotas of the usage extension. This package is private."""
