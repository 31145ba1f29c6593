"""Type a page's commands into one shell, as its reader would.

The shell has its own network, processes and system directories, so the commands run unchanged,
with port 9000 and /etc, and leave nothing behind. For root, it also has a real systemd."""

import os
import re
import shlex
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest

from support.docs import CODE_BLOCK
from support.servers import HERE, PYTHON_PREFIX

UNSHARE = ["unshare", "--mount", "--net", "--pid", "--mount-proc", "--kill-child"]
PROMPT = re.compile(r"^\$ ((?:.*\\\n)*.*\n)((?:(?!\$ ).*\n)*)", re.MULTILINE)
SERVER = re.compile(r"zs3 \./|python3 zs3\.py --")  # a command that occupies its terminal
WHEELS = HERE / "build/wheels"  # for pip; .ci/install downloads them
END_OF_STEP = re.compile(r"\x1e(\d+)\n")

MACHINE = r"""
set -e
umask 022
mount -t tmpfs tmpfs "$SCRATCH"
cd "$SCRATCH"
mkdir -p upper work bin home/ann/zs3
cp -r "$CLONE"/{zs3.py,zs3_dist.py,LICENSE,README.md,pyproject.toml,tools} home/ann/zs3
[ ! -d "$WHEELS" ] || cp -r "$WHEELS" home/wheels
export PIP_NO_INDEX=1 PIP_FIND_LINKS=/home/wheels PIP_COMPILE=false
cp "$(command -v rclone)" bin
ln -s "$PYTHON_PREFIX/bin/python3" bin
mount -t overlay -o lowerdir=/etc,upperdir=upper,workdir=work overlay /etc
mount --bind bin /usr/local/bin
mount --bind home /home
mount -t tmpfs -o mode=755 tmpfs /var
mkdir -p /var/{lib,log} /etc/cron.daily
export HOME=/home/ann PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
ip link set lo up
useradd --no-create-home ann
chown -R ann /home/ann
"""

AS_ANN = r"""
cd /home/ann/zs3
exec runuser --preserve-environment -u ann -- bash -c "PATH=$PATH; $1"
"""

# systemd knows only the journal and the reader's units, and cannot change the real machine.
AS_ROOT_WITH_SYSTEMD = r"""
for place in /run /tmp /dev/shm /etc/systemd; do mount -n -t tmpfs tmpfs $place; done
chmod 755 /run /etc/systemd
for place in /sys /proc/sys; do mount -n --bind -o ro $place $place; done
for device in /dev/{console,kmsg,tty0}; do
    [ ! -e $device ] || mount -n --bind /dev/null $device
done
mkdir -p /etc/systemd/system /run/{cgroup,units} /var/tmp
cp /lib/systemd/system/systemd-journald.{service,socket} /run/units
for name in sysinit timers multi-user; do echo [Unit] > /run/units/$name.target; done
echo Wants=systemd-journald.service timers.target >> /run/units/multi-user.target
rm -f /etc/machine-id && systemd-id128 new > /etc/machine-id

# In the machine's own cgroup namespace, a mount would reset the options of all cgroups.
unshare --cgroup mount -n -t cgroup2 cgroup2 /run/cgroup
group=$(mktemp -d /run/cgroup/zs3-test-XXXXXX)
chmod 755 "$group"
(
    echo 0 > "$group/cgroup.procs"
    exec unshare --cgroup --ipc --uts --mount --pid --fork sh -ec '
        umount /run/cgroup
        mount -t proc proc /proc
        mount --bind -o ro /proc/sys /proc/sys
        mount -t cgroup2 cgroup2 /sys/fs/cgroup
        exec env -i container=other SYSTEMD_UNIT_PATH=/etc/systemd/system:/run/units \
            SYSTEMD_GENERATOR_PATH=/run/none /lib/systemd/systemd --unit=multi-user.target'
) 2> /run/boot.log &
until [ -S /run/systemd/journal/stdout ]; do
    kill -0 $! || { cat /run/boot.log; exit 1; }
    sleep 0.1
done
systemd=$(pgrep --parent $!)
trap 'kill -KILL $systemd; wait; find "$group" -depth -type d -delete' EXIT
timeout --signal=KILL 230 nsenter --target=$systemd --all bash -c "cd /home/ann/zs3; $1"
"""

FUNCTIONS = r"""
has_reloaded() {  # whether the process's latest reload has found all lines of the file
    journalctl --unit=zs3 | grep "process $1 reloaded" | tail -1 |
        grep -q ": $(wc -l < /etc/zs3/credentials) in force"
}
systemctl() {
    command systemctl "$@" || return
    if [ "$1" = reload ]; then  # a reader types more slowly than the workers reload
        local main=$(command systemctl show --value --property=MainPID zs3)
        for process in $(pgrep --parent $main || echo $main); do
            until has_reloaded $process; do sleep 0.1; done
        done
    fi
}
patiently() {  # repeat the command $1 until its output begins with $2, as a page tells its reader
    local output
    for _ in 1 2 3 4 5; do
        output=$(eval "$1" 2>&1)
        [[ $output == "$2"* ]] && break
    done
    echo "$output"
}
in_another_terminal() {
    "$@" &> ~/terminal &
    disown
    curl -fs --retry 6 --retry-all-errors -o /dev/null http://localhost:9000/_zs3/ready &&
        cat ~/terminal
}
"""


@dataclass
class Step:
    command: str
    shown: str | None  # None if the page doesn't show the output
    printed: str = ""
    status: int | None = None


def steps_of(text: str) -> list[Step]:
    """Return a page's transcripts, the files that it says to save, and the servers it starts."""
    steps = []
    for block in CODE_BLOCK.finditer(text):
        language, code = block.groups()
        introduction = text[: block.start()].rstrip().rpartition("\n\n")[2]
        if language == "console":
            steps += [Step(command, shown) for command, shown in PROMPT.findall(code)]
        elif saved := re.match(r"(?s).*Save this \w+ as `(/.*?|test_.*?)`", introduction):
            steps.append(Step(f"printf %s {shlex.quote(code)} > {saved[1]}\n", None))
        elif SERVER.match(code):
            steps.append(Step(code, None))
    return steps


def typed(step: Step) -> str:
    """Return the shell code for a step."""
    if step.command.startswith("sleep "):
        awaited = step.shown.partition("(")[0].strip()  # the age of a count varies
        return f"patiently {shlex.quote(step.command)} {shlex.quote(awaited)}\n"
    return ("in_another_terminal " if SERVER.match(step.command) else "") + step.command


def follow(text: str, reader: str, scratch: Path, setup: str = "") -> list[Step]:
    """Run a page's steps as the user "root" or "ann", and return them with their results.

    First, root runs the shell code `setup`."""
    steps = steps_of(text)
    script = FUNCTIONS
    for step in steps:
        script += typed(step) + "printf '\\036%d\\n' $?\n"
    if reader == "root" and not os.path.exists("/lib/systemd/systemd"):
        pytest.skip("systemd is not installed")
    if PYTHON_PREFIX.parts[1:2] in (("home",), ("root",)):
        pytest.skip("other users cannot run a Python in a home directory")
    machine = MACHINE + setup + {"ann": AS_ANN, "root": AS_ROOT_WITH_SYSTEMD}[reader]
    variables = {"CLONE": str(HERE), "SCRATCH": str(scratch), "WHEELS": str(WHEELS)}
    variables["PYTHON_PREFIX"] = str(PYTHON_PREFIX)
    output = subprocess.run(
        ["timeout", "--signal=KILL", "540", *UNSHARE, "bash", "-c", machine, "bash", script],
        env=variables | {"PATH": os.environ["PATH"], "LANG": "C.UTF-8"},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    ).stdout
    *results, _ = END_OF_STEP.split(output)
    assert len(results) == 2 * len(steps), output
    for step, printed, status in zip(steps, results[::2], results[1::2], strict=True):
        step.printed = printed
        step.status = int(status)
    return steps
