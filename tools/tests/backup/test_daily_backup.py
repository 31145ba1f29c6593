"""The server guide's backup and restore, typed as they are, after each kind of loss."""

from __future__ import annotations

import shutil
import subprocess

import pytest

from support.docs import read
from support.walkthroughs import UNSHARE, follow, steps_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

PROGRAMS = ("unshare", "ip", "pgrep", "rclone", "curl", "openssl", "/usr/bin/python3")
SET_UP, _, REST = read("docs/guides/deployment.md").partition("## Get one file back")
RESTORE = REST[REST.index("## Restore the backup") : REST.index("### Restore the credentials")]
RESTORE_CREDENTIALS = REST[REST.index("### Restore the credentials") : REST.index("## Next steps")]
BACK_UP = "/etc/cron.daily/zs3-backup"
BUCKET = "/var/lib/zs3/data/uploads"
LOSSES = (f"rm -r {BUCKET}", "rm -r /var/lib/zs3/data", "rm -r /var/lib/zs3 /etc/zs3")


@pytest.fixture(scope="module", autouse=True)
def namespaces():
    if not all(map(shutil.which, PROGRAMS)):
        pytest.skip(f"it needs {', '.join(PROGRAMS)}")
    if subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode:
        pytest.skip("only root can create namespaces")


def typed(*commands):
    return "\n```console\n" + "".join(f"$ {command}\n" for command in commands) + "```\n"


def assert_each_step_succeeds(page, scratch):
    steps = follow(page, "root", scratch)
    assert [step for step in steps if step.status] == []
    endings = [step.printed for step in steps if "zs3 status | tail" in step.command]
    assert set(endings) <= {"Nothing needs attention.\n"}


def test_the_newest_backup_is_served_twice_in_a_row_and_after_each_loss(tmp_path):
    page = SET_UP
    for day, loss in enumerate(("true", "true", *LOSSES)):
        drill = "cp -a /var/lib/zs3/data /var/lib/zs3/restored"  # which nobody has deleted
        page += typed(drill, f"echo {day} | rclone rcat app:uploads/day", BACK_UP, loss)
        page += RESTORE_CREDENTIALS if "/etc/zs3" in loss else ""
        page += RESTORE + typed(f'[ "$(rclone cat app:uploads/day)" = {day} ]')
    assert_each_step_succeeds(page, tmp_path)


def test_no_archive_is_replaced_while_the_data_is_incomplete(tmp_path):
    fails = f"! {BACK_UP} 2> /var/mail && grep -q 'has failed' /var/mail && md5sum -c /var/sums"
    page = SET_UP + typed(
        "md5sum /var/backups/zs3/*.tar > /var/sums",
        # A linked disk drops off.
        f"systemctl stop zs3 && mv {BUCKET} /var/away && ln -s /var/disk {BUCKET}",
        fails,
        f"rm {BUCKET} && mv /var/away {BUCKET}",
        # The data directory is an empty mount point.
        "mount -t tmpfs tmpfs /var/lib/zs3/data",
        fails,
        # The server has started there.
        "chown zs3 /var/lib/zs3/data && systemctl start zs3",
        "curl -fs --retry 6 --retry-all-errors -o /dev/null http://localhost:9000/_zs3/ready",
        fails,
        # The application has written there.
        "echo new | rclone rcat app:uploads/new",
        fails,
        "grep 'is missing' /var/mail && systemctl stop zs3",
        "umount /var/lib/zs3/data",
        # All objects have been removed.
        f"mv {BUCKET}/invoice.txt /var/away",
        fails,
        f"grep 'no objects' /var/mail && mv /var/away {BUCKET}/invoice.txt",
        # An object is corrupted.
        f"touch -r {BUCKET}/invoice.txt /var/date && echo 'Invoice 9999' > {BUCKET}/invoice.txt",
        f"touch -r /var/date {BUCKET}/invoice.txt",
        fails,
    )
    assert_each_step_succeeds(page, tmp_path)


def test_a_damaged_archive_does_not_replace_the_data(tmp_path):
    _, enter, _, switch, *_ = (step.command.strip() for step in steps_of(RESTORE))
    damage = "truncate --size=1500 /var/backups/zs3/latest.tar"
    page = SET_UP + typed(damage, enter, f"! ({switch})", f"grep 1001 {BUCKET}/invoice.txt")
    assert_each_step_succeeds(page, tmp_path)
