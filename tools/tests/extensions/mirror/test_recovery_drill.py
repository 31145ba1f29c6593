"""Each kind of backup against each kind of loss, with the commands of the backup guide."""

import glob
import os
import shlex
import shutil
import subprocess
import tempfile

import pytest

from support.docs import code_blocks
from support.mirror_scenarios import files_in
from support.mirror_site import Site, contents, run_command
from support.servers import MEMORY
from support.signatures import ADMIN
from zs3_tools.commands import backup as backup_command
from zs3_tools.commands import restore, restore_backup, verify

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        not (MEMORY and shutil.which("restic") and shutil.which("rsync")),
        reason="it needs Linux, restic and rsync",
    ),
]

[ARCHIVE] = code_blocks("docs/guides/backup.md", "sh", "tar --create")
[UNPACK] = code_blocks("docs/guides/backup.md", "sh", "tar --extract")
[RESTORE] = code_blocks("docs/guides/replication.md", "sh", "zs3 restore")
COMMANDS = {
    "backup": backup_command,
    "restore": restore,
    "restore-backup": restore_backup,
    "verify": verify,
}


# What is run each night, and what fills the new directory.
BACKUPS = {
    "zs3 backup": (
        "mkdir -p backups\nzs3 backup backups --data-dir=data",
        "zs3 restore-backup NEWEST --data-dir=data-2",
    ),
    "tar": (ARCHIVE, UNPACK),
    "rsync -a": ("rsync -a --copy-links --delete data/ backup/", "cp --archive backup data-2"),
    "mirror": ("", RESTORE),
    "mirror with versioning": ("", RESTORE),
}
LOSSES = {
    "file": "rm data/photos/ledger data/photos/repo/config",
    "bucket": "rm -r data/photos",
    "disk": 'rm -r "$(readlink data/photos)"',
    "volume": "rm -r data && mkdir data",
    "directory": "rm -r data",
    "rollback": "rm -r data && mv monday data",
}


def restic(repository, *arguments, **options):
    variables = {"PATH": os.environ["PATH"], "RESTIC_PASSWORD": "drill"}
    variables |= {"AWS_ACCESS_KEY_ID": ADMIN[1], "AWS_SECRET_ACCESS_KEY": ADMIN[2]}
    command = ["restic", "--no-cache", "--quiet", f"--repo={repository}", *arguments]
    subprocess.run(command, env=variables, check=True, timeout=300, **options)


@pytest.fixture(scope="module")
def days(tmp_path_factory):
    """The objects on Monday, and on Friday, when restic has pruned Monday's snapshot."""
    top = tmp_path_factory.mktemp("restic")
    restic(top / "repo", "init")
    found = []
    for ledger in (b"Monday", b"Friday's work"):
        restic(top / "repo", "backup", "--stdin", input=os.urandom(50_000))
        restic(top / "repo", "forget", "--keep-last=1", "--prune")
        objects = {str(path.relative_to(top)): body for path, body in files_in(top, "repo").items()}
        found.append(objects | {"ledger": ledger})
    return found


def follow(commands):
    """Run shell commands. Those of zs3 run in this process, which has the test's clock."""
    for line in commands.splitlines():
        if "zs3 " in line:
            variables, _, command = line.partition("zs3 ")
            newest = max(glob.glob("backups/*Z"), default="")
            name, *arguments = shlex.split(command.replace("NEWEST", newest))
            with pytest.MonkeyPatch.context() as patch:
                for variable in variables.split():
                    patch.setenv(*variable.split("="))
                code, output = run_command(COMMANDS[name], *arguments)
            assert code == 0, output
        else:
            subprocess.run(["sh", "-ec", line], check=True)


@pytest.mark.heavy_after_first
@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.parametrize("backup", BACKUPS)
def test_the_newest_backup_is_served_after_a_loss(tmp_path, monkeypatch, days, backup, loss):
    back_up, bring_back = BACKUPS[backup]
    options = {} if "mirror" in backup else {"mirror": ""}
    monday, friday = days
    monkeypatch.chdir(tmp_path)
    with tempfile.TemporaryDirectory(dir=MEMORY) as disk, Site(tmp_path) as site:
        site.stop()
        (tmp_path / "mirror-url").write_text(site.url)
        if loss == "disk":
            follow(f"mv data/photos {disk} && ln -s {disk}/photos data")
        site.start(**options)
        if backup != "mirror":
            site.enable_versioning()
        site.put(**monday)
        follow(f"{back_up}\ncp -a data monday")
        follow(bring_back.replace("data-2", "rehearsal"))  # which nobody deletes
        site.put(**friday, **dict.fromkeys(monday.keys() - friday.keys()))
        site.write("shared", b"from another application")
        site.wait()
        follow(back_up)

        site.stop()
        follow(LOSSES[loss])
        if loss != "directory":
            site.start(bucket="", **options)  # nobody has noticed yet
            if "mirror" in backup and loss != "file":
                assert site.problems()

        expected = friday | {"shared": b"from another application"}
        if (backup, loss) == ("mirror", "rollback"):  # the target does not remember deletions
            expected = monday | expected
        for name in ("data-2", "data-3"):
            site.stop()
            follow(bring_back.replace("data-2", name))
            site.data = tmp_path / name
            site.start(**options)
            assert contents(site.here) == expected and not site.status()["problems"]
        if "mirror" in backup:
            site.assert_well(**expected)
        site.clock.seconds = 0.0  # restic signs with the real time
        restic(f"s3:{site.source.url}/photos/repo", "check", "--read-data", "--no-lock")
