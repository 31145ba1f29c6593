"""The server guide's backup and restore, typed as they are, after each kind of loss."""

import shutil
import subprocess

import pytest

from support.docs import code_blocks, read
from support.walkthroughs import UNSHARE, follow, steps_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

GUIDE = "docs/guides/deployment.md"
PROGRAMS = ("unshare", "ip", "pgrep", "rclone", "curl", "openssl")
SET_UP, _, REST = read(GUIDE).partition("## Restore the backup")
CHOOSE, RESTORE = (step.command.strip() for step in steps_of(REST.partition("## Next steps")[0]))
[SWITCH] = code_blocks(GUIDE, "sh", "data-2 >>")
[NEW_MACHINE] = code_blocks(GUIDE, "sh", ".included")
[OLD_ARCHIVE] = code_blocks("docs/upgrading.md", "sh", "latest.tar")
[TAR] = code_blocks("docs/guides/backup.md", "sh", "tar --create")
BACK_UP = "systemctl reset-failed && systemctl start zs3-backup"
WAIT = "curl -fs --retry 6 --retry-all-errors -o /dev/null http://localhost:9000/_zs3/ready"
IS_WELL = "ZS3_ACL_FILE=/etc/zs3/credentials zs3 status"
TOP = "/var/lib/zs3"


@pytest.fixture(scope="module", autouse=True)
def namespaces():
    if not all(map(shutil.which, PROGRAMS)):
        pytest.skip(f"it needs {', '.join(PROGRAMS)}")
    if subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode:
        pytest.skip("only root can create namespaces")


def typed(*commands):
    lines = "\n".join(commands).splitlines()
    return "\n```console\n" + "".join(f"$ {line}\n" for line in lines if line) + "```\n"


def restored_as(name):
    """Return the commands that restore the newest backup, and switch to it."""
    return typed(CHOOSE, RESTORE, SWITCH, WAIT).replace("data-2", name)


def has(key, text):
    return f'[ "$(rclone cat app:uploads/{key})" = "{text}" ]'


def assert_each_step_succeeds(page, scratch):
    assert [step for step in follow(page, "root", scratch) if step.status] == []


@pytest.mark.heavy
def test_the_newest_backup_is_served_after_a_rehearsal_and_after_each_loss(tmp_path):
    page = SET_UP + typed(CHOOSE, RESTORE.replace("data-2", "rehearsal"))  # nobody deletes it
    current = "data"
    for day, loss in enumerate(("uploads/day", "uploads", "")):
        page += typed(f"echo {day} | rclone rcat app:uploads/day", BACK_UP)
        page += typed(f"rm -r {TOP}/{current}/{loss}")
        current = f"data-{day + 2}"
        page += restored_as(current) + typed(has("day", day), IS_WELL)
    page += typed(
        BACK_UP,
        # The machine is lost, and the new machine gives the server's user another ID.
        "systemctl disable --quiet --now zs3 zs3-backup.timer",
        CHOOSE,
        f'cp -a "$backup" /var/ && rm -r {TOP} /etc/zs3 /var/backups/zs3',
        "usermod --uid 777 zs3 && groupmod --gid 777 zs3",
        "mkdir /var/backups/zs3 && mv /var/0*Z /var/backups/zs3",
        NEW_MACHINE,
    )
    page += restored_as("data-2") + typed(has("day", 2), BACK_UP, IS_WELL)
    assert_each_step_succeeds(page, tmp_path)


@pytest.mark.heavy
def test_a_disk_that_was_mounted_at_a_bucket_hides_nothing_after_a_remount(tmp_path):
    mount = f"mount --bind /run/disk {TOP}/data/uploads"
    page = SET_UP + typed(
        f"systemctl stop zs3 && cp -a {TOP}/data/uploads /run/disk && rm {TOP}/data/uploads/*",
        f"{mount} && systemctl start zs3 && {WAIT} && {BACK_UP}",
        # While the disk is missing, the backup fails.
        f"systemctl stop zs3 && umount {TOP}/data/uploads",
        f"! ({BACK_UP}) && ls -d /var/backups/zs3/*-incomplete",
        f"{mount} && rm /run/disk/invoice.txt",
    )
    page += restored_as("data-2") + typed(
        "echo later | rclone rcat app:uploads/later",
        f"systemctl stop zs3 && umount {TOP}/data/uploads && {mount}",  # as after a reboot
        f"systemctl start zs3 && {WAIT}",
        has("invoice.txt", "Invoice 1001"),
        has("later", "later"),
        BACK_UP,
        IS_WELL,
        # An archive of the earlier releases' script can still be restored.
        f"(cd {TOP} && {TAR.strip().replace('=data ', '=data-2 ')})",
        f"mv {TOP}/backup.tar /var/backups/zs3/latest.tar",
        (OLD_ARCHIVE + SWITCH).replace("data-2", "data-3"),
        WAIT,
        has("later", "later"),
    )
    assert_each_step_succeeds(page, tmp_path)
