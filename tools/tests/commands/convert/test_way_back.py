"""The cluster guide's own commands for going back to a standalone server."""

import contextlib
import os
import shlex
import signal
import subprocess

import pytest

from ports import reserve_port
from support.client import Client
from support.commands import ZS3, started
from support.docs import CODE_BLOCK, PAGES, read
from support.environment import clean_environment
from support.servers import NODE, Server, distributed, reachable, wait_for_peers, wait_until
from support.versions import id_of, set_versioning, versions
from support.walkthroughs import steps_of
from support.writes import LOCKABLE, deny_reading, set_legal_hold

HEADING = "## Go back to a standalone server"
ALICE = "admin", "alice", "the-secret-of-alice"


def seen_by_clients(port):
    """Return each version's content and legal hold, newest first, and each bucket's settings."""
    seen = []
    for bucket in ("backups", "photos"):
        with contextlib.closing(Client([port], bucket, ALICE)) as s3:
            seen.append(s3.on_bucket("GET", "versioning").ok().body)
            seen += [s3.on_bucket("GET", name).status for name in ("policy", "object-lock")]
            for row in versions(s3):
                answer = s3.get(row.key, {"versionId": row.id})
                hold = answer.headers.get("x-amz-object-lock-legal-hold")
                seen.append((row.key, answer.status, row.size and answer.body, hold))
    return seen


@pytest.mark.heavy
def test_the_guide_turns_three_nodes_into_a_standalone_server(tmp_path):
    [page] = [page for page in PAGES if HEADING in read(page)]
    section = read(page).partition(HEADING)[2].partition("\n## ")[0].replace("\n   ", "\n")
    [copy] = (step for step in steps_of(section) if step.shown)
    [start] = (code for language, code in CODE_BLOCK.findall(section) if language == "sh")
    (tmp_path / "credentials").write_text(":".join(ALICE))
    port = reserve_port()
    nodes = []

    def localized(text):
        text = text.replace("10.0.0.1:9000", f"127.0.0.1:{nodes[0].port}")
        return text.replace("/var/lib/zs3", str(tmp_path)).replace("SECRET_KEY", ALICE[2])

    def script(commands):
        function = f'zs3() {{ {shlex.join(ZS3)} "$@"; }}'
        preamble = f"cd {tmp_path}; export ZS3_PORT={port} ZS3_HOST=127.0.0.1\n{function}"
        return "bash", "-ec", f"{preamble}\n{localized(commands)}"

    def run_copy():
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        done = subprocess.run(script(copy.command), env=clean_environment(), check=False, **options)
        assert done.returncode == 0, done.stdout
        return done.stdout.splitlines()

    with contextlib.ExitStack() as cluster:
        for name in "123":
            options = f"--acl={':'.join(ALICE)}", "--extension=object-lock", *distributed(nodes)
            nodes.append(
                cluster.enter_context(Server(*options, data=tmp_path / name, prelude=NODE))
            )
        wait_for_peers(nodes)
        backups, photos = (
            cluster.enter_context(contextlib.closing(nodes[1].client(bucket, ALICE)))
            for bucket in ("backups", "photos")
        )
        backups.on_bucket("PUT", headers=LOCKABLE).ok()
        set_legal_hold(backups, "latest", id_of(backups.put("latest", b"x\n"))).ok()
        photos.on_bucket("PUT").ok()
        set_versioning(photos, "Enabled")
        deny_reading(photos, "secret").ok()
        for number in (1, 2, 3, 1):
            photos.put(f"{number}.jpg", os.urandom(number * 100_000)).ok()
        output = run_copy()
        assert set(localized(copy.shown).splitlines()) - {"..."} <= set(output), "\n".join(output)
        photos.delete("3.jpg").ok()  # the clients keep working
        photos.put("2.jpg", b"edited").ok()
        run_copy()
        expected = seen_by_clients(nodes[2].port)
    with started(*script(start)) as shell, contextlib.ExitStack() as running:
        running.callback(os.killpg, shell.process.pid, signal.SIGTERM)  # the server is its child
        wait_until(lambda: reachable("127.0.0.1", port))
        assert seen_by_clients(port) == expected
        (tmp_path / "new-backups").mkdir()
        backup = "zs3 backup new-backups --data-dir=/var/lib/zs3/standalone"
        subprocess.run(script(backup), env=clean_environment(), check=True)
