"""What the status and the guide say about nodes whose disks have different sizes."""

import pytest

from zs3_dist import RESERVED_BYTES, block_hash, placement


@pytest.mark.parametrize(
    ("layout", "full", "needs_node"),
    [
        ("-", "a", True),
        ("---", "c", True),
        ("----", "d", False),
        ("----", "cd", True),
        ("xxxy", "d", True),  # three nodes have room, but in only one zone
    ],
)
def test_a_full_node_is_a_problem_only_if_too_few_nodes_have_room(copies, layout, full, needs_node):
    cluster = copies(layout)
    cluster.free_bytes = dict.fromkeys(full, RESERVED_BYTES + 1)
    for name in cluster.stores:
        ping = cluster.ping(name)
        assert sum(row["full"] for row in ping["nodes"]) == len(full)
        assert any("Free space on it, or add a node" in p for p in ping["problems"]) == needs_node


def test_the_status_says_what_to_do_if_the_nodes_with_room_depend_on_one_zone(copies):
    cluster = copies("xxyz")
    cluster.free_bytes["d"] = RESERVED_BYTES
    cluster.run(5)
    [problem] = cluster.ping("a")["problems"]
    assert problem.startswith("Without zone x")
    assert problem.endswith("In another zone, free space or add a node.")


def test_with_a_shared_zone_each_block_takes_only_one_of_two_small_disks():
    small = {1 << 158, 3 << 158}
    large = {0, 2 << 158}
    zones = dict.fromkeys(small, "small") | {node: str(node) for node in large}
    blocks = [block_hash(b"%d" % number) for number in range(100)]

    def small_copies(zones):
        return {len(small & {*placement(block, small | large, zones)[:3]}) for block in blocks}

    assert small_copies({}) == {1, 2}
    assert small_copies(zones) == {1}
