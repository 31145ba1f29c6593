"""Type a page's commands into one shell, as its reader would.

The shell has its own network, processes and system directories, so the commands run unchanged,
with port 9000 and /etc, and leave nothing behind. Only systemctl is an imitation."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from dataclasses import dataclass
from pathlib import Path

from support.docs import CODE_BLOCK
from support.servers import HERE

UNSHARE = ["unshare", "--mount", "--net", "--pid", "--mount-proc", "--kill-child"]
PROMPT = re.compile(r"^\$ ((?:.*\\\n)*.*\n)((?:(?!\$ ).*\n)*)", re.MULTILINE)
SERVER = re.compile(r"zs3 \./|python3 zs3\.py --")  # a command that occupies its terminal
END_OF_STEP = re.compile(r"\x1e(\d+)\n")

MACHINE = r"""
set -e
umask 022
mount -t tmpfs tmpfs "$SCRATCH"
cd "$SCRATCH"
mkdir -p upper work bin home/ann/zs3
cp -r "$CLONE"/{zs3.py,zs3_dist.py,LICENSE,tools} home/ann/zs3
cp "$(command -v rclone)" bin
mount -t overlay -o lowerdir=/etc,upperdir=upper,workdir=work overlay /etc
mount --bind bin /usr/local/bin
mount --bind home /home
mount -t tmpfs -o mode=755 tmpfs /var
mkdir -p /var/{lib,log} /etc/systemd/system /etc/cron.daily
export HOME=/home/ann PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
ip link set lo up
useradd --no-create-home ann
chown -R ann /home/ann
cd /home/ann/zs3
exec runuser --preserve-environment -u "$READER" -- bash -c "PATH=$PATH; $1"
"""

FUNCTIONS = r"""
setting() { sed -n "s/^$1=//p" /etc/systemd/system/zs3.service; }
has_reloaded() {  # whether the process's latest reload has found all lines of the file
    grep "process $1 reloaded" /var/log/zs3 | tail -1 |
        grep -q ": $(wc -l < /etc/zs3/credentials) in force"
}
systemctl() {
    case $1 in
    enable | start)
        local user=$(setting User)
        install -d -o $user -m $(setting StateDirectoryMode) /var/lib/$(setting StateDirectory)
        env -i -C / PATH=$PATH $(setting Environment) setpriv --reuid=$user --regid=$user \
            --init-groups --no-new-privs $(setting ExecStart) &>> /var/log/zs3 &
        MAINPID=$! ;;
    reload)
        eval "$(setting ExecReload)" || return
        # A reader types more slowly than the workers reload.
        for process in $(pgrep --parent $MAINPID || echo $MAINPID); do
            until has_reloaded $process; do sleep 0.1; done
        done ;;
    stop) kill $MAINPID && wait $MAINPID ;;
    *) return 1 ;;
    esac
}
in_another_terminal() {
    "$@" &> ~/terminal &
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
        elif saved := re.match(r"(?s).*Save this \w+ as `(/.*?)`", introduction):
            steps.append(Step(f"printf %s {shlex.quote(code)} > {saved[1]}\n", None))
        elif SERVER.match(code):
            steps.append(Step(code, None))
    return steps


def follow(text: str, reader: str, scratch: Path) -> list[Step]:
    """Run a page's steps as the user "root" or "ann", and return them with their results."""
    steps = steps_of(text)
    script = FUNCTIONS
    for step in steps:
        script += "in_another_terminal " if SERVER.match(step.command) else ""
        script += step.command + "printf '\\036%d\\n' $?\n"
    variables = {"CLONE": str(HERE), "SCRATCH": str(scratch), "READER": reader}
    output = subprocess.run(
        ["timeout", "--signal=KILL", "240", *UNSHARE, "bash", "-c", MACHINE, "bash", script],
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
