"""The walkthroughs work from start to finish, and print what their pages show."""

import os
import re
import shlex
import shutil
import subprocess

import pytest

from support.docs import read
from support.minio_volumes import Old
from support.walkthroughs import UNSHARE, WHEELS, follow

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

PROGRAMS = ("unshare", "ip", "pgrep", "rclone", "curl", "openssl", "git")
VARYING = (
    r"(?<=zs3 )\d+\.(\d+\.\d+|x\.y)",
    r"\d{4}-\d\d-\d\d[-\d :T]+",
    r"[\d.]+ [KMGT]iB",  # also "... KiB"
    r"\d+(%| days| seconds?)",
    r"(?<=passed in )[\d.]+s",
    r'"(?=Enabled)|(?<=Enabled)"',  # only some versions of rclone print these quotes
)
needs_wheels = pytest.mark.skipif(
    not any(WHEELS.glob("awscli-*")), reason=".ci/install has not downloaded the AWS CLI"
)
DENIED = "curl: (22)"  # the only failure that a page may show

# What a page assumes of its reader, and what must hold at its end.
THE_COMMAND = """```console
$ mkdir ~/bin && python3 zs3.py bundle --output=../bin/zs3 > /dev/null
$ PATH=~/bin:$PATH
```
"""
A_CHECKOUT = """```console
$ git init --quiet --initial-branch=main ~/project && cd ~/project
```
"""
NOTHING_IS_EXPOSED = """
```console
$ stat -c %U /proc/$(systemctl show --value --property=MainPID zs3)
zs3
$ runuser -u ann -- env -C / find /etc/zs3 /var/lib/zs3 /var/backups/zs3 -prune -readable
$ journalctl | grep -f <(cut -d: -f3 /etc/zs3/credentials) | wc -l
0
```
"""
# A FUSE mount that nobody serves hangs like a hard NFS mount. This one is beside the README's data
# directory, and /etc/fstab names it directly, through a link, and as the parent of another disk.
A_FROZEN_NAS = """
nas=/home/ann/zs3/nas
mkdir $nas
ln -s $nas /home/link
printf 'nas:/zs3 %s nfs hard,nofail\\n' $nas /home/link /home/link/inner > /etc/fstab
exec 9<> /dev/fuse
mount -cin -t fuse -o fd=9,rootmode=40000,user_id=0,group_id=0,allow_other nas $nas
"""
A_BACKUP_AND_A_RESTORE = """
```console
$ cd ~/zs3 && mkdir backups
$ zs3 backup backups > /dev/null
$ zs3 restore-backup backups/0* --data-dir=restored > /dev/null
$ cat restored/photos/cat.txt
meow
$ zs3 verify restored > /dev/null
$ zs3 status | grep -c ', ready'
1
$ timeout --foreground --signal=KILL 1 ls nas || echo $?
137
```
"""
A_DEVICE = """
mkdir opt opt-work
mount -t overlay -o lowerdir=/opt,upperdir=opt,workdir=opt-work overlay /opt  # it may have Python
mount -t tmpfs -o mode=755 tmpfs /srv
install -d -o ann /opt/zs3 /etc/zs3 /srv/zs3
ln -s /bin/true /usr/local/bin/sync  # sync can take long
"""
A_MINIO_VOLUME = """
mount -t tmpfs -o mode=755 tmpfs /mnt
cp -r {} /mnt/minio
"""
THE_IMPORT_IS_MANAGED_AS_USUAL = """
```console
$ echo reader:viewer:a-long-test-secret >> /etc/zs3/credentials
$ systemctl reload zs3
$ cat_as() { curl -fsS --aws-sigv4 aws:amz:us-east-1:s3 --user "$1" \\
    -H x-amz-content-sha256:UNSIGNED-PAYLOAD http://localhost:9000/uploads//cat; }
$ cat_as viewer:a-long-test-secret
meow
$ runuser -u zs3 -- zs3 restore-backup /var/backups/zs3/*Z --data-dir=/var/lib/zs3/new > /dev/null
$ echo ZS3_DATA_DIR=/var/lib/zs3/new >> /etc/zs3/environment && systemctl restart zs3
$ curl -fs --retry 6 --retry-all-errors -o /dev/null http://localhost:9000/_zs3/ready
$ . ./app-1.env && cat_as "app-1:$AWS_SECRET_ACCESS_KEY"
meow
```
"""


@pytest.fixture(scope="module", autouse=True)
def namespaces():
    for program in PROGRAMS:
        if not shutil.which(program):
            pytest.skip(f"{program} is not installed")
    if subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode:
        pytest.skip("only root can create namespaces")


def masked(output):
    return re.sub("|".join(VARYING), "", output)


def is_shown(printed, shown):
    """Return whether a page shows this output. A line "..." stands for one or more lines."""
    parts = (re.escape(masked(part)) for part in shown.split("\n...\n"))
    return re.fullmatch(r"\s.+".join(parts), masked(printed), re.S)


def surprises(steps):
    """Return the steps that failed, or printed something other than the page shows."""
    return [
        step
        for step in steps
        if (step.status and not step.printed.startswith(DENIED))
        or (step.shown is not None and not is_shown(step.printed, step.shown))
    ]


@pytest.mark.heavy_after_first
@pytest.mark.parametrize(
    "page", [pytest.param("README.md", marks=needs_wheels), "docs/tutorial.md"]
)
def test_a_newcomer_sees_what_the_page_shows(page, tmp_path):
    assumed = "" if page == "README.md" else THE_COMMAND
    steps = follow(assumed + read(page), "ann", tmp_path)
    assert steps and surprises(steps) == []


@pytest.mark.heavy
@needs_wheels
@pytest.mark.skipif(not os.path.exists("/dev/fuse"), reason="it needs FUSE")
def test_the_readme_a_backup_and_a_restore_work_beside_a_frozen_mount(tmp_path):
    page = read("README.md") + A_BACKUP_AND_A_RESTORE
    assert surprises(follow(page, "ann", tmp_path, A_FROZEN_NAS)) == []


@pytest.mark.heavy
@needs_wheels
def test_the_cluster_tutorial_shows_deduplication_and_garbage_collection(tmp_path):
    steps = follow(read("docs/cluster/tutorial.md"), "ann", tmp_path)
    assert surprises(steps) == []
    assert any("36.0 MiB of objects, 12.0 MiB of distinct data" in step.printed for step in steps)


@pytest.mark.heavy
def test_the_server_guide_works_in_order_and_exposes_nothing(tmp_path):
    page = read("docs/guides/deployment.md") + NOTHING_IS_EXPOSED
    assert surprises(follow(page, "root", tmp_path)) == []


@pytest.mark.heavy
def test_a_device_runs_the_lone_file_as_the_appliance_guide_shows(tmp_path):
    steps = follow(read("docs/guides/appliances.md"), "ann", tmp_path, A_DEVICE)
    assert steps and surprises(steps) == []


def sections(guide, *titles):
    """Return the sections of a guide whose titles begin with these words."""
    parts = read(f"docs/guides/{guide}.md").split("\n## ")
    return "\n".join(next(part for part in parts if part.startswith(title)) for title in titles)


@pytest.mark.heavy
def test_the_drop_in_serves_a_minio_volume_with_users_reloads_and_backups(tmp_path_factory):
    minio = Old(tmp_path_factory.mktemp("minio"))
    minio.put_settings("uploads")
    minio.put("uploads/cat", b"meow\n")
    page = (
        sections("deployment", "Install the zs3 command", "Set the admin's password")
        + sections("migrate-from-minio", "Run it with systemd")
        + sections("deployment", "Give an application", "Back up the data")
        + THE_IMPORT_IS_MANAGED_AS_USUAL
    )
    setup = A_MINIO_VOLUME.format(shlex.quote(str(minio.drives[0])))
    assert surprises(follow(page, "root", tmp_path_factory.mktemp("machine"), setup)) == []


@pytest.mark.heavy
def test_fixtures_are_served_from_a_git_checkout(tmp_path):
    page = THE_COMMAND + A_CHECKOUT + read("docs/guides/data-directory.md")
    assert surprises(follow(page, "ann", tmp_path)) == []


@pytest.mark.heavy
def test_wrong_output_and_silent_failures_are_noticed(tmp_path):
    page = "```console\n$ echo 1 intact\n2 intact\n$ false\n$ echo a\na\n$ echo b\n```\n"
    noticed = [step.command for step in surprises(follow(page, "ann", tmp_path))]
    assert noticed == ["echo 1 intact\n", "false\n", "echo b\n"]
