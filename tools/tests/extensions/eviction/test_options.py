"""--evict: the sizes that it reads, and what it rejects."""

import contextlib
import signal
import sys
from pathlib import Path

import pytest

import zs3
from support.eviction import serving, upload
from support.servers import ACL, Server, run_zs3
from support.versions import set_versioning, state_of
from zs3_tools.program.arguments import read_arguments

SIZES = {
    "1048576": 2**20,
    "1024k": 2**20,
    "10G": 10 * 2**30,
    "10Gi": 10 * 2**30,
    "10GiB": 10 * 2**30,
    " 10 gib": 10 * 2**30,
    "1.5t": 3 * 2**39,
    "10GB": 10**10,
    "2.05mb": 2_050_000,
}
BAD_SIZES = ("", "G", "10", "1048575", "0G", "-1G", "1,5G", "1e9", "2000000.5", "10GG", "80%")
BAD_VALUES = ("clips", "10G", "*=1G", "Clips=1G", "clips/a=1G", "clips=1G,clips=2G")


@pytest.mark.parametrize("option", ["evict", "quota"])
def test_sizes_work_as_people_type_them(option: str) -> None:
    text = ",".join(f"bucket{number}={size}" for number, size in enumerate(SIZES))
    assert [*getattr(read_arguments([f"--{option}={text}"]), option).values()] == [*SIZES.values()]


@pytest.mark.parametrize("value", [*BAD_VALUES, *(f"clips={size}" for size in BAD_SIZES)])
def test_a_bad_value_stops_the_start(value: str) -> None:
    with pytest.raises(ValueError, match="argument --evict"):
        read_arguments([f"--evict={value}"])


@pytest.mark.parametrize(
    "other",
    [
        "--distributed",
        "--read-only",
        "--quota=*=2097151",
        "--acl=append-only@logs+clips/door/:camera:camera-secret",
    ],
)
def test_an_option_that_prevents_eviction_stops_the_start(other: str) -> None:
    with pytest.raises(ValueError, match=r"--evict|Unix"):
        read_arguments(["--evict=clips=1M", other])


def test_harmless_options_are_accepted() -> None:
    keys = "--acl=append-only@clips2:backup:backup-secret,read-write@clips:camera:camera-secret"
    assert read_arguments(["--evict=clips=1M", "--quota=*=1M,clips=2M", keys]).evict
    assert not read_arguments(["--evict=", "--read-only"]).evict


def test_every_way_to_enable_versioning_is_rejected_until_the_option_is_gone(
    tmp_path: Path,
) -> None:
    with serving(tmp_path / "data", "--extension=users,object-lock", "--bucket=other") as s3:
        for state in ("Enabled", "Suspended"):
            body = zs3.xml(VersioningConfiguration=zs3.xml(Status=state)).encode()
            assert s3.on_bucket("PUT", "versioning", body).error == "InvalidRequest"
            s3.request("PUT", "/other", "versioning", body).ok()
        lock = {"x-amz-bucket-object-lock-enabled": "true"}
        assert s3.request("PUT", "/clips", headers=lock).error == "InvalidRequest"
        add = ("users", "add", "camera", "--bucket=new,clips", "--append-only")
        done = run_zs3(*add, ACL, f"--port={s3.ports[0]}")
        assert done.returncode == 1 and "--evict" in done.stderr
        assert state_of(s3) == "" and not (tmp_path / "data/new").exists()
    with (
        Server(ACL, data=tmp_path / "data") as server,
        contextlib.closing(server.client("clips")) as s3,
    ):
        assert sorted(upload(s3, "", 15)) == s3.keys()
        set_versioning(s3, "Enabled")


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no SIGHUP")
def test_a_reload_rejects_a_key_that_would_stop_the_next_start(tmp_path: Path) -> None:
    file = tmp_path / "credentials"
    file.write_text("admin:admin:admin-secret\n")
    variables = {"ZS3_ACL_FILE": str(file), "ZS3_EVICT": "clips=1M"}
    with Server("--extension=users", data=tmp_path / "data", environment=variables) as server:
        file.write_text("admin:admin:admin-secret\nappend-only@clips:camera:camera-secret\n")
        server.process.send_signal(signal.SIGHUP)
        server.wait_for_line("cannot have an append-only key")
