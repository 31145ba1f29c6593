"""Commands that a cluster does not support give advice that works."""

import pytest

import zs3
from support.patches import patch_zs3
from support.servers import ACL, NODE, Server, distributed
from support.users import Admin
from zs3_tools.commands._restore.destination import Destination
from zs3_tools.commands._restore.options import Options


def test_mc_admin_info_points_to_zs3_status(tmp_path):
    flags = ACL, "--extension=users", *distributed([])
    with Server(*flags, data=tmp_path / "data", prelude=NODE, ready=False) as server:
        assert "`zs3 status`" in Admin(server.client()).call("info").text("Message")


@pytest.mark.parametrize("dry_run", [False, True])
def test_restore_into_a_node_suggests_no_option_that_it_lacks(tmp_path, dry_run):
    (tmp_path / ".node_id").write_text("0" * 40)
    defaults = Options(**dict.fromkeys(Options._fields, False))
    with pytest.raises(OSError, match="Choose another --data-dir") as refusal:
        Destination(defaults._replace(data_dir=str(tmp_path), dry_run=dry_run))
    assert "--distributed" not in str(refusal.value)
    assert [path.name for path in tmp_path.iterdir()] == [".node_id"]


def test_a_node_on_jffs2_names_the_file_system_and_what_to_do(machines, monkeypatch):
    patch_zs3(monkeypatch, "find_mount", lambda _: ("jffs2", "/", "rw"))
    with pytest.raises(SystemExit, match=r"is on JFFS2.* another file system, or .* standalone"):
        machines.start("a")
    zs3.start(data_dir=machines.folder / "a").stop()
