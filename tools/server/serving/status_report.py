"""The facts behind `zs3 status`."""

import contextlib
import json
import math
import re
import shlex
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from zs3 import (
    BUCKET_AREAS,
    DEFAULT_SECRET,
    REMOVED,
    UNAVAILABLE,
    VERSION,
    BucketInfo,
    Files,
    Request,
    Response,
    S3Error,
    Service,
    authenticate,
    check_host,
    is_from_internet,
    is_locked,
    is_unreadable,
    json_text,
    open,
    os,
    protections,
    removed_states,
    sorted_names,
    unix_time,
)

from ..api import api_of
from ..features.access_decisions import policies_allow
from ..features.cors import parse_cors
from ..features.expiration import report_sweep
from ..features.lifecycle_rules import parse_lifecycle
from ..policy.parser import parse_bucket_policy
from ..stages import REPORTED
from ..storage.corrupted_objects import corruption_problems
from ..storage.files import ServerFiles
from ..storage.guards import check_data_directory
from ..storage.minio_marks import lacks_minio_rules
from ..storage.nodes import node_of
from ..storage.store import missing_extension
from ..storage.versioned_files import VersionedFiles
from .disk_status import disk_reports
from .jobs import job_problems
from .own_paths import admit_nodes
from .readiness import check_ready
from .refusal_reasons import LOCKED_OUT, locks_users_out

UNENCRYPTED = "--cloud-headers is on, so clients are told AES256 although nothing is encrypted"
# The protections that a bucket must not lose unnoticed.
_MISSED = {"object-lock": "Object Lock", "policy": "its Deny statements"}
# A bucket setting -> a function that takes its text and the bucket, and raises S3Error if the text
# is malformed.
_SETTING_PARSERS: dict[str, Callable[[str, str], object]] = {
    "policy": parse_bucket_policy,
    "lifecycle": lambda text, _: parse_lifecycle(text),
    "cors": lambda text, _: parse_cors(text),
}


def _damaged_settings(bucket: BucketInfo) -> Iterator[str]:
    """Yield a sentence for each part of a bucket's configuration that cannot be read."""
    if UNAVAILABLE in bucket.settings:
        yield bucket.settings[UNAVAILABLE]
    for name in sorted(_SETTING_PARSERS.keys() & bucket.settings.keys()):
        try:
            _SETTING_PARSERS[name](bucket.settings[name], bucket.name)
        except S3Error as error:
            yield (
                f"The {name} configuration of the bucket {bucket.name} is damaged ({error.code})."
                " Set it again with the credentials of an admin of all buckets."
            )


def is_from_admin(service: Service, request: Request, action: str = "admin:*") -> bool:
    """Authenticate a request for one of the server's own paths, and return whether to admit it.

    It needs the permanent credentials of an admin of all buckets, or of a user who has `action`.
    """
    check_host(service, request)
    authenticate(request, unix_time())
    return request.credential.is_root() or policies_allow(service.store, request, action)


def admit_root(service: Service, request: Request) -> None:
    """Admit only reads by an admin."""
    if not is_from_admin(service, request) or request.method not in ("GET", "HEAD"):
        raise S3Error("AccessDenied", "Reading this path needs the credentials of an admin.")


def admit_root_to_change(service: Service, request: Request) -> None:
    """Admit only an admin, with any method."""
    if not is_from_admin(service, request):
        raise S3Error("AccessDenied", "This path needs the credentials of an admin.")


def admit_root_or_learners(service: Service, request: Request) -> None:
    """Admit an admin, and anyone else who could sign as an admin with the default credentials."""
    check_host(service, request)
    admins = (each for each in request.settings.credentials.copy().values() if each.is_root())
    if is_from_internet(request) or all(each.secret != DEFAULT_SECRET for each in admins):
        admit_root(service, request)


def admit_root_or_nodes(service: Service, request: Request) -> None:
    """Admit clients to a path that is both a page for admins and a message between nodes."""
    admit = admit_nodes if request.method == "POST" else admit_root
    admit(service, request)


def answer_status(service: Service, request: Request) -> Response | None:
    """Return the status report, even if the server is not ready."""
    request.is_logged = False
    report = json_text(status_report(service, with_settings=True)).encode()
    return Response(200, {"Content-Type": "application/json", "Cache-Control": "no-store"}, report)


def status_report(
    service: Service, skipped_steps: Sequence[object] = (), with_settings: bool = False
) -> dict[str, Any]:
    """Return what the server and its extensions know about their state. None means unknown.

    `with_settings` adds the lifecycle sweeps, which can take seconds, and which no metric needs.
    """
    settings = service.settings
    users = dict.fromkeys(settings.credentials.copy().values())  # as_sent lists some users twice
    jobs = () if settings.is_for_tests else job_problems()  # they belong to the whole process
    report: dict[str, Any] = {
        "version": VERSION,
        "ready": True,
        "unready_reason": "",
        "data_dir": settings.options.get("data_dir"),
        "disk": None,
        "disks": [],
        "read_only": settings.read_only,
        "fsync": settings.options.get("fsync"),
        "extensions": sorted(api_of(settings).extensions),
        "lacks_minio_rules": lacks_minio_rules(api_of(settings), settings.options.get("data_dir")),
        "cloud_headers": UNENCRYPTED if settings.cloud_headers else None,
        "buckets": None,
        "lifecycle": None,
        "cluster": node_of(service.store).cluster_status(),
        "verification": None,
        "backup": None,
        "users": [{"access_key": user.access, "role": user.role} for user in users],
        "problems": [*jobs, *(text for texts in list(service.problems.values()) for text in texts)],
    }
    try:
        check_data_directory(settings)
        report_disk(report, service)
        check_ready(service)
        buckets = service.store.list_buckets()
        report["buckets"] = [info.name for info in buckets]
        if with_settings:
            report["lifecycle"] = [
                {"bucket": info.name} | report_sweep(service.store, info)
                for info in buckets
                if "lifecycle" in info.settings
            ]
        report["problems"] += [
            f"This server refuses all requests for the bucket {info.name}. Restart it with {needs}."
            for info in buckets
            if (needs := missing_extension(info, api_of(settings).extensions))
        ]
    except (S3Error, OSError) as error:
        reason = error.message if isinstance(error, S3Error) else f"The disk fails: {error}."
        report |= {"ready": False, "unready_reason": reason}
        report["problems"].insert(0, reason)
    if locks_users_out(api_of(settings), report["data_dir"], settings.credentials):
        report["problems"].append(settings.api.add_advice(LOCKED_OUT))
    for run in api_of(settings).steps_of(REPORTED):
        try:
            report |= {} if run in skipped_steps else run(service)
        except (S3Error, OSError) as error:
            if report["ready"]:  # otherwise, the cause has been reported above
                report["problems"].append(f"An extension cannot report its state: {error}")
    return report


def _bucket_problems(files: Files, bucket: BucketInfo) -> Iterator[str]:
    """Yield what is wrong with a bucket's configuration and its other hidden state."""
    yield from _damaged_settings(bucket)
    for area in ("", *BUCKET_AREAS):
        if is_unreadable(path := files.directory(bucket.name, area)):
            yield f"The server may not read {path}. Check its owner and its permissions."
    if UNAVAILABLE in bucket.settings:
        return
    if isinstance(files, ServerFiles) and files.stamps.held_back(bucket.name):
        yield files.stamps.advice(bucket.name)
    earlier = set[str]().union(*removed_states(files, bucket.name).values())
    missing = earlier - protections(bucket.settings).keys()
    if lost := " and ".join(text for name, text in _MISSED.items() if name in missing):
        yield (
            f"The bucket {bucket.name} was created again without {lost}. That now protects only"
            " files that were copied or moved into its directory. Set it again with your S3"
            f" client, or move {files.directory(bucket.name, REMOVED)}, which has the earlier"
            " configuration and versions, out of the data directory."
        )


BACKUP_LOCK = "backup"  # a file in .locks, which each run of `zs3 backup` locks
BLOCK_LOCKS = "blocks-"  # begins the name of such a file, while a backup reads a cluster's blocks
STALLED_BACKUP_SECONDS = 60  # without progress


def block_locks(directory: str) -> list[str]:
    """Return the files by which running backups suspend a cluster's garbage collection."""
    names = (name for name in sorted_names(f"{directory}/.locks") if name.startswith(BLOCK_LOCKS))
    return [f"{directory}/.locks/{name}" for name in names if is_locked(directory, name)]


def _backup_report(directory: str) -> dict[str, Any] | None:
    """Return what `zs3 backup` has recorded for each destination, and the warnings that are due."""
    destinations = []
    problems = []
    for path in block_locks(directory):
        with contextlib.suppress(FileNotFoundError):  # the backup has just finished
            if unix_time() - os.stat(path).st_mtime > STALLED_BACKUP_SECONDS:
                problems.append(
                    "A run of `zs3 backup` has stalled. Until it finishes, no node frees the space"
                    " of deleted objects, and this node's .index can grow. Check its destination,"
                    " or stop its process."
                )
    is_idle = is_locked(directory, BACKUP_LOCK) is False
    for name in sorted_names(f"{directory}/.backups"):
        path = f"{directory}/.backups/{name}"
        try:
            if name.endswith(".json"):
                with open(path, "rb") as file:
                    record = json.load(file)
                stored_remedy = f"`rm [^`]*/{re.escape(name)}'?`"  # the directory may have moved
                problems += [
                    f"`rm {shlex.quote(path)}`".join(re.split(stored_remedy, warning["text"]))
                    for warning in record.pop("warnings")
                    if warning["from"] <= unix_time() < (warning["until"] or math.inf)
                ]
                if (failure := record.pop("failure_if_killed", "")) and is_idle:
                    record["failure"] = failure
                    problems.append(failure)
                destinations.append(record)
        except OSError, ValueError, LookupError, TypeError, AttributeError:
            problems.append(
                f"The result of `zs3 backup` is unreadable. Delete {path}, and repeat it."
            )
    report = {"destinations": destinations, "problems": problems}
    return report if destinations or problems else None


def report_disk(report: dict[str, Any], service: Service | None = None) -> None:
    """Add the disks' state, and the results of `zs3 verify` and `zs3 backup`, to a report."""
    if not (directory := report["data_dir"]):
        return
    files = service.store.local_files if service else None
    report["disks"] = disks = disk_reports(directory, files)
    if disks[0]["total_bytes"]:  # some network file systems report no size
        report["disk"] = {name: disks[0][name] for name in ("total_bytes", "free_bytes")}
    for disk in disks:
        report["problems"] += disk["problems"]
    if service and files:
        for info in service.store.list_buckets():
            report["problems"] += _bucket_problems(files, info)
    if isinstance(files, VersionedFiles):
        report["problems"] += corruption_problems(files, "mirror" in report["extensions"])
    report["backup"] = _backup_report(directory)
    path = f"{directory}/.verify/last.json"
    try:
        with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:  # it has never run
            report["verification"] = json.load(file)
    except (OSError, ValueError) as error:
        report["problems"].append(
            f"The result of the last `zs3 verify` is unreadable: {error}. Delete {path}, and run"
            " the command again as the server's user."
        )
