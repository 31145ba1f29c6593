"""Record the system calls with which a real server or command changes its disk."""

import os
import re
import shutil
import subprocess
from typing import NamedTuple

import pytest

from support.servers import ACL, CHANGED, Server

# The kinds of system calls, with their names on all architectures.
KINDS = {
    "flush": "fsync|fdatasync",
    "syncfs": "syncfs",
    "write": "writev?|pwrite64|copy_file_range|ftruncate|fallocate|splice|sendfile",
    "attribute": "[fl]?(set|remove)xattr",
    "date": "utimensat",
    "mode": "f?chmod|fchmodat2?",
    "owner": "[fl]?chown|fchownat",
    "create": "openat",
    "rename": "rename|renameat2?",
    "link": "link|linkat",
    "mkdir": "mkdir|mkdirat",
    "remove": "unlink|unlinkat|rmdir",
    "send": "sendto|sendmsg",
}
KIND = re.compile("|".join(rf"(?P<{kind}>{names})\(" for kind, names in KINDS.items()))
FILE_CHANGES = "write", "attribute", "date", "mode", "owner"
# A trace doesn't show the earlier mode or owner, so leave out the calls that would change nothing.
ONLY_REAL_CHANGES = """
def chmod(path, mode, real=os.chmod, **options):
    if (os.stat(path).st_mode ^ mode) & 0o7777:
        real(path, mode, **options)
def chown(path, user, group, real=os.chown, **options):
    if user not in (-1, os.stat(path).st_uid) or group not in (-1, os.stat(path).st_gid):
        real(path, user, group, **options)
os.chmod, os.chown = chmod, chown
"""


class Call(NamedTuple):
    """A successful system call. It changes its last path. `start` and `end` are line numbers."""

    thread: str
    kind: str
    paths: list[str]
    text: str
    start: int
    end: int


def paths_in(text, top):
    """Return the paths below `top` that a call names."""
    if re.match(r"\w+at2?\(", text):  # join each directory with its relative path
        text = re.sub(r'>, "(?!/)', "/", text)
    elif re.match(r"(p?write|send|\w+xattr)", text):  # the other arguments are data, or its source
        text = text.partition(", ")[0]
    return [*map(os.path.normpath, re.findall(f'["<]({re.escape(str(top))}[^">]*)', text))]


def read_trace(top):
    """Yield the changes below `top`, the flushes and the successful responses, as they ended."""
    unfinished = {}
    for end, line in enumerate(top.with_name("trace").read_text().splitlines()):
        thread, rest = line.split(maxsplit=1)
        if rest.endswith("<unfinished ...>"):
            unfinished[thread] = end, rest
            continue
        start, text = unfinished.pop(thread, (end, ""))
        text, _, result = (text + rest).rpartition(" = ")
        if not (found := KIND.match(text)) or not result[0].isdigit():
            continue
        if found.lastgroup == "create" and "O_CREAT" not in text:
            continue
        is_for_client = '"HTTP/1.1 2' in text and "x-zs3-proof" not in text  # a node greets itself
        if (paths := paths_in(text, top)) or is_for_client:
            yield Call(thread, found.lastgroup, paths, text, start, end)


def traced(top, change=""):
    """Return a program that runs zs3 under strace, for read_trace(top)."""
    if not shutil.which("strace") or subprocess.run(["strace", "true"], check=False).returncode:
        pytest.skip("needs strace, and the permission to use it")
    names = "|".join(KINDS.values())
    log = top.with_name("trace")
    strace = ["strace", "-Dfys400", "--seccomp-bpf", f"--trace=/^({names})$", f"--output={log}"]
    return f"""
import os
if "IS_TRACED" not in os.environ:
    os.execvpe("strace", {strace!r} + sys.orig_argv, os.environ | {{"IS_TRACED": "1"}})
{CHANGED.format(ONLY_REAL_CHANGES + change)}"""


def trace(data, work, change="", flags=("--workers=2", "--extension=object-lock")):
    """Run work(server), and return the server's calls."""
    with Server(ACL, "--fsync", *flags, data=data, prelude=traced(data, change)) as server:
        work(server)
    return [*read_trace(data)]
