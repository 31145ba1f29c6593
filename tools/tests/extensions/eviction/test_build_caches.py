"""The guide to build caches works with real sccache."""

import contextlib
import json
import random
import re
import shutil
import subprocess
from collections.abc import Iterable
from pathlib import Path

import pytest

from ports import reserve_port
from support.docs import code_blocks
from support.environment import clean_environment
from support.eviction import KIB, MIB, report
from support.servers import Server, reachable, running_program, wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.skipif(
        not all(map(shutil.which, ("sccache", "gcc", "openssl"))),
        reason="it needs sccache, gcc and openssl",
    ),
]

GUIDE = "docs/guides/build-caches.md"
ENTRY_BYTES = 100 * KIB  # of random data, which sccache cannot compress
COMMON = ("parser", "lexer")  # the sources that every build has


def build(server: Server, login: list[str], sources: Iterable[str]) -> dict[str, int]:
    """Compile sources with a new sccache, as a CI job would, and return its statistics."""
    (block,) = code_blocks(GUIDE, "sh", "SCCACHE_BUCKET")
    script = block.replace(":9000", f":{server.port}")
    port = reserve_port()
    variables = clean_environment(
        **dict(re.findall(r"(\w+)=(\S+)", script)),
        AWS_ACCESS_KEY_ID=login[1],
        AWS_SECRET_ACCESS_KEY=login[2],
        AWS_EC2_METADATA_DISABLED="true",
        HOME=str(server.data.parent),
        NO_PROXY="127.0.0.1",
        SCCACHE_SERVER_PORT=str(port),
    )

    def statistics() -> dict[str, int]:
        command = ["sccache", "--show-stats", "--stats-format=json"]
        found = json.loads(subprocess.check_output(command, env=variables))["stats"]
        counts = {
            name: found[f"cache_{name}"] for name in ("writes", "write_errors", "read_errors")
        }
        for name in ("hits", "misses", "errors"):
            counts[name] = sum(found[f"cache_{name}"]["counts"].values())
        return {name: count for name, count in counts.items() if count}

    def has_uploaded() -> bool:
        counts = statistics()
        return counts.get("writes", 0) + counts.get("write_errors", 0) == counts.get("misses", 0)

    foreground = {"SCCACHE_START_SERVER": "1", "SCCACHE_NO_DAEMON": "1"}
    with running_program(["sccache"], env=variables | foreground):
        wait_until(lambda: reachable("127.0.0.1", port))
        for name in sources:
            text = "".join(f"\\x{byte:x}" for byte in random.Random(name).randbytes(ENTRY_BYTES))
            (server.data.parent / "main.c").write_text(f'char data[] = "{text}";\n')
            subprocess.run(["sh", "-ec", script], env=variables, cwd=server.data.parent, check=True)
        wait_until(has_uploaded)
        return statistics()


@pytest.mark.heavy
def test_sccache_writes_five_times_the_size_and_keeps_its_hits(tmp_path: Path) -> None:
    (script,) = code_blocks(GUIDE, "sh", "cat >> credentials")
    subprocess.run(["sh", "-ec", script], cwd=tmp_path, check=True)
    admin, ci, pr = [line.split(":") for line in (tmp_path / "credentials").read_text().split()]
    (transcript,) = code_blocks(GUIDE, "console", "zs3 --evict")
    flags = re.findall(r"--\S+=\S+", transcript.replace("=10G", "=1M"))
    variables = {"ZS3_ACL_FILE": "credentials"}
    with Server(*flags, data=tmp_path / "data", environment=variables) as server:
        assert build(server, ci, COMMON) == {"misses": 2, "writes": 2}
        for number in range(5 * MIB // (5 * ENTRY_BYTES) + 1):
            changed = [f"change-{number}-{index}" for index in range(5)]
            assert build(server, ci, [*COMMON, *changed]) == {"hits": 2, "misses": 5, "writes": 5}
        assert build(server, pr, [*COMMON, "fork"]) == {"hits": 2, "misses": 1, "write_errors": 1}
        with contextlib.closing(server.client("builds", tuple(admin))) as s3:
            status = report(s3)
    assert status["bytes"] <= MIB and not status["problems"]
    assert status["evictions"] * ENTRY_BYTES > 4 * MIB
