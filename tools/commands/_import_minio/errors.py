"""The error that the import reports and then carries on after."""


class NotCopied(Exception):
    """The reason why something is not copied."""
