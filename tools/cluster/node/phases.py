"""A node's phases, and the messages and jobs that each phase allows.

The background jobs publish their state in the objects below, which other code only reads. It leaves
work for the jobs in `Requests`."""

import enum
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from zs3_dist import Contact, SavedFile


@dataclass
class ScrubState:
    """The position and findings of the scrub, which survive a restart."""

    interval: float = math.inf  # --scrub-interval
    after: str | None = None  # the last block that the running pass verified; None between passes
    started: float | None = None  # seconds since the epoch
    finished: float | None = None
    checked: int = 0
    corrupted: int = 0
    repaired: int = 0


@dataclass
class AuditState:
    """What `Audit` has established."""

    is_rechecking: bool = False  # whether a check is running because of a sign of corruption
    file_checks: int = 0  # how many of `Requests.file_checks` a finished check covers
    file_error: str = ""  # why the last check could not look for the block files
    saved: list[SavedFile] = field(default_factory=list)  # see `saved_files`
    has_unreadable: bool = False  # see `unreadable_databases`
    keeps_blocks: bool = False  # whether a saved database may have the only reference to a block


@dataclass
class JoinState:
    """What the jobs are doing to make this node a member with the right log."""

    rejoining: list[str]  # addresses of the nodes to catch up with
    seeks_cluster: bool = False  # whether this node was started with --bootstrap or --discover
    zone: str = ""  # --zone, which counts once it is in the log
    leaves: bool = False  # whether this node is leaving, and so takes no more blocks
    forgets_itself: bool = False  # whether it is leaving because its own ID is in --forget
    has_handed_over: bool = False  # whether the others have its data, so that it must not rejoin
    unsent: list[str] = field(default_factory=list)  # the queues that a leaving node waits for
    stop_reason: str = ""  # why this node serves no more until it restarts: see `Joining.stop`
    merged_versions: int | None = None  # how many a merge has copied; None unless a merge runs
    hint: str = ""  # why this node cannot join yet
    address_problem: str = ""  # set while this node's machine has lost the node's address
    refused: set[str] = field(default_factory=set)  # clusters that this node met and did not join
    dropped: list[Contact] = field(default_factory=list)  # members removed for being unresponsive
    filled_as: str = ""  # the `Overview.membership` for which this disk has received its blocks


@dataclass
class RecoveryState:
    """Why `Recovery` has not repaired the metadata yet."""

    advice: str = ""


@dataclass
class UpgradeState:
    """What `Upgrade` has yet to do with the data of release 1.4 or earlier."""

    epoch: int = 0  # the epoch of that data, until there is a log
    unimported_cluster: str = ""  # the cluster ID of that data, until the log has imported it
    obstacle: Callable[[], str] = str  # returns why clients must wait


@dataclass
class Requests:
    """Work that message handlers and other jobs leave for a background job."""

    to_meet: set[str] = field(default_factory=set)  # addresses of nodes that may have another log
    to_forget: set[int] = field(default_factory=set)  # the nodes in --forget, until they are gone
    is_followed: bool = False  # whether `zs3 nodes remove` asks this node about its own departure
    file_checks: int = 0  # how often `on_check_files` has asked `Audit` for a check
    audit: float = -math.inf  # garbage collection waits for a check that begins after this time


class Phase(enum.Enum):
    """What a node is doing. Several facts can hold at once, and the first of these counts."""

    STOPPED = enum.auto()  # another process has its ID, or it was restored and met another cluster
    MERGING = enum.auto()  # it contributes its changes to another log
    CORRUPTED = enum.auto()  # its metadata needs a repair
    CHECKING = enum.auto()  # it has not verified its metadata since it started
    REJOINING = enum.auto()  # it has decided to give up its log, or replays old entries
    JOINING = enum.auto()  # it is not a member, or a quorum has continued with another log
    UPGRADING = enum.auto()  # it is a member, and the data of release 1.4 is being imported
    SERVING = enum.auto()


# Each group includes the group before it.
AS_MEMBER = (Phase.SERVING, Phase.UPGRADING)
TRUSTED = (*AS_MEMBER, Phase.JOINING)  # in all other phases, the node has *withdrawn*
VERIFIED = (*TRUSTED, Phase.REJOINING)
INTACT = (*VERIFIED, Phase.CHECKING)
UNOCCUPIED = (*INTACT, Phase.CORRUPTED)
ALWAYS = (*UNOCCUPIED, Phase.MERGING, Phase.STOPPED)

# The phases in which a node handles each message, and runs each job. It serves clients only in
# the phase SERVING. While its disk hangs, it rejects all clients and all messages.
PHASES: dict[str, Sequence[Phase]] = {
    # Messages
    "append": TRUSTED,  # accept one entry (Raft's AppendEntries)
    "vote": TRUSTED,  # promise a term (RequestVote)
    "look": TRUSTED,  # send the end of the log, and missing entries (ReadIndex, PreVote)
    "propose": TRUSTED,  # get commands committed
    "reconfigure": (Phase.SERVING,),  # stop using the buckets' cached configurations
    "abilities": ALWAYS,  # name the extensions of its server, and say whether it encrypts
    "copy": TRUSTED,  # offer a snapshot
    "remains": ALWAYS,  # offer the intact rows
    "hello": ALWAYS,  # describe this node
    "pulse": ALWAYS,  # list the requests that make progress
    "forget": ALWAYS,  # take over a new node's --forget
    "hand_over": (Phase.SERVING,),  # begin or cancel this node's departure
    "store": ALWAYS,  # store a block
    "fetch": ALWAYS,  # send a block
    "pull": ALWAYS,  # fetch missing blocks
    "have": ALWAYS,  # say which blocks are here
    "pinned": ALWAYS,  # say which blocks are needed; a node that has withdrawn needs all
    "find": ALWAYS,  # name nodes near a block
    "check": ALWAYS,  # count the copies of blocks
    "check_files": ALWAYS,  # verify the metadata, and look for missing files
    "lost": ALWAYS,  # list the lost blocks
    # Jobs
    "flush": ALWAYS,  # DistributedStore
    "watch_disk": ALWAYS,  # LateWrites
    "check_blocks_when_due": ALWAYS,  # Housekeeping; it waits like a client before it changes any
    "discover": ALWAYS,  # Discovery
    "join": VERIFIED,  # Joining
    "tick": AS_MEMBER,  # Membership
    "gossip_and_remove": TRUSTED,  # Membership
    "probe": UNOCCUPIED,  # Membership
    "note_filled": (Phase.SERVING,),  # Membership
    "apply_forget": TRUSTED,  # Forgetting
    "depart": ALWAYS,  # Departure; while the node has withdrawn, it only discards its findings
    "recover": UNOCCUPIED,  # Recovery
    "audit": INTACT,  # Audit
    "update_side_files": ALWAYS,  # Audit
    "count_bytes": (Phase.SERVING,),  # Audit
    "scrub": AS_MEMBER,  # Scrub
    "reclaim": ALWAYS,  # Reclaim
    "begin": ALWAYS,  # Upgrade
    "send": ALWAYS,  # Upgrade
}
