"""Keeps the server from writing while it is read-only, or its data directory is gone."""

import errno

from zs3 import Request, S3Error, Service, Settings, when


def check_data_directory(settings: Settings) -> None:
    """Raise ServiceUnavailable if the server's data directory was unmounted or replaced."""
    settings.guard()


def check_writable(settings: Settings) -> None:
    """Raise OSError unless the server may write to the data directory now."""
    if settings.read_only:
        raise OSError(errno.EROFS, "zs3 runs with --read-only")
    try:
        settings.guard()
    except S3Error:
        raise OSError(errno.ENODEV, "the data directory was unmounted or replaced") from None


@when(lambda t: t.settings.read_only and t.method not in ("GET", "HEAD"))
def refuse_writes(service: Service, request: Request) -> None:
    """Raise AccessDenied for every write, with --read-only."""
    raise S3Error("AccessDenied", "This server is read-only: it runs with --read-only.")
