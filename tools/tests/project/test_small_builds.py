"""The small build and the appliance guide's build are servers that ordinary clients can use.

.ci/platforms also runs tools/dev/compat.py against both."""

import contextlib
import shlex
import shutil
import subprocess
import sys

import pytest

from support.checksums import checksum
from support.docs import code_blocks
from support.environment import clean_environment
from support.servers import ACL, HERE, Server
from support.signatures import ADMIN

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")]


def build(directory, *options):
    command = [sys.executable, HERE / "tools/trim.py", *options]
    (directory / "zs3.py").write_bytes(subprocess.check_output(command))
    return directory / "zs3.py"


@pytest.fixture(scope="module")
def small(tmp_path_factory):
    return build(tmp_path_factory.mktemp("small"), "--small")


@pytest.fixture(scope="module")
def appliance(tmp_path_factory):
    [recipe] = code_blocks("docs/guides/appliances.md", "sh", "--only")
    options = shlex.split(recipe.partition("trim.py")[2].partition(">")[0])
    return build(tmp_path_factory.mktemp("appliance"), *options)


def refusal(script, *options, **variables):
    command = [sys.executable, script, "--port=0", *options]
    done = subprocess.run(
        command, cwd=script.parent, env=clean_environment(**variables), capture_output=True,
        text=True, timeout=60, check=False,
    )  # fmt: skip
    assert done.returncode and "Traceback" not in done.stderr
    return done.stderr


def test_the_small_build_has_under_7600_lines(small):
    assert small.read_text("utf-8").count("\n") < 7600


@pytest.mark.skipif(not shutil.which("mc"), reason="needs mc")
@pytest.mark.parametrize("name", ["small", "appliance"])
def test_mc_works_and_so_does_the_checksum_of_the_aws_cli(request, name, tmp_path):
    script = request.getfixturevalue(name)
    with Server(ACL, data=tmp_path / "data", script=script, ready=False) as server:
        alias = f"http://{ADMIN[1]}:{ADMIN[2]}@127.0.0.1:{server.port}"
        environment = clean_environment(MC_HOST_own=alias, HOME=str(tmp_path))

        def mc(words):
            return subprocess.check_output(["mc", *words.split()], env=environment, text=True)

        mc("mb own/photos")
        with contextlib.closing(server.client("photos")) as s3:
            s3.put("cat", b"meow", x_amz_checksum_crc64nvme=checksum("CRC64NVME", b"meow")).ok()
        mc("mv own/photos/cat own/photos/2026/cat")
        assert mc("ls --recursive own/photos").endswith(" 2026/cat\n")
        assert mc("cat own/photos/2026/cat") == "meow"
        mc("rb --force own/photos")
    assert not (tmp_path / "data/photos").exists()


def test_the_small_build_serves_no_object_without_its_metadata(small, tmp_path):
    data = tmp_path / "data"
    with Server(ACL, "--bucket=photos", data=data) as full:
        with contextlib.closing(full.client("photos")) as s3:
            etag = s3.put("plain", b"text", x_amz_meta_a="b").ok().etag
            s3.put("large", b"text", cache_control="a" * 8000).ok()
        if not any(data.glob(".meta/photos/*/*")):
            pytest.skip("this file system holds large metadata in extended attributes")
    (data / "photos/copied").write_text("text")
    with (
        Server(ACL, data=data, script=small, ready=False) as server,
        contextlib.closing(server.client("photos")) as s3,
    ):
        assert (s3.get("plain").etag, s3.get("plain").headers["x-amz-meta-a"]) == (etag, "b")
        s3.get("copied").ok()
        assert s3.get("large").error == "NotImplemented"


@pytest.mark.heavy
def test_the_small_build_rejects_what_it_would_have_to_ignore(small, tmp_path):
    assert "--read-only needs the full zs3.py" in refusal(small, "--read-only")
    assert "ZS3_READ_ONLY needs the full zs3.py" in refusal(small, ZS3_READ_ONLY="1")
    assert "your own credentials" in refusal(small, "--host=0.0.0.0")
    assert "hunter2" not in refusal(small, "--acl=writer@photos:app:hunter2")
    (tmp_path / ".node_id").touch()
    assert ".node_id needs the full zs3.py" in refusal(small, f"--data-dir={tmp_path}")


@pytest.mark.parametrize("titles", ["", "Copies"])
def test_a_build_without_a_command_line_says_so(titles, tmp_path):
    assert "no command line" in refusal(build(tmp_path, "--only", titles))
