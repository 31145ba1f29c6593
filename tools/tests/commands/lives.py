"""An owner who runs the commands of any release for months, and notes the outcome of each."""

import calendar
import contextlib
import datetime
import json
import re
import shlex
import subprocess
from pathlib import Path
from typing import NamedTuple

from support.environment import clean_environment
from support.retention import FIRST_DAY, Saved, rule
from support.servers import program
from zs3_tools.server.accounts import read_accounts

# A process that runs a release's server and commands, each at a given time. A process for each
# command would spend most of its life importing zs3.
MACHINE = """
import contextlib, io, json, time
real_ns, shift_ns = time.time_ns, 0
time.time_ns = lambda: real_ns() + shift_ns
time.time = lambda: time.time_ns() / 1e9
import zs3
running = contextlib.ExitStack()

def run(arguments):
    with contextlib.redirect_stdout(io.StringIO()) as output, contextlib.redirect_stderr(output):
        return zs3.main(arguments), output.getvalue()

def serve(options):
    running.close()
    return options and running.enter_context(zs3.start(**options)).url

with running:
    for seconds, action, argument in map(json.loads, sys.stdin):
        shift_ns = seconds * 10**9 - real_ns()
        print(json.dumps({"run": run, "serve": serve}[action](argument)), flush=True)
"""
ADMIN = "admin:owner:the-owners-secret"


class Outcome(NamedTuple):
    status: int  # the exit status
    warnings: int = 0
    kept: frozenset[str] = frozenset()  # the dates of the backups in the destination


class Step(NamedTuple):
    wanted: Outcome
    found: Outcome
    output: str


class Owner(contextlib.ExitStack):
    """Lives in `top`, which is in memory, in a mount namespace. Paths are relative to `top`.

    A step with an unwanted outcome doesn't end the life, so all releases take the same `steps`.
    """

    def __init__(self, mounts, top: Path, release: Path, last_release: Path) -> None:
        super().__init__()
        self.mounts = mounts
        self.top = top
        self.release = release
        self.last_release = last_release
        self.day = 0
        self.data = "data"
        self.retention = 7, 4, 6  # what the owner wants, whatever the options of a single run
        self.steps: dict[str, Step] = {}
        self.saved: dict[str, list[Saved]] = {}  # what each disk should have
        self.output = ""
        self.enter = ["nsenter", "-m", "-t", str(mounts.pid), "env", "-C", str(top)]
        top.mkdir()
        mounts.run("mount", "-t", "tmpfs", "home", top)
        self.sh("mkdir backups usb")
        self.installed = self.enter_context(contextlib.ExitStack())
        self.install(release)

    def install(self, release: Path) -> None:
        """Stop the server, and use another release from now on."""
        self.installed.close()
        self.machine = self.installed.enter_context(
            subprocess.Popen(
                [*self.enter, *program(MACHINE, release)],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                env=clean_environment(),
                text=True,
            )
        )

    def ask(self, action, argument):
        seconds = calendar.timegm(self.date().timetuple()) + 12 * 3600 + len(self.steps)
        print(json.dumps([seconds, action, argument]), file=self.machine.stdin, flush=True)
        return json.loads(self.machine.stdout.readline())

    def date(self):
        return FIRST_DAY + datetime.timedelta(self.day)

    def days(self, count, step=1):
        """Let `step` days pass before each of `count` turns of a loop."""
        for turn in range(count):
            self.day += step
            yield turn

    def path(self, name):
        return self.mounts.inside(self.top / name)

    def sh(self, command):
        subprocess.run([*self.enter, "sh", "-ec", command], check=True)

    def follow_advice(self):
        """Run each `rm` that the last command has printed. The next step shows if that helps."""
        for arguments in re.findall("`rm ([^`]+)`", self.output):
            assert Path(shlex.split(arguments)[-1]).is_relative_to(self.top)
            self.sh(f"rm -f {arguments}")

    def start(self, data="", **options):
        self.data = data or self.data
        options |= {"data_dir": str(self.top / self.data), "acl": ADMIN}
        port = self.ask("serve", options).rpartition(":")[2]
        self.server_options = "--host=127.0.0.1", f"--port={port}", f"--acl={ADMIN}"

    def stop(self):
        self.ask("serve", None)

    def work(self):
        self.sh(f"mkdir -p {self.data}/notes && echo {self.day} > {self.data}/notes/today")

    def zs3(self, *arguments):
        status, self.output = self.ask("run", arguments)
        return status

    # --- Steps. `wants` is the exit status that the owner expects ---

    def note(self, name, wanted, found):
        label = f"step {len(self.steps)}, day {self.day}: {name}"
        self.steps[label] = Step(wanted, found, self.output)

    def backups(self, destination):
        return sorted(path.name for path in self.path(destination).glob("0*"))

    def back_up(self, destination="backups", *options, wants=0, disk=""):
        status = self.zs3("backup", destination, f"--data-dir={self.data}", *options)
        saved = self.saved.setdefault(disk or destination, [])
        if wants == 0:
            saved.append(Saved(saved[-1].number + 1 if saved else 1, self.date(), True, self.data))
            saved[:] = sorted(rule(saved, *self.retention))
        wanted = frozenset(str(each.day) for each in saved)
        kept = frozenset(name[7:17] for name in self.backups(destination))
        self.note(f"backup {destination}", Outcome(wants, 0, wanted), Outcome(status, 0, kept))

    def restore(self, destination, data, *options, wants=0, serves=True):
        """Restore the newest backup, and usually serve the result."""
        backup = f"{destination}/{self.backups(destination)[-1]}"
        status = self.zs3("restore-backup", backup, f"--data-dir={data}", *options)
        self.note(f"restore-backup {data}", Outcome(wants), Outcome(status))
        if serves:
            self.start(data, extension="users")

    def check_keys(self, *wanted):
        """Expect exactly these stored access keys."""
        found = sorted(read_accounts(str(self.path(self.data))).access_keys())
        self.output = " ".join(found)
        self.note("keys", Outcome(0), Outcome(int(found != sorted(wanted))))

    def remove_user(self, name):
        found = Outcome(self.zs3("users", "remove", name, *self.server_options))
        self.note(f"users remove {name}", Outcome(0), found)

    def check_status(self, warning=""):
        """Expect no warning from `zs3 status`, or only a warning that has this text."""
        status = self.zs3("status", "--json", *self.server_options)
        problems = json.loads(self.output)["problems"]
        self.output = "\n".join(problems)
        others = [text for text in problems if not (warning and warning in text)]
        self.note("status", Outcome(1 if warning else 0), Outcome(status, len(others)))

    def add_user(self, name, wants=0, warnings=0):
        options = "--bucket=notes", f"--env-file={name}.env", *self.server_options
        found = Outcome(self.zs3("users", "add", name, *options), self.output.count("WARNING"))
        self.note(f"users add {name}", Outcome(wants, warnings), found)
