"""Type the commands of the guide for a NAS, and compare their output with the guide's."""

import doctest
import re
import subprocess
import tempfile
from pathlib import Path

from nas_check.inside import shell

GUIDE = Path(__file__).resolve().parents[3] / "docs/guides/nas.md"
TRANSCRIPT = re.compile(r"(?ms)^```console\n(.*?)^```$")
COMMAND = re.compile(r"(?m)^\$ (.*)\n((?:(?!\$ ).*\n)*)")  # with its output
END_OF_COMMAND = re.compile(r"\x1e(\d+)\n")
# What the guide expects its reader to have.
DISKS = """
zpool create backup /dev/vda2
mkdir -p /srv /mnt/pool /mnt/backup
mkfs.btrfs -q /dev/vda3 && mount /dev/vda3 /mnt/pool
mkfs.btrfs -q /dev/vda4 && mount /dev/vda4 /mnt/backup
"""
FUNCTIONS = r"""
set -o pipefail
in_another_terminal() {  # print the server's first lines, once it is ready or has failed
    local log=$(mktemp) port=9000
    [[ $* =~ --port=([0-9]+) ]] && port=${BASH_REMATCH[1]}
    "$@" &>"$log" &
    until curl -fs -o /dev/null "localhost:$port/_zs3/ready"; do
        kill -0 $! 2>/dev/null || { cat "$log"; return 1; }
        sleep 1
    done
    cat "$log"
}
stop_servers() { for server in $(jobs -rp); do kill "$server"; done; wait; }
trap stop_servers EXIT
"""


def typed(command: str) -> str:
    """Return the shell code for a command."""
    if command.startswith("zs3 --"):
        return f"in_another_terminal {command}"
    return command


def run() -> bool:
    """Print each command with its output. Return whether all outputs are the guide's."""
    shell(DISKS)
    steps = COMMAND.findall("".join(TRANSCRIPT.findall(GUIDE.read_text())))
    lines = [f"{typed(command)}\nprintf '\\036%d\\n' $?\n" for command, _ in steps]
    with tempfile.TemporaryDirectory() as home:
        bash = ["bash", "-c", "".join(["exec 2>&1", FUNCTIONS, *lines])]
        output = subprocess.run(bash, check=False, cwd=home, stdout=subprocess.PIPE, text=True)
    *results, _ = END_OF_COMMAND.split(output.stdout)
    has_passed = True
    for (command, shown), printed, status in zip(steps, results[::2], results[1::2], strict=True):
        is_right = doctest.OutputChecker().check_output(shown, printed, doctest.ELLIPSIS)
        is_right &= (status != "0") == shown.startswith("zs3: ")  # how an error message begins
        print(f"{'ok' if is_right else 'FAILED':8}$ {command}\n{printed}", end="")
        has_passed &= is_right
    return has_passed
