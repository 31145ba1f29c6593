"""Where the copies of a block go, when they suffice, and when a surplus copy may be deleted."""

import os

import pytest

import zs3_dist
from support.stores import raises
from tools.tests.cluster.block_copies import block_of

# --- New blocks ---


def test_an_upload_through_a_node_that_is_behind_sees_whether_the_bucket_exists(copies):
    cluster = copies("---")
    cluster.broken = {("a", "c")}
    cluster.stores["a"].delete_bucket("bucket")
    for _ in "while the node is behind", "once it knows":
        with raises("NoSuchBucket"):
            cluster.upload("c", "key", text := cluster.new_text())
        cluster.run(2)
    assert cluster.holders(text) == ""
    cluster.stores["a"].create_bucket("bucket")
    cluster.upload("c", "key", text)
    assert cluster.objects("b") == {"key": text}


def test_a_block_goes_to_its_three_nodes_and_returns_to_a_node_that_reads_it(copies):
    cluster = copies("----")
    for name in "ad":
        text = cluster.new_text("abc")
        cluster.upload(name, "key", text)
        assert cluster.holders(text) == "abc"
    cluster.path("a", text).unlink()
    assert cluster.objects("d") == {"key": text} and cluster.holders(text) == "bc"
    assert cluster.objects("a") == {"key": text} and cluster.holders(text) == "abc"


def test_another_node_takes_the_copy_of_a_node_that_cannot_store_it(copies):
    cluster = copies("----")
    text = cluster.new_text("abc")
    cluster.garbled = {"c"}
    cluster.upload("d", "key", text)
    assert cluster.holders(text) == "abd"
    cluster.garbled = set()
    text = cluster.new_text("abc")
    cluster.path("a", text).mkdir(parents=True)  # so the file cannot be created
    cluster.upload("a", "key", text)
    cluster.path("a", text).rmdir()
    assert cluster.holders(text) == "bcd"


def test_a_block_with_two_copies_is_acknowledged_reported_and_repaired(copies):
    cluster = copies("---")
    text = cluster.new_text()
    cluster.free_bytes["c"] = 0
    cluster.upload("a", "key", text)
    assert cluster.holders(text) == "ab" and not cluster.ping("a")["complete"]
    cluster.free_bytes.clear()
    assert cluster.run(60, lambda: cluster.holders(text) == "abc")


def test_a_block_is_acknowledged_in_one_zone_only_if_the_other_zone_is_full(copies):
    cluster = copies("xxy")
    text = cluster.new_text()
    cluster.garbled = {"c"}
    with raises("SlowDown"):
        cluster.upload("a", "key", text)
    cluster.garbled = set()
    cluster.free_bytes["c"] = 0
    cluster.upload("a", "key", text)
    assert cluster.holders(text) == "ab"


def test_a_retried_upload_sends_no_block_over_a_slow_link_again(copies):
    cluster = copies("--")
    text = cluster.new_text()
    cluster.upload("a", "key", text)
    node = cluster.stores["a"].cluster
    question = zs3_dist.Question(*node.others(), f"store/{block_of(text)}", b"", lane="store")
    call = zs3_dist.Call(node.peers, question, zs3_dist.BLOCK_SECONDS, print)
    call.finish_in_thread = lambda: None  # in place of the network
    call.lane.enter(call)
    cluster.now += zs3_dist.SLOW_SECONDS + 1
    call.lane.leave(call, zs3_dist.BLOCK_BYTES)
    sent = []
    cluster.tap = lambda _, question: sent.append(question.is_store)
    cluster.upload("a", "key", text)
    assert sent and not any(sent)


# --- Surplus copies ---


@pytest.fixture
def surplus(copies):
    """Four nodes, and the text of an object that has an old surplus copy on the node d."""
    cluster = copies("----")
    text = cluster.new_text("abc")
    cluster.upload("a", "key", text)
    cluster.stores["d"].cluster.blocks.put(block_of(text), text.encode())
    os.utime(cluster.path("d", text), (1, 1))
    return cluster, text


@pytest.mark.parametrize("fault", ["corrupted", "missing"])
def test_a_copy_is_surplus_only_beside_three_verified_regular_copies(surplus, fault):
    cluster, text = surplus
    if fault == "corrupted":
        cluster.path("c", text).write_text(text[::-1])
    else:
        cluster.path("c", text).unlink()
    counts = set()
    cluster.tap = lambda *_: counts.add(len(cluster.holders(text)))
    assert cluster.run(120, lambda: cluster.holders(text) == "abc")
    assert min(counts) == 3


def test_a_surplus_copy_stays_while_two_nodes_cannot_reach_each_other(surplus):
    cluster, text = surplus
    cluster.broken = {("a", "b"), ("b", "a")}
    cluster.run(15)
    cluster.stores["d"].cluster.blocks.put(block_of(text), text.encode())
    cluster.run(15)
    assert cluster.holders(text) == "abcd"


def test_a_surplus_copy_stays_if_another_node_has_just_relied_on_it(surplus):
    cluster, text = surplus
    vouched = []

    def vouch_meanwhile(sender, question):
        if sender == "d" and b'"verify"' in bytes(question.body):
            vouched.append(cluster.stores["d"].cluster.blocks.vouch(block_of(text)))

    cluster.tap = vouch_meanwhile
    assert cluster.run(60, lambda: vouched)
    assert all(vouched) and cluster.holders(text) == "abcd"
