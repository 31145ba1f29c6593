"""The commands of the appliance guide work with both builds that it offers."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys

import pytest

from ports import reserve_port
from support.client import Client
from support.docs import code_blocks
from support.servers import HERE, running_program, wait_until
from support.signatures import ADMIN

GUIDE = "docs/guides/appliances.md"

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(os.name == "nt" or not shutil.which("curl"), reason="needs sh and curl"),
]


def one_file_with_everything(directory):
    program = directory / "zs3.pyz"
    subprocess.run([sys.executable, HERE / "zs3.py", "bundle", f"--output={program}"], check=True)
    return program


def trimmed(directory):
    (commands,) = code_blocks(GUIDE, "sh", "trim.py")
    commands = commands.replace("python3 tools/", f"{sys.executable} {HERE}/tools/")
    subprocess.run(["sh", "-ec", commands], cwd=directory, check=True)
    return directory / "trimmed/zs3.py"


@pytest.mark.parametrize("build", [one_file_with_everything, trimmed])
def test_a_build_starts_passes_the_check_and_stores_an_object(build, tmp_path):
    program = build(tmp_path)
    port = reserve_port()
    (tmp_path / "credentials").write_text(":".join(ADMIN))
    (start,) = code_blocks(GUIDE, "sh", "ZS3_ACL_FILE")
    start = start.replace("/etc/zs3/", f"{tmp_path}/").replace("/srv/zs3", f"{tmp_path}/data")
    start = start.replace(" zs3 ", f" exec {sys.executable} {program} --host=127.0.0.1 ")
    (transcript,) = code_blocks(GUIDE, "console", "/_zs3/ready")
    check, _, shown = transcript.removeprefix("$ ").replace("9000", str(port)).partition("\n")
    environment = os.environ | {"ZS3_PORT": str(port), "NO_PROXY": "localhost"}

    def run(command):
        return subprocess.run(
            command, shell=True, env=environment, capture_output=True, text=True, check=False
        )

    with running_program(["bash", "-c", start], env=environment):
        wait_until(lambda: run(check).stdout == shown)
        assert run(f"{sys.executable} {program} --check").returncode == 0
        with contextlib.closing(Client([port], "photos")) as s3:
            s3.on_bucket("PUT").ok()
            s3.put("cat.txt", b"meow").ok()
    assert (tmp_path / "data/photos/cat.txt").read_bytes() == b"meow"
