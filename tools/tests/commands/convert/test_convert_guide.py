"""The cluster guide's own commands for converting a server, and the output that it shows."""

import contextlib
import os
import shlex
import signal
import subprocess

import pytest

from ports import reserve_port
from support.backup_site import served_by
from support.client import Client
from support.commands import ZS3, started
from support.docs import code_blocks, read
from support.owners import need
from support.servers import wait_until
from support.signatures import ADMIN
from support.walkthroughs import steps_of
from tools.tests.commands.convert.moving import Move, retention, set_versioning
from zs3_tools._minio.policy.presets import Scope
from zs3_tools.server.accounts import User, changing_accounts

GUIDE = "docs/reference/convert.md"
APP = ("read-write@photos", "photo-app", "photo-app-secret")


def fill(move):
    """Give the old server the data of the guide's example."""
    backups = move.client("backups")
    backups.on_bucket("PUT", headers={"x-amz-bucket-object-lock-enabled": "true"}).ok()
    backups.put("latest", b"x\n", **retention(30)).ok()
    set_versioning(move.s3).ok()
    for number in (1, 2, 3, 1):
        move.s3.put(f"{number}.jpg", os.urandom(number * 100_000)).ok()
    move.s3.delete("3.jpg").ok()
    with changing_accounts(str(move.old)) as accounts:
        accounts.policies["photo-app"] = Scope("read-write", ["photos"]).policy()
        accounts.users["photo-app"] = User(APP[2], ["photo-app"])


@pytest.mark.heavy
def test_the_guide_turns_a_server_into_three_nodes():
    need("openssl")
    section = read(GUIDE).partition("## What is not copied")[0].replace("\n   ", "\n")
    convert, status = (step for step in steps_of(section) if step.shown)
    first, other = code_blocks(GUIDE, "sh", "--data-dir=/var/lib/zs3/node")
    ports = [reserve_port() for _ in range(3)]

    def script(commands, number=0):
        commands = commands.replace("--advertise=10.0.0.2:", f"--advertise=10.0.0.{number + 1}:")
        for host, port in enumerate(ports, 1):
            commands = commands.replace(f"10.0.0.{host}:9000", f"127.0.0.1:{port}")
        commands = commands.replace("/var/lib/zs3/data", str(move.old))
        commands = commands.replace("/var/lib/zs3/node", f"{move.new}{number or ''}")
        variables = f"ZS3_PORT={ports[number]} ZS3_HOST=127.0.0.1"
        function = f'zs3() {{ {shlex.join(ZS3)} "$@"; }}'
        return "bash", "-ec", f"cd {move.top}; export {variables}\n{function}\n{commands}"

    def has_shown_output(step):
        done = subprocess.run(script(step.command), capture_output=True, text=True, check=False)
        output = done.stdout.replace(str(move.old), "/var/lib/zs3/data")
        lines = output.replace(str(move.new), "/var/lib/zs3/node").splitlines()
        return done.returncode == 0 and set(step.shown.splitlines()) - {"..."} <= set(lines)

    with Move() as move, contextlib.ExitStack() as nodes:
        fill(move)
        expected = served_by(move.s3)
        move.stop()
        assert has_shown_output(convert)
        (move.top / "credentials").write_text(":".join(ADMIN))
        for number, commands in enumerate((first, other, other)):
            shell = nodes.enter_context(started(*script(commands, number)))
            nodes.callback(os.killpg, shell.process.pid, signal.SIGTERM)  # the node is its child
        wait_until(lambda: has_shown_output(status), 180)
        with contextlib.closing(Client(ports[2:], "photos")) as s3:
            assert served_by(s3) == expected
        with contextlib.closing(Client(ports[1:2], "photos", APP)) as s3:
            assert len(s3.get("2.jpg").ok().body) == 200_000
