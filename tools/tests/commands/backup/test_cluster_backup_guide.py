"""The cluster guide's own commands: a backup of five busy nodes, a rehearsal and a total loss."""

import contextlib
import itertools
import os
import re
import shlex
import shutil
import subprocess
import sys
import threading

import pytest

from ports import reserve_port
from support.backup_site import served_by
from support.client import Client
from support.commands import ZS3, started
from support.docs import code_blocks, read
from support.nodes import BIG, NODES, Process, start_cluster
from support.owners import need
from support.servers import wait_until
from support.signatures import ADMIN
from support.walkthroughs import steps_of

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.skipif(sys.platform != "linux", reason="zs3 backup needs Linux"),
]
GUIDE = "docs/cluster/guide.md"
SECTION = read(GUIDE).partition("## Back up a cluster")[2].partition("\n## ")[0]
BACK_UP, RESTORE = steps_of(SECTION.replace("\n   ", "\n"))
[REHEARSAL] = code_blocks(GUIDE, "sh", "scratch")
[START] = code_blocks(GUIDE, "sh", "ZS3_CLUSTER_SECRET_FILE=cluster-secret zs3")
ACL = f"--acl={':'.join(ADMIN)}"


def churn(s3, stopping):
    """Add one object after another, and delete the third newest."""
    for number in itertools.takewhile(lambda _: not stopping.is_set(), itertools.count()):
        s3.put(f"churn/{number:06}", b"%d" % number * 5000).ok()
        s3.delete(f"churn/{number - 2:06}").ok()


class Drill(contextlib.ExitStack):
    def __init__(self, top):
        super().__init__()
        self.top = top
        self.backups = top / "backups"
        self.backups.mkdir()
        (top / "credentials").write_text(":".join(ADMIN))
        self.other_ports = reserve_port(), reserve_port()  # nothing listens there
        self.callback(self.kill_all)

    def kill_all(self):
        while NODES:
            NODES.pop().kill()

    def client(self, port):
        return self.enter_context(contextlib.closing(Client([port], "photos")))

    def script(self, commands, port):
        """Return a script that runs the guide's commands with this test's paths and port."""
        names = [path.name for path in self.backups.glob("0*")]
        for old, new in {
            "000001-2026-12-29T0300Z": min(names, default=""),
            "/mnt/backups": self.backups,
            "/var/lib/zs3": self.top / "0",
            "10.0.0.1:9000": f"127.0.0.1:{port}",
            "10.0.0.2:9000": f"127.0.0.1:{self.other_ports[0]}",
            "10.0.0.3:9000": f"127.0.0.1:{self.other_ports[1]}",
            "9001": port,
        }.items():
            commands = re.sub(f"(?<=[ =/,]){old}\\b", str(new), commands)
        return (
            f"cd {self.top}; export ZS3_PORT={port} PATH={shlex.quote(os.environ['PATH'])}\n"
            f'zs3() {{ {shlex.join(ZS3)} "$@"; }}\n{commands}'
        )

    def check(self, step, port):
        """Run a command, and compare its output with the guide's."""
        output = subprocess.check_output(
            ["bash", "-ec", self.script(step.command, port)], text=True
        )
        for line in set(step.shown.splitlines()) - {"..."}:
            pattern = re.sub(r"\S*[/\d]\S*( \w+)?( \w+\))?", ".*", line)
            assert re.search(pattern.replace("(", "").replace(")", ""), output), line

    @contextlib.contextmanager
    def serving(self, commands):
        """Run commands of which the last starts a node, and provide a client for that node."""
        port = reserve_port()
        script = self.script(commands, port).replace('"$@"; }', '"$@" >&2; }')
        with started("bash", "-ec", script) as shell:
            s3 = self.client(port)
            wait_until(lambda: s3.unsigned("GET", "/_zs3/ready").status == 200, 120)
            yield s3
            os.killpg(shell.process.pid, 15)  # the node is the shell's child


def without_churn(served):
    """Check that the writer's objects are from one moment, and return everything else."""
    churned = {name: row for name, row in served.items() if name[1].startswith("churn/")}
    numbers = sorted(int(name[1][6:]) for name in churned)
    assert len(numbers) in (2, 3) and numbers == [*range(numbers[0], numbers[-1] + 1)]
    assert all(row["body"] == b"%d" % int(name[1][6:]) * 5000 for name, row in churned.items())
    return {name: row for name, row in served.items() if name not in churned}


@pytest.mark.heavy
def test_the_guide_backs_up_rehearses_and_restores_after_a_total_loss(tmp_path):
    need("openssl")
    with Drill(tmp_path) as drill:
        nodes = start_cluster(tmp_path, 5, ACL, "--no-fsync", "--extension=object-lock")
        s3 = drill.client(nodes[1].port)
        s3.on_bucket("PUT").ok()
        for number in range(10):
            s3.put(f"large/{number}", BIG[number:], x_amz_meta_a="b").ok()
        s3.put("cat.txt", b"meow").ok()
        expected = served_by(s3)
        stopping = threading.Event()
        writer = threading.Thread(target=churn, args=(drill.client(nodes[2].port), stopping))
        writer.start()
        try:
            wait_until(lambda: s3.get("churn/000000").status == 404 and s3.keys("churn/")[1:])
            drill.check(BACK_UP, nodes[0].port)
        finally:
            stopping.set()
            writer.join()

        s3.delete("cat.txt").ok()
        current = served_by(s3)
        with drill.serving(REHEARSAL) as rehearsal:
            assert without_churn(served_by(rehearsal)) == expected
            rehearsal.put("rehearsed", b"").ok()
        shutil.rmtree(drill.backups / "scratch")
        assert served_by(s3) == current

        drill.kill_all()
        for node in nodes:
            shutil.rmtree(node.data)
        drill.check(RESTORE, nodes[0].port)
        with drill.serving(START) as restored:
            secret = f"--cluster-secret={(tmp_path / 'cluster-secret').read_text().strip()}"
            bootstrap = f"--bootstrap=127.0.0.1:{restored.ports[0]}"
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(Process, "program", ZS3)  # with the real derivation of the key
                others = [Process(tmp_path / name, ACL, secret, bootstrap) for name in "12"]
            for node in others:
                node.wait(lambda ping: ping["complete"] and ping["members"] == 3, 180)
            drill.check(BACK_UP, restored.ports[0])
        assert without_churn(served_by(drill.client(others[1].port))) == expected
