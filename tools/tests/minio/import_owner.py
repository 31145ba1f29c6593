"""The owner of an import, who types commands into a shell and follows what they print."""

import contextlib
import re
import shlex
import subprocess

from ports import reserve_port
from support.commands import ZS3
from support.environment import clean_environment
from support.real_minio import SECRET
from support.servers import HERE, Program, reachable, wait_until
from support.visits import visit

UNIT = re.search("ExecStart=.*/bin/(zs3.*)", (HERE / "tools/systemd/zs3.service").read_text())[1]


class Refusal(Exception):
    """A server did not start. The message is its log."""


def printed(output, words):
    """Return the first command in the output that has these words."""
    return next(command for command in re.findall("`(.*?)`", output) if words in command)


class Owner:
    """Works in the directory `top`. `zs3` is the installed release's command."""

    def __init__(self, top):
        self.top = top
        self.zs3 = ZS3
        self.port = reserve_port()
        self.variables = {
            "TMPDIR": str(top),
            "ZS3_ACL": f"admin:root:{SECRET}",
            "ZS3_HOST": "127.0.0.1",
            "ZS3_PORT": str(self.port),
            "ZS3_TRUSTED_PROXY": "127.0.0.1",
            "ZS3_WORKERS": "1",
        }

    def shell(self, command):
        return ["bash", "-ec", f'zs3() {{ exec {shlex.join(self.zs3)} "$@"; }}\n{command}']

    def attempt(self, command):
        """Run a command that exits by itself, and return its exit status and its output."""
        done = subprocess.run(
            self.shell(command), cwd=self.top, env=clean_environment(**self.variables),
            capture_output=True, text=True, timeout=120, check=False,
        )  # fmt: skip
        return done.returncode, done.stdout + done.stderr

    def run(self, command, status=0):
        """Return the output of a command that must exit with this status."""
        found, output = self.attempt(command)
        assert found == status, output
        return output

    @contextlib.contextmanager
    def serving(self, command):
        """Yield a server once it is ready. Raises Refusal."""

        def is_ready():
            if server.process.poll() is not None:
                server.kill()
                raise Refusal(server.log)
            with contextlib.suppress(ConnectionError):  # it listens before it checks the data
                is_listening = reachable("127.0.0.1", self.port)
                return is_listening and visit(server, "/_zs3/ready").status == 200

        with Program() as server:
            server.port = self.port
            server.launch(self.shell(command), self.variables, self.top)
            wait_until(is_ready, 120)
            yield server

    def back_up_and_restore(self, old, new):
        """Return the restore's output. The backups go to NEW-backups."""
        backups = f"{new.partition('/')[0]}-backups"
        output = self.run(f"mkdir {backups}; zs3 backup {backups} --data-dir={old}")
        assert "Not in the backup" not in output
        return self.run(f"zs3 restore-backup {backups}/0* --data-dir={new}")

    def node_command(self, output):
        """Return the command that `zs3 convert` has printed for the first node."""
        command = re.search("zs3 --distributed.*", output)[0]
        return command.replace("HOST:PORT", f"127.0.0.1:{self.port}")
