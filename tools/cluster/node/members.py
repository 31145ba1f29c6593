"""The commands that change the member list, and the choice of the voters."""

import secrets

import zs3_dist
from zs3_dist import (
    Log,
    Member,
    Message,
    Steps,
    change_members,
    command,
    count_zones,
    ids,
    new_command,
    node_hex,
    spread,
)

SAFE_ZONES = 3  # with fewer zones, one of them has half of the voters or more
MAX_FORMER = 20  # removed nodes whose addresses are kept


@command("join")
def do_join(log: Log, node: str, address: str) -> Message:
    """Add a member, or change its address.

    A new member replaces any member at the same address, which must have lost its disk."""
    if int(node, 16) not in log.member_ids:
        do_leave(log, [node_hex(each.node) for each in log.members if each.address == address])
    # Forget why the node was removed (`note_id`), and which changes it has brought from another
    # cluster (`Merge`). Both are stored as the results of commands whose IDs have this prefix.
    prefix = f"bring {node}"
    log.rows("DELETE FROM results WHERE id BETWEEN ? AND ?", prefix, f"{prefix}~")  # ~ sorts last
    former = {other: removal for other, removal in log.former.items() if other != node}
    return change_members(log, members={**log.record["members"], node: address}, former=former)


@command("vote")  # the name in stored logs; it is unrelated to the message "vote"
def do_admit(log: Log, node: str) -> Message:
    """Make a member a voter, unless there are already MAX_VOTERS."""
    voters = {*log.voters, int(node, 16)}
    if len(voters) <= zs3_dist.MAX_VOTERS and voters <= log.member_ids and voters != log.voters:
        change_members(log, voters=sorted(map(node_hex, voters)))
    return {}


@command("zone")
def do_set_zone(log: Log, node: str, zone: str) -> Message:
    """Record a member's zone. An empty name removes it."""
    zones = {node_hex(member): name for member, name in log.zones.items()} | {node: zone}
    return change_members(log, zones={member: name for member, name in zones.items() if name})


@command("retire")
def do_retire(log: Log, node: str, epoch: int) -> Message:
    """Make a member stop voting, unless it is the last voter or its decision is out of date.

    `epoch` is the version of the member list on which the member based its decision."""
    voters = log.voters - {int(node, 16)}
    if voters and epoch == log.epoch:
        change_members(log, voters=sorted(map(node_hex, voters)))
    return {}


@command("leave")
def do_leave(log: Log, nodes: list[str]) -> Message:
    """Remove members, unless no voter would be left.

    `former` maps each removed node to its address and to the log position just before its removal.
    Only the latest MAX_FORMER removals are kept."""
    addresses = dict(contact.as_json() for contact in log.members)
    removed = {node: [addresses[node], log.stamp - 1] for node in nodes if node in addresses}
    members = {node: address for node, address in addresses.items() if node not in nodes}
    voters = [node for node in map(node_hex, sorted(log.voters)) if node not in nodes]
    if not voters or not removed:
        return {}
    earlier = {node: removal for node, removal in log.former.items() if node not in removed}
    latest_first = [*removed.items(), *earlier.items()][:MAX_FORMER]
    return change_members(log, members=members, voters=voters, former=dict(latest_first))


def wanted_voters(log: Log, candidate: int = 0) -> set[int]:
    """Return the members that should vote, preferring current voters, and then `candidate`.

    They are spread over the zones. With three zones or more, a majority must survive the loss of
    any one zone. So if the zones have 2, 1 and 1 members, only one member of each zone votes."""
    members = sorted(log.member_ids, key=lambda n: (n not in log.voters, n != candidate, n))
    wanted = spread(members, log.zones)[: zs3_dist.MAX_VOTERS]
    if len(count_zones(wanted, log.zones)) >= SAFE_ZONES:
        # Drop the last member for as long as one zone has half of the votes or more.
        while 2 * max(count_zones(wanted, log.zones).values()) >= len(wanted):
            wanted.pop()
    return set(wanted)


def may_become_voter(log: Log, node: int) -> bool:
    """Return whether a node is a member that should vote, and for which there is a seat."""
    has_seat = node not in log.voters and len(log.voters) < zs3_dist.MAX_VOTERS
    return has_seat and node in wanted_voters(log, node)


def is_surplus_voter(log: Log, node: int) -> bool:
    """Return whether a voter should retire, because its zone has too many voters."""
    if not log.zones or node not in log.voters:
        return False
    wanted = wanted_voters(log)
    # An unwanted voter stays until all wanted members vote, unless there is no free seat for them.
    return node not in wanted and (wanted <= log.voters or len(log.voters) == zs3_dist.MAX_VOTERS)


def tick_and_update_voters(member: Member) -> Steps[None]:
    """Run `Member.tick`, and then let this member begin or stop voting, as `wanted_voters` says."""
    log = member.log
    own = member.own.node
    was_catching_up = log.has_amnesia or member.is_new
    yield from member.tick()
    # The epoch is the version of the member list. Read it before deciding, so that "retire" has no
    # effect if the list changes in the meantime.
    epoch = log.epoch
    silent_voters = ids(member.silent()) & log.voters
    if was_catching_up or silent_voters:
        return  # a change of the voters could now cost the cluster its quorum
    if may_become_voter(log, own):
        yield from member.propose([new_command("vote", node=node_hex(own))])
    elif is_surplus_voter(log, own):
        yield from member.propose([new_command("retire", node=node_hex(own), epoch=epoch)])


DROPPED = "dropped"  # a note that a node was removed for its silence
DISMISSED = "dismissed"  # a note that an operator has removed a dropped node too
LEFT = "left"  # a note that a node had handed over its data when it was removed


def note_id(node: str, note: str) -> str:
    """Return a new command ID that carries a note about a node, such as DROPPED.

    The log stores each command's result under the command's ID, where `has_note` finds the note.
    It keeps IDs that begin with "bring NODE" until that node joins again."""
    return f"bring {node} {note} {secrets.token_hex(4)}"


def has_note(log: Log, node: str, note: str) -> bool:
    """Return whether the log has recorded a note, such as DROPPED, about a node.

    A note is stored as the prefix of a command ID, in the format that `note_id` explains."""
    return bool(log.results_from(f"bring {node} {note}"))
