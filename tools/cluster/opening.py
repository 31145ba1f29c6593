"""Puts a node together: its files, its cluster, its store and its background jobs."""

import argparse
import contextlib
import errno
import functools
import shutil
from pathlib import Path

from zs3 import ANSWERED, RECEIVED, SENT, Traits
from zs3_dist import (
    DISK_ERRORS,
    DISK_FULL,
    MALFORMED,
    Blocks,
    Connections,
    Corrupted,
    Housekeeping,
    Lookups,
    Seal,
    forget_writer,
    note_writer,
    parse_address,
    serve_peer,
)

from ..server.api import ServerApi
from ..server.memory import memory_limit_bytes
from ..server.stages import RELOADED
from .database.free_space import SPARE_BYTES
from .directory_lock import lock_directory
from .encryption import accept_handshakes, transport_maker
from .managed.access_keys import ClusterAccounts
from .managed.cluster import ManagedCluster
from .managed.store import ManagedStore
from .membership.discovery import Discovery
from .membership.forgetting import Forgetting
from .membership.gossip import Membership
from .membership.joining import Joining
from .membership.leaving import Departure
from .membership.options import option
from .membership.own_address import advertised
from .mending import former_addresses, open_log
from .node.identity import ID_WAS_REMOVED, RESTORED
from .node_id import is_clone
from .old_formats import commands_1_8  # noqa: F401 - it adds its command to COMMANDS
from .old_formats.registers_1_4 import Upgrade
from .repair.recovery import Recovery
from .secret import cluster_secret, revoke_secret
from .upkeep.audit import Audit
from .upkeep.reclaim import Reclaim
from .upkeep.scrub import Scrub

JOBS = (
    Audit,
    Upgrade,
    Joining,
    Membership,
    Forgetting,
    Departure,
    Recovery,
    Reclaim,
    lambda store, args: Housekeeping(store, args, memory_limit_bytes()),
    Scrub,
    Lookups,
    Discovery,
)


def open_store(args: argparse.Namespace) -> ManagedStore:
    """Open a node's store with the command-line options, or exit with a message."""
    for address in args.bootstrap:
        option("bootstrap", address, parse_address, "HOST:PORT")
    index = Path(args.data_dir) / ".index"
    try:
        index.mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(OSError):  # some file systems have no modes
            index.chmod(0o700)  # the metadata has secret keys, and the content of small objects
        return open_node(args)
    except Corrupted as error:
        advice = (
            "If other nodes have the same objects, start this node with their addresses in"
            " --bootstrap, and it joins again. Otherwise, restore the data directory from a backup."
        )
        problem = f"the metadata is corrupted: {error.finding}"
    except DISK_ERRORS as error:
        problem = getattr(error, "strerror", "") or str(error)
        is_full = index.exists() and shutil.disk_usage(index).free < SPARE_BYTES
        if is_full:  # free the spare space, and try again
            with contextlib.suppress(OSError):  # the file is already gone, so give up
                (index / "spare").unlink()
                return open_store(args)
        advice = "Check the disk, and the owner and permissions of the data directory."
        if is_full or problem == DISK_FULL or getattr(error, "errno", 0) == errno.ENOSPC:
            advice = "Free some space, and try again."
    raise SystemExit(f"zs3: {index / 'records.db'}: {problem}. {advice}")


def open_node(args: argparse.Namespace) -> ManagedStore:
    """Open a node's files, and give it its background jobs. Raises DISK_ERRORS."""
    data = Path(args.data_dir)
    address = advertised(args)
    secret = cluster_secret(args)
    make_transport = transport_maker(args)
    with contextlib.ExitStack() as undo:
        lock = undo.enter_context(lock_directory(data))
        had_id_file = (data / ".node_id").exists()  # before `open_log` creates it
        own, log = open_log(args, address)
        # If opening fails, the next start must still know of an earlier crash.
        undo.callback(log.close, is_flushed=not log.has_crashed)
        seal = Seal(own, secret)
        if (old_key := log.meta(RESTORED)) and old_key == seal.fingerprint(old_key.split()[0]):
            raise SystemExit(
                "zs3: this directory was restored from a backup, so it starts a new cluster. Give"
                " all nodes of the new cluster a new --cluster-secret. To replace one disk of a"
                " running cluster, use an empty directory instead."
            )
        peers = Connections(seal, make_transport(seal))
        blocks = Blocks(data / ".cas", args.fsync, log.disk)
        undo.callback(blocks.close)
        if log.has_crashed:  # its last blocks may not have reached the disk
            blocks.doubt_last_blocks()
        cluster = ManagedCluster(own, log, blocks, peers)
        cluster.credentials = lambda: args.credentials
        cluster.extensions = args.api.extensions
        undo.callback(cluster.peers.close)
        store = ManagedStore(cluster, lock)
        if directory := getattr(args, "data_directory", None):  # `prepare_folder` sets it
            store.check_directory = directory.check
        if not log.members:  # if the node has lost its database, look for its former peers
            args.bootstrap = [*args.bootstrap, *former_addresses(data / ".index")]
        if not had_id_file and log.members and is_clone(cluster):
            # The directory is a copy of a running node's directory, so start over as a new node.
            args.bootstrap = [*args.bootstrap, *(contact.address for contact in log.members)]
            log.forget_all()
            log.set_meta("node", "")
            undo.close()
            (data / ".index" / "anchor").unlink(missing_ok=True)
            (data / ".node_id").unlink()
            return open_node(args)
        if not had_id_file and log.members:
            # The operator has deleted .node_id, and no other node responds with this ID. Keep the
            # data, and let `Forgetting` remove members whose addresses other nodes have taken.
            log.set_meta(ID_WAS_REMOVED, "yes")
        for add_jobs in JOBS:
            add_jobs(store, args)
        with contextlib.suppress(Corrupted, *MALFORMED):  # the node repairs itself once it runs
            for bucket in log.buckets().values():
                args.api.load_needed(args.api, bucket["settings"])
        undo.pop_all()  # success, so everything stays open
    args.api.shared_accounts = ClusterAccounts(cluster)
    add_steps(args.api)
    accept_handshakes(args.api)
    args.api.add_steps(RELOADED, functools.partial(revoke_secret, seal, args))
    return store


def is_write(traits: Traits) -> bool:
    """Return whether a request may change something."""
    return traits.method not in ("GET", "HEAD")


def is_from_peer(traits: Traits) -> bool:
    """Return whether a request has exactly the headers that nodes send."""
    return traits.headers == ("host", "x-zs3-seal", "content-length")


def add_steps(api: ServerApi) -> None:
    """Give a server the steps that a node needs, unless it has them."""
    if serve_peer not in api.steps_of(SENT):
        api.step(SENT, is_from_peer)(serve_peer)
        api.step(RECEIVED, is_write, first=True)(note_writer)
        api.step(ANSWERED, is_write)(forget_writer)
