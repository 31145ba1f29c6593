"""What the import reports and then carries on after."""

import enum


class NotCopied(Exception):
    """The reason why something is not copied."""


class Loss(enum.Enum):
    """The kind of thing that is not copied."""

    OBJECTS = "objects"
    USERS = "users"  # all of them
    ACCOUNTS = "accounts"  # only the users and policies that cannot be copied
    PROXY = "proxy"
    RESTRICTIONS = "restrictions"
    LOCKS = "locks"
    DENY = "deny"
    SETTINGS = "settings"  # any other setting of a bucket
