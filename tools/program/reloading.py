"""Reloads the credentials, and lets extensions reload, after SIGHUP or a change of a file."""

import os
import threading
import time
from typing import cast

from zs3 import (
    CREDENTIAL_VARIABLES,
    KEEPING_CREDENTIALS,
    LOG,
    WATCH_SECONDS,
    CredentialFiles,
    Credentials,
    Service,
    file_status,
    has_preset,
    replace_credentials,
    variable_file,
)

from ..server.api import api_of
from ..server.stages import RELOADED
from ..server.storage.mounts import mount_table
from .arguments import Arguments, check_enforced, served_credentials
from .options import minio_credentials, read_option


class WatchedFiles(CredentialFiles):
    """The files of the _FILE variables, for a server that can have several workers."""

    def __init__(self) -> None:
        super().__init__()
        self._first = self._loaded  # the content with which the server started

    def look_again(self) -> None:
        """Make a new worker try the files itself, so that it reports the same errors as others."""
        if self._tried != self._first:
            self._tried = {}


def is_orphaned(variable: str) -> bool:
    """Return whether a variable's file is a bind mount of a file that has since been replaced."""
    try:
        status = file_status(path := variable_file(variable))
    except OSError:
        return False
    return status.st_nlink == 0 and os.path.realpath(path) in mount_table().mounts


def reread_credentials(args: Arguments, files: WatchedFiles, is_requested: bool) -> bool:
    """Read `args.credentials` from their files again. Return False if there was nothing to read.

    `is_requested` says that the operator has asked for it. Raises the errors of files.load(),
    but removes the revoked credentials even then.
    """
    variables = CREDENTIAL_VARIABLES[:1] if args.acl else CREDENTIAL_VARIABLES[1:]
    from_files = "acl" not in args.flags and any(map(variable_file, variables))

    def read() -> Credentials:
        if not from_files:
            return args.credentials
        return cast(Credentials, read_option("acl")) if args.acl else minio_credentials(warn=str)

    try:
        new = files.load(args.credentials, read, is_requested)
        if new is None or not from_files:
            return False
        args.credentials = enforceable(args, new)
    except ValueError:
        if from_files and args.acl:
            args.credentials = files.without_revoked(args.credentials)
        raise
    return True


def enforceable(args: Arguments, new: Credentials) -> Credentials:
    """Return new credentials without the declared keys that have to wait. Raises ValueError."""
    args.waiting_reason = ""
    try:
        check_enforced(Arguments(**vars(args) | {"credentials": new}))
    except ValueError as error:  # only the new declared keys wait, so that revocations take effect
        args.waiting_reason = str(error)
        added = new.items() - args.credentials.items()
        new = dict(item for item in new.items() if not (item in added and has_preset(item[1])))
        check_enforced(Arguments(**vars(args) | {"credentials": new}))
    return new


def reload_credentials(
    args: Arguments, service: Service, files: WatchedFiles, is_requested: bool
) -> None:
    """Give a running server the credentials in its files. Raises ValueError."""
    previous = args.credentials
    try:
        from_files = reread_credentials(args, files, is_requested)
    finally:
        if args.credentials != previous:
            replace_credentials(service.settings.credentials, served_credentials(args))
    if is_requested and not from_files:
        LOG.info("SIGHUP: the credentials stay the same; only ZS3_ACL_FILE can be reloaded")
    if not from_files or (args.credentials == previous and not is_requested):
        return
    LOG.info("process %d reloaded the credentials: %d in force", os.getpid(), len(args.credentials))


RELOADING = threading.Lock()  # guards a server's WatchedFiles, and keeps reloads in order


def reload(args: Arguments, service: Service, files: WatchedFiles, is_requested: bool) -> None:
    """Reload the credentials, and run the RELOADED steps. Failures stay in the status report."""
    cause = "SIGHUP" if is_requested else "a file has changed"
    problems = []
    try:
        reload_credentials(args, service, files, is_requested)
    except ValueError as error:
        LOG.error("%s: %s: %s", cause, KEEPING_CREDENTIALS, error)
        problems.append(f"zs3 is {KEEPING_CREDENTIALS}: {error}.")
    if args.waiting_reason:
        LOG.error("%s: the new declared keys don't work yet: %s", cause, args.waiting_reason)
        problems.append(f"The new declared keys don't work yet: {args.waiting_reason}.")
    for run in api_of(service.settings).steps_of(RELOADED):
        try:
            run(service)
        except ValueError as error:
            LOG.error("%s: %s", cause, error)
            problems.append(f"A reload has failed: {error}.")
        except Exception:
            LOG.exception("%s: an extension failed to reload", cause)
            problems.append("An extension failed to reload. See the server's log.")
    service.problems["reload"] = problems


def watch_files(args: Arguments, service: Service, files: WatchedFiles) -> None:
    """Reload whenever the files have changed. Runs forever."""
    while True:
        time.sleep(WATCH_SECONDS)
        with RELOADING:
            if files.have_changed():
                reload(args, service, files, is_requested=False)
        service.problems["orphaned files"] = [
            f"The file of {name}_FILE has been replaced, but this container still has the previous"
            " file. Restart the container, and mount the file's directory instead of the file."
            for name in filter(is_orphaned, files.variables)
        ]
