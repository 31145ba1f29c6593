"""A backup and a restore finish while a disk that their arguments don't name hangs."""

import ctypes
import os
import signal
import time

import pytest

from support.backup_site import in_child, inside
from support.mounts import private_mounts
from support.users import Admin
from zs3_tools.commands import backup, restore_backup

pytestmark = pytest.mark.skipif(not os.access("/dev/fuse", os.W_OK), reason="it needs FUSE")


def while_frozen(point, *command):
    """Run a command beside a FUSE mount that nobody serves, and return its output."""
    with private_mounts() as mounts:

        def freeze():
            inside(mounts)()
            options = f"fd={os.open('/dev/fuse', os.O_RDWR)},rootmode=40000,user_id=0,group_id=0"
            assert not ctypes.CDLL(None).mount(b"nas", bytes(point), b"fuse", 0, options.encode())
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(60)

        status, output = in_child(*command, prepare=freeze)
    assert status == 0, output
    return output


@pytest.mark.parametrize("point", ["nas", "data/photos"])
def test_a_restore_touches_no_disk_beside_or_inside_the_old_directory(home, point):
    (home.top / "nas/videos").mkdir(parents=True)
    for link in ("shortcut", "data/videos"):
        (home.top / link).symlink_to(home.top / "nas/videos")
    assert home.back_up() == 0
    Admin(home.s3).add_user("newer")
    command = restore_backup, *home.backups(), f"--data-dir={home.top}/new"
    assert f"now in {home.data}: newer" in while_frozen(home.top / point, *command)


@pytest.mark.heavy
def test_the_data_of_a_disk_that_hangs_is_restored_and_backed_up_again(home):
    Admin(home.s3).add_user("app")
    assert home.back_up() == 0
    home.stop()
    option = f"--data-dir={home.top}/new"
    output = while_frozen(home.data, restore_backup, *home.backups(), option)
    assert f"{home.data} does not respond" in output
    assert f"restore that backup with --old-data-dir={home.data}" in output
    assert "come back from the backup: app" in output
    assert "Backed up 2 objects" in while_frozen(home.data, backup, home.destination, option)


@pytest.mark.slow
def test_a_revoked_key_stays_revoked_if_the_old_disk_has_to_spin_up(home, monkeypatch):
    admin = Admin(home.s3)
    admin.add_user("revoked")
    assert home.back_up() == 0
    admin.call("remove-user", accessKey="revoked").ok()
    admin.add_user("newer")
    home.stop()

    def slow_statvfs(path, statvfs=os.statvfs):
        if path == str(home.data):
            time.sleep(5)
        return statvfs(path)

    (home.top / "other-disk").mkdir()
    command = restore_backup, *home.backups(), f"--data-dir={home.top}/other-disk/new"
    status, output = in_child(
        *command, prepare=lambda: monkeypatch.setattr(os, "statvfs", slow_statvfs)
    )
    assert status == 0, output
    assert f"now in {home.data}: newer\n" in output
    assert "does not respond" not in output
