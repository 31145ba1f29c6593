"""Self-repair when corruption meets another condition: a short log, an upgrade or a full disk."""

import contextlib
import errno
import shutil
from pathlib import Path

import pytest

import zs3
import zs3_dist
from support.patches import patch_cluster
from support.stores import raises
from tools.tests.cluster.disks import Disk
from tools.tests.cluster.machines import Cluster
from zs3_tools.cluster.database import free_space
from zs3_tools.cluster.database.protections import BLOCK_ALL
from zs3_tools.server.features.lifecycle_rules import rules_of
from zs3_tools.server.features.public_access import BLOCKS

PAGE_BYTES = 4096


@pytest.fixture
def nodes(monkeypatch):
    """A function that returns a cluster of some nodes."""
    with contextlib.ExitStack() as stack:
        yield lambda count: stack.enter_context(contextlib.closing(Cluster(monkeypatch, count)))


def disk(cluster, name="a"):
    return Disk(cluster.folder / name)


def change(cluster, name, statement, *values):
    """Change the database of a stopped node."""
    with disk(cluster, name).database() as db:
        assert db.execute(statement, values).rowcount


def compact(cluster, name="a"):
    """Make the log of a stopped node too short for a replay."""
    change(cluster, name, "DELETE FROM log WHERE position < 3")


def pages(cluster, *tables):
    """Return the root pages of these tables of node a, and of their indexes, by offset."""
    query = "SELECT rootpage FROM sqlite_master WHERE tbl_name = ?"
    with disk(cluster).database() as db:
        roots = [root for table in tables for [root] in db.execute(query, [table])]
    data = disk(cluster).records.read_bytes()
    offsets = [(root - 1) * PAGE_BYTES for root in roots]
    return {offset: data[offset : offset + PAGE_BYTES] for offset in offsets}


def write_pages(cluster, contents):
    with open(disk(cluster).records, "r+b") as file:
        for offset, content in contents.items():
            file.seek(offset)
            file.write(content)


def leave_free(cluster, name, size):
    """Let a running node see this much free space on a disk of 1 GiB."""
    cluster.stores[name].cluster.blocks.space = lambda: (size, 1 << 30)


def problems(cluster, name="a"):
    return " ".join(cluster.ping(name)["problems"])


def accept_loss(cluster):
    (cluster.folder / "a/.index/accept-loss").touch()
    assert cluster.run(30, cluster.whole), cluster.describe()


# --- Stale pages ---


def test_stale_rows_do_not_pass_for_current_when_the_settings_are_stale_too(nodes):
    cluster = nodes(1)
    cluster.stop("a")
    compact(cluster)
    stale = pages(cluster, "meta", "versions", "refs")
    cluster.start("a")
    cluster.write("a")
    cluster.stop("a")
    blocks = disk(cluster).blocks()
    write_pages(cluster, stale)
    cluster.start("a", "--gc-grace=1s")
    cluster.run(15)
    assert not cluster.ping("a")["ready"] and "accept-loss" in problems(cluster)
    assert disk(cluster).blocks() == blocks


@pytest.mark.parametrize("has_anchored_summary", [True, False])
def test_stale_rows_do_not_pass_for_current_when_the_settings_are_unreadable(
    nodes, has_anchored_summary
):
    cluster = nodes(1)
    cluster.stop("a")
    compact(cluster)
    stale = pages(cluster, "versions") | dict.fromkeys(pages(cluster, "meta"), bytes(PAGE_BYTES))
    anchor = cluster.folder / "a/.index/anchor"
    earlier_anchor = anchor.read_bytes()
    cluster.start("a")
    cluster.write("a")
    cluster.stop("a")
    write_pages(cluster, stale)
    if not has_anchored_summary:
        anchor.write_bytes(earlier_anchor)
    cluster.start("a")
    cluster.run(5)
    assert not cluster.ping("a")["ready"] and "accept-loss" in problems(cluster)


def test_a_single_node_with_a_short_log_repairs_stale_settings_by_itself(nodes):
    cluster = nodes(1)
    cluster.stop("a")
    compact(cluster)
    stale = pages(cluster, "meta")
    cluster.start("a")
    cluster.write("a")
    cluster.stop("a")
    write_pages(cluster, stale)
    cluster.start("a")
    cluster.settle()


@pytest.mark.parametrize("count", [1, 2])
def test_a_replay_of_a_stale_log_does_not_replace_newer_rows(nodes, count):
    cluster = nodes(count)
    cluster.stop("a")
    stale = pages(cluster, "meta")
    with disk(cluster).database() as db:
        [[end]] = db.execute("SELECT MAX(position) FROM log")
    cluster.start("a")
    cluster.write("a")
    cluster.stop("a")
    change(cluster, "a", "DELETE FROM log WHERE position > ?", end)
    write_pages(cluster, stale)
    cluster.start("a")
    cluster.run(5)
    if count == 1:
        assert not cluster.ping("a")["ready"]
        accept_loss(cluster)
    cluster.settle()


@pytest.mark.parametrize("evidence", ["anchor", "results"])
def test_a_replay_of_a_stale_log_does_not_undo_a_deletion(nodes, evidence):
    cluster = nodes(1)
    cluster.stop("a")
    stale = pages(cluster, "meta", "log", *(["results"] if evidence == "anchor" else []))
    anchor = cluster.folder / "a/.index/anchor"
    earlier_anchor = anchor.read_bytes()
    cluster.start("a")
    cluster.settle()
    cluster.delete("a", "a1")
    del cluster.written["a1"]
    cluster.stop("a")
    write_pages(cluster, stale)
    if evidence == "results":
        anchor.write_bytes(earlier_anchor)
    cluster.start("a")
    cluster.run(5)
    assert not cluster.ping("a")["ready"]
    accept_loss(cluster)
    assert cluster.objects("a") == cluster.written


def test_a_single_node_with_a_stale_database_keeps_its_blocks_after_a_restart_too(nodes):
    cluster = nodes(1)
    cluster.stop("a")
    stale = disk(cluster).records.read_bytes()
    cluster.start("a")
    cluster.write("a")
    cluster.stop("a")
    blocks = disk(cluster).blocks()
    disk(cluster).records.write_bytes(stale)
    for _ in range(2):
        cluster.start("a", "--gc-grace=1s")
        cluster.run(15)
        assert not cluster.ping("a")["ready"] and "accept-loss" in problems(cluster)
        cluster.stop("a")
    assert disk(cluster).blocks() == blocks
    cluster.start("a")
    cluster.run(5)
    accept_loss(cluster)


@pytest.mark.parametrize("then", ["nodes join", "a row is corrupted"])
def test_no_replay_undoes_an_accepted_loss(nodes, then):
    cluster = nodes(1)
    cluster.stop("a")
    stale = pages(cluster, "meta", "log", "results")
    cluster.start("a")
    cluster.settle()
    cluster.write("a")
    cluster.stop("a")
    write_pages(cluster, stale)
    cluster.start("a")
    cluster.run(5)
    accept_loss(cluster)
    for _ in range(3):  # the log passes the stamps of the rows that have survived
        cluster.write("a")
    if then == "nodes join":
        cluster.start("b")
        cluster.start("c")
    else:
        cluster.stop("a")
        change(cluster, "a", "UPDATE results SET result = '{ }' WHERE position = 2")
        cluster.start("a")
    cluster.settle()
    for store in cluster.stores.values():
        assert store.stat_bucket("bucket").settings["publicAccessBlock"] == BLOCK_ALL


def test_a_stale_database_does_not_form_a_quorum_with_a_node_that_is_behind(cluster):
    cluster.stop("c")
    cluster.stop("a")
    stale = disk(cluster).records.read_bytes()
    cluster.start("a")
    cluster.run(5)
    cluster.write("a")
    cluster.stop("a")
    cluster.stop("b")
    disk(cluster).records.write_bytes(stale)
    cluster.start("a")
    cluster.start("c")
    cluster.run(10)
    assert not cluster.ping("a")["ready"] and not cluster.ping("c")["ready"]
    cluster.start("b")
    cluster.settle()


def test_a_restored_database_does_not_get_the_frames_of_the_empty_database(nodes):
    cluster = nodes(1)
    cluster.stop("a")
    path = disk(cluster).records
    found = path.rename(cluster.folder / "found")
    cluster.start("a")
    cluster.run(5)
    advice = problems(cluster)
    found.replace(path)
    cluster.stop("a")
    cluster.start("a")
    cluster.settle()
    assert "stop this node, move its .index/records.db* away" in advice


def test_a_flipped_bit_in_a_rowid_is_not_taken_for_a_newer_row(nodes):
    cluster = nodes(1)
    cluster.stop("a")
    change(cluster, "a", "UPDATE versions SET rowid = rowid | 1 << 40")
    change(cluster, "a", "UPDATE versions SET tail = '{' WHERE key = CAST('a1' AS BLOB)")
    cluster.start("a")
    cluster.settle()


def test_an_entry_that_appears_twice_does_not_keep_a_node_from_starting(nodes):
    cluster = nodes(3)
    cluster.stop("a")
    change(cluster, "a", "DELETE FROM log WHERE position < (SELECT MAX(position) FROM log) - 1")
    with disk(cluster).database() as db:
        db.execute("VACUUM")  # so that the log has only one page
    [(offset, page)] = pages(cluster, "log").items()
    page = bytearray(page)
    assert page[0] == 13  # a leaf: its header has the number of cells, and their offsets follow
    count = int.from_bytes(page[3:5], "big")
    end = 8 + 2 * count
    page[3:5] = (count + 1).to_bytes(2, "big")
    page[end : end + 2] = page[end - 2 : end]
    write_pages(cluster, {offset: page})
    cluster.start("a")
    cluster.settle()


def test_a_loss_of_unknown_extent_blocks_public_access(nodes):
    cluster = nodes(1)
    cluster.stop("a")
    compact(cluster)
    stale = pages(cluster, "buckets")
    cluster.start("a")
    cluster.stores["a"].create_bucket("another", {})
    cluster.stop("a")
    write_pages(cluster, stale)
    cluster.start("a")
    cluster.run(5)
    advice = problems(cluster)
    accept_loss(cluster)
    settings = cluster.stores["a"].stat_bucket("bucket").settings
    assert all(zs3.is_blocked(settings, block) for block in BLOCKS)
    assert "bucket configurations: unknown" in advice


def test_the_loss_of_a_known_object_blocks_public_access_too(nodes):
    cluster = nodes(1)
    cluster.stop("a")
    compact(cluster)
    change(cluster, "a", "UPDATE versions SET tail = '{' WHERE key = CAST('a1' AS BLOB)")
    cluster.start("a")
    cluster.run(5)
    accept_loss(cluster)
    settings = cluster.stores["a"].stat_bucket("bucket").settings
    assert all(zs3.is_blocked(settings, block) for block in BLOCKS)


def test_an_accepted_loss_does_not_bring_back_a_lifecycle_rule(nodes):
    cluster = nodes(1)
    rule = "<ID>all</ID><Filter/><Status>Enabled</Status><Expiration><Days>1</Days></Expiration>"
    rules = f"<LifecycleConfiguration><Rule>{rule}</Rule></LifecycleConfiguration>"
    cluster.stores["a"].change("bucket", "", "lifecycle", rules)
    assert rules_of(cluster.stores["a"].stat_bucket("bucket"))
    cluster.stop("a")
    compact(cluster)
    stale = pages(cluster, "buckets")
    cluster.start("a")
    cluster.stores["a"].change("bucket", "", "lifecycle", "")
    cluster.stop("a")
    write_pages(cluster, stale)
    cluster.start("a")
    cluster.run(5)
    accept_loss(cluster)
    bucket = cluster.stores["a"].stat_bucket("bucket")
    assert not rules_of(bucket) and "<Days>1</Days>" in bucket.settings["lifecycle"]


def test_a_deletion_stays_although_it_fails_when_it_is_replayed_on_a_corrupted_node(cluster):
    cluster.stop("c")
    cluster.delete("a", "a1")
    del cluster.written["a1"]
    cluster.stop("b")
    cluster.stop("a")
    with disk(cluster).database() as db:
        query = "SELECT MAX(position) FROM log WHERE entry LIKE '%\"create\"%'"
        [[created]] = db.execute(query)
    for name in "ac":
        change(cluster, name, "DELETE FROM log WHERE position <= ?", created)
        change(cluster, name, "UPDATE buckets SET record = record || ' '")
        cluster.start(name)
    cluster.run(10)
    (cluster.folder / "a/.index/accept-loss").touch()
    assert cluster.run(30, lambda: cluster.ping("a")["ready"])
    assert cluster.objects("a") == cluster.written


def test_a_node_takes_a_vanished_row_from_a_node_that_its_log_cannot_bring_up_to_date(cluster):
    cluster.stop("c")
    cluster.write("a")
    for name in "ab":
        cluster.stop(name)
        change(cluster, name, "DELETE FROM versions WHERE key = CAST('a0' AS BLOB)")
        change(cluster, name, """UPDATE log SET entry = '[]' WHERE entry LIKE '%"a6"%'""")
    for name in "abc":
        cluster.start(name)
    assert cluster.run(60, cluster.whole), cluster.describe()
    cluster.settle()


# --- Upgrades ---


def upgrade_with_invalid_text(cluster, name, table, column, text):
    """Restart a node from a database of release 1.7, in which `text` has a flipped high bit."""
    cluster.stop(name)
    disk(cluster, name).downgrade()
    flipped = bytes([text.encode()[0] | 0x80]) + text.encode()[1:]
    replaced = f"REPLACE({column}, ?, CAST(? AS TEXT))"
    statement = f"UPDATE {table} SET {column} = {replaced} WHERE INSTR({column}, ?)"
    change(cluster, name, statement, text, flipped, text)
    cluster.start(name)


@pytest.mark.parametrize(
    "place",
    [
        ("log", "entry", "a1"),
        ("versions", "head", "size"),
        ("versions", "tail", "["),
        ("buckets", "record", "{"),
        ("meta", "value", "voters"),
        ("meta", "value", "2 "),
    ],
    ids=["log", "row", "blocks", "bucket", "members", "summary"],
)
def test_a_single_node_upgrades_a_database_with_invalid_text(nodes, place):
    cluster = nodes(1)
    upgrade_with_invalid_text(cluster, "a", *place)
    cluster.settle()


@pytest.mark.parametrize(
    "place", [("versions", "head", "size"), ("meta", "value", "voters")], ids=["row", "members"]
)
def test_two_nodes_that_upgrade_with_invalid_text_keep_the_changes_that_only_they_have(
    cluster, place
):
    identities = [cluster.identity(name) for name in "ab"]
    cluster.stop("c")
    cluster.write("a", "b")
    for name in "ab":
        upgrade_with_invalid_text(cluster, name, *place)
    assert [cluster.identity(name) for name in "ab"] == identities
    cluster.start("c")
    cluster.settle()


@pytest.mark.slow
@pytest.mark.parametrize("table", ["versions", "results", "buckets"])
@pytest.mark.parametrize("count", [1, 2])
def test_a_node_that_upgrades_with_an_unreadable_page_keeps_its_id(nodes, count, table):
    cluster = nodes(count)
    identity = cluster.identity("a")
    cluster.stop("a")
    disk(cluster).downgrade()
    write_pages(cluster, dict.fromkeys(pages(cluster, table), bytes(PAGE_BYTES)))
    cluster.start("a")
    cluster.settle()
    assert cluster.identity("a") == identity and cluster.put("a", "next", "x")


# --- Settings ---


def test_a_flipped_digit_in_a_setting_is_corrected_from_a_copy_with_a_flipped_name(nodes):
    cluster = nodes(1)
    term = cluster.stores["a"].cluster.log.term
    cluster.stop("a")
    change(cluster, "a", "UPDATE meta SET value = ? WHERE name = 'term'", f"p{term[1:]}")
    change(cluster, "a", "UPDATE meta SET name = 'copy of tern' WHERE name = 'copy of term'")
    cluster.start("a")
    assert cluster.stores["a"].cluster.log.term == term
    cluster.settle()


def test_a_node_whose_id_and_members_have_vanished_finds_its_id_in_the_anchor(cluster):
    identity = cluster.identity("c")
    cluster.stop("c")
    change(cluster, "c", "DELETE FROM meta WHERE name GLOB '*node' OR name GLOB '*members'")
    cluster.start("c")
    assert cluster.identity("c") == identity
    cluster.settle()


def test_a_leader_that_has_forgotten_its_term_learns_it_from_the_node_that_it_forwards_to(nodes):
    cluster = nodes(2)
    logs = {name: cluster.stores[name].cluster.log for name in "ab"}
    earlier = zs3_dist.next_term(logs["a"].term, int(cluster.identity("b"), 16))
    logs["a"].advance_term(earlier)  # so a takes b for the leader, and b takes a
    logs["b"].advance_term(zs3_dist.next_term(earlier, int(cluster.identity("a"), 16)))
    assert cluster.put("a", "next", "x")


def test_the_cluster_is_not_complete_and_says_why_until_a_new_member_votes(nodes, monkeypatch):
    cluster = nodes(2)
    with monkeypatch.context() as patch:
        patch_cluster(patch, "may_become_voter", lambda *_: False)
        cluster.start("c")
        cluster.run(30)
        assert cluster.ping("a")["members"] == 3 and not cluster.ping("a")["complete"]
        assert "admitting a voter. Stop no node" in problems(cluster)
    cluster.settle()
    assert not problems(cluster)


# --- Blocks ---


def test_a_corrupted_block_is_set_aside_after_the_operator_has_deleted_the_directory(nodes):
    cluster = nodes(1)
    [path] = disk(cluster).blocks()
    (cluster.folder / "a/.cas/bad").rmdir()
    path.write_bytes(b"rot")
    with raises("SlowDown"):
        cluster.objects("a")
    cluster.run(5)
    assert cluster.ping("a")["lost_blocks"] == 1
    assert (cluster.folder / "a/.cas/bad" / path.stem).exists()


@pytest.mark.heavy
@pytest.mark.parametrize("part", ["all", "one directory"])
def test_the_cluster_is_not_complete_while_a_node_cannot_look_for_its_blocks(cluster, part):
    cluster.job_errors += (OSError,)  # a running node logs them, and tries again
    directory = disk(cluster, "c").blocks()[0].parent
    shutil.rmtree(directory.parent if part == "all" else directory)
    if part != "all":
        directory.touch()
    assert cluster.run(150, lambda: not cluster.ping("a")["complete"])
    for name in "ac":
        assert "The blocks of c:9000 cannot be read" in problems(cluster, name)
        assert "is full" not in problems(cluster, name)
        assert "Free space" not in problems(cluster, name)
    assert cluster.ping("c")["ready"] == (part != "all")  # without .cas, every write fails
    directory.unlink(missing_ok=True)
    cluster.restart("c")
    cluster.settle()
    assert len(disk(cluster, "c").blocks()) == len(disk(cluster).blocks())


def test_a_block_does_not_count_as_a_copy_while_it_cannot_be_read(nodes, monkeypatch):
    cluster = nodes(1)
    read_bytes = Path.read_bytes

    def failing_read(path):
        if path.suffix == ".blob":
            raise OSError(errno.EBADMSG, "Bad message")
        return read_bytes(path)

    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_bytes", failing_read)
        with raises("SlowDown"):
            cluster.objects("a")
        cluster.run(5)
        assert not cluster.ping("a")["complete"] and "file permissions" in problems(cluster)
    cluster.settle()


@pytest.mark.parametrize("event", ["returns", "is replaced", "is full"])
def test_the_cluster_is_not_complete_while_a_long_upload_lacks_copies(cluster, monkeypatch, event):
    node = cluster.stores["a"].cluster
    change = node.change

    def change_much_later(do, **fields):
        if do == "write":
            if event == "is replaced":
                cluster.stop("c")
                cluster.replace("c")
            if event != "is full":
                cluster.start("c")
            assert cluster.run(60, cluster.whole)
        return change(do, **fields)

    if event == "returns":
        cluster.stop("c")
    if event == "is full":
        leave_free(cluster, "c", zs3_dist.RESERVED_BYTES)
    monkeypatch.setattr(node, "change", change_much_later)
    cluster.upload("a", "long", "long" * 5000)
    assert len(disk(cluster, "c").blocks()) < len(disk(cluster).blocks())
    assert not cluster.ping("a")["complete"] and not cluster.ping("b")["complete"]
    cluster.run(3)
    is_copied = len(disk(cluster, "c").blocks()) == len(disk(cluster).blocks())
    assert is_copied or cluster.ping("a")["under_replicated_blocks"] == 1


def test_a_long_upload_fails_if_the_disks_with_its_blocks_were_replaced(cluster):
    storage = cluster.stores["a"].cluster.storage
    store = storage.store

    def store_slowly(block, data):
        del storage.store
        leave_free(cluster, "a", zs3_dist.RESERVED_BYTES)
        store(block, data)
        leave_free(cluster, "a", 1 << 30)
        for name in "bc":
            cluster.stop(name)
            cluster.replace(name)
            cluster.start(name)
            assert cluster.run(60, cluster.whole)

    storage.store = store_slowly
    with raises("SlowDown"):
        cluster.upload("a", "long", "long" * 5000)
    assert cluster.objects("a") == cluster.written


def test_a_read_only_disk_is_not_called_full(nodes, monkeypatch):
    cluster = nodes(1)
    monkeypatch.setattr(zs3_dist.os, "access", lambda *_: False)
    monkeypatch.setattr(zs3_dist.Blocks, "room", lambda _: zs3_dist.Room.NONE)
    cluster.run(3)
    assert "read-only" in problems(cluster) and "is full" not in problems(cluster)


# --- Full disks ---


@pytest.mark.parametrize("count", [1, 3])
def test_a_requested_check_of_full_nodes_ends_only_when_a_lost_block_is_listed(nodes, count):
    cluster = nodes(count)
    for name in [*cluster.stores]:
        cluster.restart(name, "--gossip-interval-ms=30000")
        leave_free(cluster, name, 2 * zs3_dist.RESERVED_BYTES)
    cluster.settle()
    block = disk(cluster).blocks()[0].name
    for path in cluster.folder.glob(f"*/.cas/*/{block}"):
        path.unlink()
    node = cluster.stores["a"].cluster
    node.call_all("check_files", {}, node.log.members)  # as `zs3 verify` does

    def has_ended():
        return not any(row["repair"]["running"] for row in cluster.ping("a")["nodes"])

    assert cluster.run(30, has_ended)
    assert len(cluster.stores["a"].nodes.lost_objects()["objects"]) == 1


def test_an_intact_block_that_was_set_aside_comes_back_on_a_full_disk(nodes, monkeypatch):
    cluster = nodes(1)
    cluster.stop("a")
    [path] = disk(cluster).blocks()
    path.rename(cluster.folder / "a/.cas/bad" / path.stem)
    monkeypatch.setattr(zs3_dist.Blocks, "space", lambda _: (zs3_dist.RESERVED_BYTES, 1 << 30))
    cluster.start("a")
    cluster.run(5)
    assert cluster.objects("a") == cluster.written


def test_a_full_node_that_starts_corrupted_gives_up_blocks_to_repair_itself(cluster, monkeypatch):
    for key in "wxyz":
        cluster.written[key] = key * (1 << 20)
        assert cluster.put("a", key, cluster.written[key])
    cluster.settle()
    cluster.stop("c")
    change(cluster, "c", "UPDATE versions SET tail = '{' WHERE key = CAST('a1' AS BLOB)")
    full = disk(cluster, "c")
    full.capacity = full.block_bytes() + zs3_dist.RESERVED_BYTES
    space = zs3_dist.Blocks.space

    def limited_space(blocks):
        return (full.free_bytes(), 1 << 30) if blocks.root.parent == full.data else space(blocks)

    monkeypatch.setattr(zs3_dist.Blocks, "space", limited_space)
    cluster.start("c")
    assert cluster.run(30, lambda: cluster.ping("c")["ready"]), cluster.describe()
    assert cluster.objects("c") == cluster.written


def test_mending_a_database_needs_room_for_one_copy_and_says_so(nodes, monkeypatch):
    cluster = nodes(1)
    cluster.stop("a")
    write_pages(cluster, {0: bytes(PAGE_BYTES)})
    path = disk(cluster).records
    before = path.read_bytes()
    inode = path.stat().st_ino
    needed = len(before) + 4 * free_space.SPARE_BYTES
    usage = shutil.disk_usage(path)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=needed - 1))
    with pytest.raises(SystemExit, match=r"needs \d+ MiB of free space\. Free some space"):
        cluster.start("a")
    assert path.read_bytes() == before and not (path.parent / "set-aside").exists()
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=needed))
    cluster.start("a")
    [saved] = path.parent.glob("set-aside/*/records.db")
    assert saved.stat().st_ino == inode  # so the original needs no further space
    cluster.settle()


# --- An intact node meets an accepted loss ---


@pytest.mark.slow
@pytest.mark.parametrize("path", ["snapshot", "merge", "outvoted"])
@pytest.mark.heavy_after_first
def test_an_intact_node_saves_what_it_has_before_it_adopts_a_loss(cluster, path):
    gone = {name: cluster.identity(name) for name in "bc"}
    blocks = set(disk(cluster, "b").blocks())
    cluster.stop("a")
    if path == "merge":  # the logs differ, but the merge sets nothing aside
        cluster.run(10)
        assert cluster.put("b", "new", "text")
    cluster.stop("b")
    cluster.stop("c")
    cluster.start("a", f"--forget={gone['b']},{gone['c']}")
    assert cluster.run(60, cluster.whole)
    end = cluster.stores["a"].cluster.log.applied.position
    cluster.stop("a")
    change(cluster, "a", "DELETE FROM log WHERE position < ?", end if path == "snapshot" else 3)
    change(cluster, "a", "UPDATE versions SET tail = '{' WHERE key = CAST('a1' AS BLOB)")
    cluster.start("a")
    cluster.run(5)
    accept_loss(cluster)
    cluster.replace("c")
    cluster.start("c")
    assert cluster.run(60, cluster.whole)
    cluster.start("b", "--gc-grace=1s")
    assert cluster.run(60, cluster.whole), cluster.describe()
    cluster.run(15)
    assert "a1" not in cluster.objects("b") and blocks <= set(disk(cluster, "b").blocks())
    assert not (cluster.folder / "c/.index/set-aside").exists()
    [marker] = (cluster.folder / "b/.index/set-aside").glob("*/before-loss-*")
    with contextlib.closing(zs3_dist.Log(str(marker.with_name("records.db")))) as saved:
        assert saved.find("bucket", "a1")
    assert "may have what other nodes have lost" in problems(cluster)
    shutil.rmtree(marker.parent)
    assert cluster.run(60, lambda: not blocks <= set(disk(cluster, "b").blocks()))
