"""Checks that the server can use its data directory, and opens the store."""

import contextlib
import errno
import shlex
import sys

from zs3 import (
    ST_RDONLY,
    UNFINISHED_RESTORE,
    BucketUnavailable,
    DirectoryGuard,
    FileStore,
    Store,
    claim_data_directory,
    is_bucket_name,
    is_locked,
    is_new_directory,
    is_on_network,
    make_data_directory,
    os,
    other_server,
    read_settings,
)

from ..server.storage.minio_marks import (
    AMAZON_MARK,
    MINIO_MARK,
    MINIO_RULES,
    amazon_command,
    import_mark,
    lacks_minio_rules,
    volume_command,
)
from ..server.storage.mounts import missing_mount
from ..server.storage.shared_directories import (
    SharedDirectoryGuard,
    mount_problems,
    other_server_names,
)
from ..server.storage.store import ServerStore
from .arguments import Arguments
from .extensions import add_bundle_advice, load_for_bucket, load_if_installed


def open_store(args: Arguments) -> Store:
    """Open a FileStore or, with --distributed, the store of a cluster's node."""
    if args.distributed:
        try:
            from ..cluster import opening  # noqa: PLC0415 - a standalone server needs no blake3
        except ImportError as error:
            missing = "distributed mode requires zs3_dist.py in the same directory as zs3.py"
            sys.exit(f"zs3: {missing if error.name == 'zs3_dist' else error}")
        node = opening.open_store(args)
        load_if_installed(args.api, "users")  # at any time, another node can store a key
        return node
    store: FileStore = args.api.store_class(args.data_dir, args.fsync, args.api, args.read_only)
    if args.data_directory:
        args.data_directory.protect(store)
    return store


def _choices(data_dir: str, read_only: bool = False) -> str:
    """Return the advice for a server that lacks MinIO's rules for an import."""
    return (
        "the data is from MinIO, but this server lacks MinIO's access rules and webhooks.\n"
        f"  For MinIO's rules, run `{volume_command(data_dir, read_only)}`, with your credentials"
        " and other options.\n"
        f"  For Amazon's rules, run `{amazon_command(data_dir)}`.\n"
        "  A switch in either direction can give clients more access. For the differences, systemd"
        " and containers, see docs/guides/migrate-from-minio.md"
    )


def check_owner(directory: str, distributed: bool) -> None:
    """Raise OSError if a data directory belongs to another server or to zs3's other mode."""
    names = os.listdir(directory)
    if os.path.exists(f"{directory}/.meta/graphs/active"):
        raise OSError(errno.EEXIST, "GlusterFS has its own .meta there; use a subdirectory")
    if UNFINISHED_RESTORE in names:
        advice = "repeat the `zs3 restore-backup` or `zs3 convert` that was filling it"
        raise OSError(errno.EEXIST, f"its conversion or restore is unfinished; {advice}")
    if ".node_id" in names and not distributed:
        raise OSError(errno.EEXIST, "it belongs to a cluster node; start with --distributed")
    # If there is a .tmp, zs3 already has objects in this directory too.
    if ".tmp" not in names and os.path.isdir(imported := os.path.join(directory, ".zs3")):
        advice = "use that path" if import_mark(imported) == AMAZON_MARK else _choices(imported)
        raise OSError(errno.EEXIST, f"its objects are in {imported}; {advice}")
    if ".tmp" not in names and (server := other_server(directory)):
        hint = ""
        if server in ("MinIO", "RustFS"):
            hint = f", or run `zs3 import-minio {shlex.quote(directory)} NEW-DIRECTORY`"
        raise OSError(
            errno.EEXIST,
            f"it contains {server} data, which zs3 cannot read. "
            f"To migrate it, see docs/guides/migrate-from-minio.md in the zs3 repository{hint}",
        )
    if distributed and ".node_id" not in names:
        for name in names:
            if is_bucket_name(name) and os.path.isdir(os.path.join(directory, name)):
                raise OSError(
                    errno.EEXIST,
                    "it contains the buckets of a standalone server; choose another --data-dir, "
                    "or copy them into a new cluster with `zs3 convert OLD NEW`",
                )


def create_data_directory(args: Arguments) -> None:
    """Create the data directory if it is missing, and check that it is writable. Raises OSError."""
    root = args.data_dir
    if is_new_directory(root) and (point := missing_mount(root)):
        raise OSError(errno.ENODEV, f"/etc/fstab has a disk for {point}, which is not mounted")
    make_data_directory(root, args.fsync)
    check_owner(root, args.distributed)
    if not args.distributed and os.statvfs(root).f_flag & ST_RDONLY:
        return
    # Other backups share its files. A node that 1.21.0 or earlier restored has such a directory.
    if os.path.isfile(f"{root}/.backup.json"):
        raise OSError(errno.EROFS, "it is a backup; add --read-only, or run `zs3 restore-backup`")
    claim_data_directory(root, is_node=args.distributed)


def check_access_rules(args: Arguments) -> None:
    """Raise OSError if a server could write to a marked import without MinIO's rules."""
    root = args.data_dir
    is_switch = import_mark(root) == MINIO_MARK and MINIO_RULES not in args.api.enforcers
    if is_switch and not args.is_for_tests and not os.statvfs(root).f_flag & ST_RDONLY:
        raise OSError(errno.EEXIST, _choices(root))


def check_sharing(root: str) -> None:
    """Raise OSError if a server is already running on a mount where two could lose writes."""
    if not (is_on_network(root) and os.path.isdir(f"{root}/.locks")):
        return
    if any(is_locked(root, name) for name in other_server_names(root)):
        for problem in mount_problems(root):
            advice = "Correct the mount, or stop that server"
            raise OSError(errno.EBUSY, f"another server is using it, but {problem}. {advice}")


def prepare_folder(args: Arguments) -> None:
    """Create the data directory if it is missing, and check that the server can use it.

    Raises OSError if it belongs to another server or is not writable, although a standalone server
    accepts a read-only disk. If file locks do not work, only one worker is used.
    """
    try:
        if args.read_only:
            check_owner(args.data_dir, distributed=False)
        else:
            create_data_directory(args)
            check_access_rules(args)
            check_sharing(args.data_dir)
        if not args.distributed:
            for name in filter(is_bucket_name, os.listdir(args.data_dir)):
                with contextlib.suppress(BucketUnavailable):  # the status reports the damage
                    settings = read_settings(f"{args.data_dir}/.meta/{name}/created")
                    load_for_bucket(args.api, settings)
            store = ServerStore(args.data_dir, args.fsync, args.api, args.read_only)
            args.workers = args.workers if store.in_use else 1
            store.files.is_exact(".")  # the workers inherit the result, and write nothing
            store.close()
        for bucket in args.bucket if args.read_only else ():
            if not os.path.lexists(f"{args.data_dir}/{bucket}"):
                raise OSError(errno.EROFS, f"--read-only cannot create the bucket {bucket}")
    except OSError as error:
        message = f"cannot use the data directory {args.data_dir}: {error.strerror}"
        if error.errno == errno.EACCES and hasattr(os, "geteuid"):  # not on Windows
            path = os.path.abspath(error.filename or args.data_dir)
            while not os.path.exists(path):  # find the parent in which it could not be created
                path = os.path.dirname(path)
            message += (
                f"; {path} belongs to user {os.stat(path).st_uid}, "
                f"and the server runs as user {os.geteuid()}"
            )
            if not (args.read_only or args.distributed):
                message += ". To serve existing files without writing, add --read-only"
        elif error.errno == errno.EROFS and not args.read_only:
            message += ". Under systemd, add the directory to the unit's ReadWritePaths"
        raise type(error)(error.errno, add_bundle_advice(message)) from None
    if lacks_minio_rules(args.api, args.data_dir):  # its clients may rely on Amazon's rules by now
        args.warnings.append(f"WARNING: {_choices(args.data_dir, args.read_only)}")
    elif (mark := args.api.enforcers.get(MINIO_RULES)) and not args.read_only:
        mark(args.data_dir)  # only now, because a start that fails must not stop another server
    args.knows_time = os.path.exists(f"{args.data_dir}/.locks/time")  # before a worker writes it
    args.data_dir = os.path.abspath(args.data_dir)  # a program may change the working directory
    kind = SharedDirectoryGuard if is_on_network(args.data_dir) else DirectoryGuard
    args.data_directory = kind(args.data_dir)
