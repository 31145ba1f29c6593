"""Reloads the credentials, and lets extensions reload, after SIGHUP or a change of a file."""

from __future__ import annotations

import os
import threading
import time

from zs3 import (
    CREDENTIAL_VARIABLES,
    LOG,
    WATCH_SECONDS,
    CredentialFiles,
    Credentials,
    Service,
    file_status,
    has_preset,
    variable_file,
    well_known,
)

from ..server.stages import RELOADED
from ..server.storage.mounts import mount_points
from .arguments import Arguments, check_enforced, served_credentials
from .options import minio_credentials, read_option


def is_orphaned(variable: str) -> bool:
    """Return whether a variable's file is a bind mount of a file that has since been replaced."""
    try:
        status = file_status(path := variable_file(variable))
    except OSError:
        return False
    return status.st_nlink == 0 and os.path.realpath(path) in mount_points()


def reread_credentials(
    args: Arguments, is_cut_off: bool = False, is_requested: bool = True
) -> bool:
    """Read `args.credentials` from their files again. Return False if they do not come from files.

    `is_requested` says that the operator has asked for it. Raises ValueError, and changes nothing,
    if a file is invalid or would probably lock somebody out by mistake.
    """
    variables = CREDENTIAL_VARIABLES[:1] if args.acl else CREDENTIAL_VARIABLES[1:]
    if "acl" in args.flags or not any(map(variable_file, variables)):
        return False
    new: Credentials = read_option("acl") if args.acl else minio_credentials(warn=str)
    if not new:
        raise ValueError("ZS3_ACL_FILE has no entries")
    if well_known(new) and not well_known(args.credentials):
        # Only at startup can the server limit itself to localhost for them.
        raise ValueError("the default secret key can only be set with a restart")
    lost = args.credentials.items() - new.items()
    if lost and is_cut_off and not is_requested:
        raise ValueError("the file seems to be cut off. If it is complete, send SIGHUP")
    has_admin = any(each.is_root() for each in new.values())
    if any(each.is_root() for _, each in lost) and not has_admin and not is_requested:
        raise ValueError("the file has no admin. If you mean that, send SIGHUP")
    args.waiting_reason = ""
    try:
        check_enforced(Arguments(**vars(args) | {"credentials": new}))
    except ValueError as error:  # only the new declared keys wait, so that revocations take effect
        args.waiting_reason = str(error)
        added = new.items() - args.credentials.items()
        new = dict(item for item in new.items() if not (item in added and has_preset(item[1])))
        check_enforced(Arguments(**vars(args) | {"credentials": new}))
    args.credentials = new
    return True


def reload_credentials(
    args: Arguments,
    service: Service,
    files: CredentialFiles | None = None,
    is_requested: bool = True,
) -> None:
    """Replace a running server's credentials, without a moment in which valid ones are missing."""
    previous = args.credentials
    from_files = (files or CredentialFiles()).load(args, is_requested)
    if is_requested and not from_files:
        LOG.info("SIGHUP: the credentials stay the same; only ZS3_ACL_FILE can be reloaded")
    if not from_files or (args.credentials == previous and not is_requested):
        return
    current = service.settings.credentials
    new = served_credentials(args)
    current.update(new)
    for access in current.keys() - new.keys():
        del current[access]
    LOG.info("process %d reloaded the credentials: %d in force", os.getpid(), len(args.credentials))


RELOADING = threading.Lock()  # guards a server's CredentialFiles, and keeps reloads in order


def reload(
    args: Arguments,
    service: Service,
    files: CredentialFiles | None = None,
    is_requested: bool = True,
) -> None:
    """Reload the credentials, and run the RELOADED steps. Failures stay in the status report."""
    cause = "SIGHUP" if is_requested else "a file has changed"
    problems = []
    try:
        reload_credentials(args, service, files, is_requested)
    except ValueError as error:
        LOG.error("%s: keeping the previous credentials: %s", cause, error)
        problems.append(f"zs3 still uses the previous credentials, even revoked ones: {error}.")
    if args.waiting_reason:
        LOG.error("%s: the new declared keys don't work yet: %s", cause, args.waiting_reason)
        problems.append(f"The new declared keys don't work yet: {args.waiting_reason}.")
    for run in service.settings.api.steps_of(RELOADED):
        try:
            run(service)
        except ValueError as error:
            LOG.error("%s: %s", cause, error)
            problems.append(f"A reload has failed: {error}.")
        except Exception:
            LOG.exception("%s: an extension failed to reload", cause)
            problems.append("An extension failed to reload. See the server's log.")
    service.problems["reload"] = problems


def watch_files(args: Arguments, service: Service, files: CredentialFiles) -> None:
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
