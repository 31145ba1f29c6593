"""Snapshots and compaction keep everything that later commands and merges rely on."""

import zs3_dist
from support.cluster_logs import NODES, commit, content, new_log, write
from zs3_tools.cluster.node.members import DROPPED, note_id


def test_a_snapshot_has_every_row_stamp_and_shared_setting(tmp_path):
    with new_log(tmp_path / "source") as source, new_log() as copy:
        write(source, content("a"))
        write(source, {"info": {}, "inline": "YQ=="}, "small")
        source.insert("imports", "bucket", "key", "ballot")
        source.flush(lossy="3", unstamped="1")
        source.export(f"{tmp_path}/snapshot")
        copy.install(f"{tmp_path}/snapshot")
        for [table] in source.rows("SELECT name FROM sqlite_master WHERE type = 'table'"):
            columns = "rowid, *" if table in ("buckets", "versions") else "*"
            query = f"SELECT {columns} FROM {table}"
            assert set(copy.rows(query)) == set(source.rows(query)) != set(), table


def test_compaction_keeps_the_results_of_merges_marks_and_notes(monkeypatch):
    monkeypatch.setattr(zs3_dist, "BATCH", 1)
    monkeypatch.setattr(zs3_dist, "KEPT_BYTES", 0)
    kept = ["bring change 1", f"{zs3_dist.MARK}1", note_id(NODES[0], DROPPED)]
    with new_log() as log:
        for identity in *kept, "ordinary", "later", "last":
            commit(log, "none", id=identity)
        assert log.results([*kept, "ordinary"]).keys() == set(kept)
