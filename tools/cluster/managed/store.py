"""The store that a node's server uses, and its status pages."""

import contextlib
import math
import secrets
import threading
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import IO, Any

import zs3
from zs3 import LOG, S3Error, warn_once
from zs3_dist import (
    DISK_ERRORS,
    HASH,
    SLOW_SECONDS,
    Corrupted,
    DistributedStore,
    Message,
    Value,
    checked,
    on_disk,
    pack,
    subjects,
)

from ...server.features.noncurrent_deletions import NoncurrentCheck
from ...server.serving.jobs import run_job, start_thread
from ...server.storage.store import NEEDS, QUOTA
from ...server.storage.versions import APPEND_ONLY, check_appendable
from ..node.phased_cluster import phase_of
from ..node.phases import UNOCCUPIED
from ..status.cluster_status import ClusterStatus
from .abilities import members_without
from .batches import in_batches
from .cluster import ManagedCluster
from .configurations import SHARED_SECONDS, spread_configuration
from .dates import date_after_predecessor
from .removal import answer_removal
from .versions import StoredVersions

type Outcome = S3Error | Mapping[str, str] | None  # of a deletion


def json_page(status: int, page: object) -> zs3.Response:
    """Return a response with a JSON document."""
    return zs3.Response(status, {"Content-Type": "application/json"}, pack(page) + b"\n")


class ManagedStore(DistributedStore):
    """A store that runs the background jobs, keeps versions, and reports on its cluster."""

    cluster: ManagedCluster

    def __init__(self, cluster: ManagedCluster, lock: IO[bytes]) -> None:
        super().__init__(cluster, lock)
        self.overview = cluster.overview
        self.nodes = ClusterStatus(cluster, cluster.overview)
        self.versions: StoredVersions = StoredVersions(self)

    def _needs_revision(self, condition: zs3.Condition) -> bool:
        return super()._needs_revision(condition) or APPEND_ONLY.get()

    def _apply(self, do: str, **fields: Any) -> Message:
        """Like `Cluster.change`, but obey APPEND_ONLY. Each write then needs the field `seen`.

        Versioning can be suspended between the check and the command, which would then replace a
        null version. `seen` excludes a new null version. If there is a null version already, the
        same entry first enables versioning, because no write can be conditional on its bucket."""
        command = {"do": do, **fields}
        for bucket, key in subjects([command]) if APPEND_ONLY.get() else ():
            if key and bucket != zs3.UPLOADS:
                check_appendable(bucket, self.cluster.log.versioning(bucket))
                if self.cluster.log.find(bucket, key, zs3.NULL):
                    setting = {"name": zs3.VERSIONING, "value": zs3.ENABLED}
                    both = [{"do": "set", "bucket": bucket, "key": "", **setting}, command]
                    return checked(self.cluster.change("all", commands=both)["results"][1], fields)
        return super()._apply(do, **fields)

    def _date_after_predecessor(self, bucket: str, key: str, value: Value) -> None:
        date_after_predecessor(self.cluster, bucket, key, value)

    def _deletion(self, bucket: str, key: str, version: str, condition: zs3.Condition) -> Message:
        fields = super()._deletion(bucket, key, version, condition)
        for check in condition.guards:
            if isinstance(check, NoncurrentCheck):
                fields["latest"] = check.latest
        return fields

    def delete_objects(self, bucket: str, wanted: Sequence[zs3.Deletion]) -> list[Outcome]:
        """Delete objects or versions, with several commands if they are large."""
        if len(wanted) <= 1:
            return super().delete_objects(bucket, wanted)
        self.cluster.now()  # fail once for a wrong clock, and not for each key
        with self.cluster.current() as log:
            batches = list(in_batches(log, bucket, wanted))
        outcomes: list[Outcome] = []
        try:
            for batch in batches:
                outcomes += super().delete_objects(bucket, batch)
        except S3Error as error:
            if not outcomes:
                raise
            # The client, its events and its mirror must learn what has been deleted.
            outcomes += [error] * (len(wanted) - len(outcomes))
        return outcomes

    # --- Buckets ---

    def stat_bucket(self, bucket: str) -> zs3.BucketInfo:
        """Return a bucket as it was at most SHARED_SECONDS ago, because the server caches it."""
        cluster = self.cluster
        began, generation = cluster.last_read
        if cluster.reader.arrived < began < cluster.clock() - SHARED_SECONDS:
            cluster.last_read = -math.inf, generation
        return super().stat_bucket(bucket)

    def change(self, bucket: str, key: str, name: str, value: Any, version: str = "") -> None:
        """Set a header, or else a bucket setting, which then holds on every node."""
        super().change(bucket, key, name, value, version)
        is_marker = name.startswith(NEEDS) and name != QUOTA  # the setting that it is for follows
        if not (key or is_marker):
            spread_configuration(self.cluster)

    def nodes_without(self, extension: str) -> list[str]:
        """Return a sentence for each member that is known to lack an extension of this release."""
        return [*members_without(self.cluster, extension)]

    def delete_bucket(self, bucket: str) -> None:
        """Delete a bucket. No node applies its configuration to a new bucket of the same name."""
        super().delete_bucket(bucket)
        spread_configuration(self.cluster)

    # --- Time ---

    def clock_is_wrong(self) -> bool:
        """Return whether this node's clock lacks a quorum's confirmation, so nothing may expire."""
        self.cluster.clocks.look()
        if self.cluster.clocks.refusal():
            warn_once("this node's clock differs from the other nodes', so it expires nothing")
        return not self.cluster.clocks.is_confirmed()

    def clock_corrections(self) -> tuple[float, float]:
        """Return the least and the most that this clock is behind the cluster's time."""
        self.cluster.now()
        return self.cluster.clocks.low_correction, self.cluster.clocks.correction

    def time_record(self) -> str:
        """Return where a cluster's only node notes the jumps of its clock. Otherwise, return ""."""
        self.check_directory()
        path = Path(self.cluster.log.path).with_name("time")
        if not self.cluster.other_voters():
            return str(path)
        path.unlink(missing_ok=True)  # if this node is ever alone again, it would seem like a jump
        return ""

    # --- Jobs and status ---

    def start(self) -> None:
        for job in self.jobs:
            name = job[0].__name__
            start_thread(run_job, name, self._repeat, *job, name=f"zs3-{name}")

    def _repeat(self, step: Callable[[], None], interval: float) -> None:
        """Run a background job until the store is closed."""
        while not self.closing.is_set():
            try:
                self.run_job(step)
            except S3Error as error:
                LOG.debug("%s: %s", step.__name__, error)  # no quorum, or no disk
            except Exception as error:
                if self.closing.is_set():
                    return  # the database has been closed
                is_bug = not isinstance(error, DISK_ERRORS)
                LOG.warning("%s: %s", step.__name__, error, exc_info=is_bug)
            self.closing.wait(min(interval, threading.TIMEOUT_MAX))

    def internal(self, request: zs3.Request) -> zs3.Response:
        """Handle a request below /_zs3/: a status page, a removal, or else a peer's message.

        `zs3.Api.own_routes` has already decided whether the client may use the path."""
        if request.path == "/_zs3/removal":
            return json_page(200, answer_removal(self.cluster, request))
        if request.method not in ("GET", "HEAD"):
            return super().internal(request)
        if HASH.fullmatch(block := request.path.removeprefix("/_zs3/blocks/")):  # for `zs3 backup`
            return zs3.Response(200, {}, bytes(self.cluster.storage.fetch(block)))
        return json_page(*self._page(request))

    def _page(self, request: zs3.Request) -> tuple[int, Message]:
        """Return the HTTP status and the JSON of a status page under /_zs3/."""
        # Compare the whole path, because only this exact path is restricted to admins.
        if request.path == "/_zs3/lost":
            if request.query.get("check") == "true":
                nodes = map(self.cluster.locate, self.cluster.log.members)
                self.cluster.call_all("check_files", {}, nodes)
            return 200, self.nodes.lost_objects()
        if request.path == "/_zs3/key-fingerprint":  # for `zs3 backup`
            return 200, {"fingerprint": self.cluster.peers.seal.fingerprint(secrets.token_hex(8))}
        name, _, argument = request.path.removeprefix("/_zs3/").partition("/")
        if name == "ping" and not argument:
            return 200, self.status()
        if name == "peers" and not argument:
            return 200, {"peers": self.nodes.peers()}
        if name == "providers" and HASH.fullmatch(argument):
            return 200, {"hash": argument, "providers": self._providers(argument)}
        return 404, {"error": "no such page"}

    def _providers(self, block: str) -> list[list[str]]:
        """Return the ID and address of each member that has a block."""
        members = self.cluster.log.members
        answers = self.cluster.call_all("have", {"hashes": [block], "touch": False}, members)
        holders = {node for node, answer in answers.items() if any(on_disk([block], answer))}
        return [contact.as_json() for contact in members if contact.node in holders]

    def status(self) -> Message:
        """Ask all reachable members for their state, and then describe all nodes."""
        self._ask_members()
        return self.nodes.status()

    def _ask_members(self) -> None:
        """Ask all reachable members for their state."""
        cluster = self.cluster
        may_ask_peers = phase_of(cluster) in UNOCCUPIED  # any phase but MERGING and STOPPED
        if may_ask_peers and not cluster.disk.hangs(SLOW_SECONDS):
            with contextlib.suppress(Corrupted):  # the status reports the corruption
                reachable = [other for other in cluster.others() if not cluster.is_down(other)]
                cluster.hello(reachable)

    def cluster_status(self) -> Message:
        """Return the state of all nodes from memory. It contains no bucket or object names."""
        # While someone is watching, `Membership` asks the members for their state more often.
        self.overview.watched_at = self.cluster.clock()
        return self.nodes.status()

    def unready_reason(self) -> str:
        """Return why this node cannot serve both reads and writes now, or "". Does not block."""
        self.overview.watched_at = self.cluster.clock()
        return self.overview.unready_reason()

    def unreplicated_reason(self) -> str:
        """Return why this node is still waiting for its seat or blocks, or "". Does not block."""
        if self.cluster.joining.filled_as == self.overview.membership():
            # Forgotten nodes that return together have a quorum, but lack the survivor's objects.
            return self.overview.removal_problem()
        problem = self.overview.fill_problem()
        return f"This node is still taking its place in the cluster. {problem}".strip()

    def maintenance_reason(self) -> str:
        """Return why the cluster needs this node to keep running, or ""."""
        self._ask_members()  # another node may have stopped a moment ago
        return self.overview.maintenance_reason() or self.nodes.peer_problem()
