"""A mistyped path gets no command that would delete its files or change its owner."""

import os
import subprocess
import sys

import pytest

from support.backup_site import NOBODY, become, in_child
from support.mirror_site import run_command
from zs3_tools.commands import backup, restore_backup


def refusal(module, *arguments):
    code, output = in_child(module, *arguments, prepare=lambda: become(NOBODY))
    assert code == 2, output
    return output


@pytest.mark.skipif(sys.platform != "linux" or os.geteuid(), reason="needs root")
def test_only_a_backup_or_a_new_directory_is_given_to_the_servers_user(home):
    assert home.back_up() == 0 and home.restore() == 0  # this also imports all that they need
    home.stop()
    subprocess.run(["chown", "-R", str(NOBODY), home.data, home.destination], check=True)
    (home.top / "etc").mkdir()
    (home.top / "root").mkdir(0o700)
    (home.top / "root/.ssh").mkdir()

    def refusals(path):
        yield refusal(backup, path, f"--data-dir={home.data}")
        yield refusal(restore_backup, home.backups()[-1], f"--data-dir={path}")

    for name in ("etc", "root", "root/.ssh", "missing/../etc"):
        for output in (*refusals(home.top / name), refusal(restore_backup, home.top / name)):
            assert "chown" not in output and "install -d" not in output

    new = home.top / "etc/Ann's $HOME"
    (command,) = {output.split("`")[1] for output in refusals(new)}
    subprocess.run(command, shell=True, check=True)
    assert [*new.parent.iterdir()] == [new] and new.stat().st_uid == NOBODY


def test_another_applications_locks_are_not_offered_for_deletion(home):
    (home.top / "cache/.locks").mkdir(parents=True)
    code, output = run_command(backup, f"{home.top}/cache", f"--data-dir={home.data}")
    assert code == 2 and "rm -r" not in output
