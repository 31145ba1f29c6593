"""`zs3 usage`: what an owner sees, and that the commands which it prints free the space."""

import contextlib
import json
import os
import re
import shutil
import subprocess

import pytest

from ports import reserve_port
from support.servers import CHANGED, Server, lone_server, single_server, wait_until
from support.usage import figures, folder_usage, noncurrent_days, set_rules
from support.versions import set_versioning
from zs3_tools.program.commands import run_command

ADMIN = "admin", "owner", "owner&s-$ecret"
ACL = f"--acl={':'.join(ADMIN)}"
needs_mc = pytest.mark.skipif(not shutil.which("mc"), reason="MinIO's client is not installed")


@pytest.fixture(scope="module", params=["file", pytest.param("cluster", marks=pytest.mark.slow)])
def server(request, tmp_path_factory):
    data = tmp_path_factory.mktemp("usage") / "data"
    with single_server(request.param, ACL, "--extension=usage,object-lock", data=data) as server:
        yield server


@pytest.fixture
def zs3(capsys):
    """Run a command against a server, and return its exit status, its output and its errors."""

    def run(command, port, *arguments):
        try:
            status = run_command(command, [f"--port={port}", ACL, *arguments])
        except SystemExit as stop:
            status = stop.code
        return status, *capsys.readouterr()

    return run


@contextlib.contextmanager
def backups(server, bucket, folder="laptop", **headers):
    """A bucket in which a client has overwritten and deleted files, and abandoned an upload."""
    with contextlib.closing(server.client(bucket, ADMIN)) as s3:
        s3.on_bucket("PUT", headers=headers).ok()
        set_versioning(s3, "Enabled")
        for size in 3072, 3072, 100:
            s3.put(f"{folder}/disk", bytes(size)).ok()
        s3.put("phone/photo", bytes(1024)).ok()
        s3.delete("phone/photo").ok()
        s3.put("notes", bytes(5)).ok()
        s3.put_part(f"{folder}/big", s3.create_upload(f"{folder}/big"), 1, bytes(2048)).ok()
        yield s3


def follow_advice(text, tmp_path):
    """Paste the printed commands into a shell, with the credentials filled in."""
    commands = "\n".join(re.findall(r"(?m)^  ((?:export|mc) .*)", text))
    script = commands.replace("ACCESS_KEY:SECRET_KEY", ":".join(ADMIN[1:]))
    variables = {"PATH": os.environ["PATH"], "HOME": str(tmp_path)}
    subprocess.run(["sh", "-ec", script], env=variables, cwd=tmp_path, check=True, timeout=60)


def test_the_table_has_the_three_figures_of_the_largest_folders(server, zs3):
    with backups(server, "table"):
        status, text, errors = zs3("usage", server.port, "table")
        assert (status, errors) == (0, "")
        assert text.splitlines()[:5] == [
            "        total      current   noncurrent   incomplete",
            "      9.1 KiB    105 bytes      7.0 KiB      2.0 KiB  table/",
            "      8.1 KiB    100 bytes      6.0 KiB      2.0 KiB    table/laptop/",
            "      1.0 KiB            -      1.0 KiB            -    table/phone/",
            "      5 bytes      5 bytes            -            -    (not in a folder)",
        ]
        assert re.search(r"Expires on \d{4}-\d\d-\d\d: 2.0 KiB in 1 incomplete upload\n", text)
        assert "Never expires: 7.0 KiB in 3 noncurrent versions\n" in text
        everything = zs3("usage", server.port)[1]
        assert "    table/laptop/\n" in everything and "mc rm" not in everything
        for place in "table/phone", "s3://table/phone/":
            [usage] = json.loads(zs3("usage", server.port, place, "--json")[1])["buckets"]
            assert (usage["prefix"], usage["total"]) == ("phone/", figures(noncurrent=[1024]))
        assert "nothing in the folder table/none/" in zs3("usage", server.port, "table/none")[1]


def test_the_rows_add_up_to_the_total_and_names_cannot_control_the_terminal(server, zs3):
    with contextlib.closing(server.client("rows", ADMIN)) as s3:
        s3.on_bucket("PUT").ok()
        for size in range(1, 23):
            s3.put(f"\x1b[2J{size}/file", bytes(size)).ok()
    lines = zs3("usage", server.port, "rows")[1].splitlines()
    assert lines[2].endswith(r"rows/\x1b[2J22/") and lines[-1].endswith("(2 smaller folders)")
    total, *rows = [int(line.split()[0]) for line in lines[1:]]
    assert total == sum(rows) == 253


@needs_mc
@pytest.mark.slow
def test_the_printed_commands_free_a_folder_and_keep_everything_else(server, zs3, tmp_path):
    folder = "Ann's $HOME é"
    with backups(server, "freed", folder) as s3:
        set_rules(
            s3, "<Filter><Prefix>logs/</Prefix></Filter><Expiration><Days>9</Days></Expiration>"
        )
        for _ in range(2):
            s3.put(f"{folder}2/neighbor", bytes(7)).ok()
        s3.put_part(f"{folder}2/big", s3.create_upload(f"{folder}2/big"), 1, bytes(9)).ok()
        follow_advice(zs3("usage", server.port, f"freed/{folder}")[1], tmp_path)
        assert folder_usage(s3)["total"] == figures([100, 5, 7], [1024, 7], [9])
        follow_advice(zs3("usage", server.port, "freed")[1], tmp_path)
        assert folder_usage(s3)["total"] == figures([100, 5, 7])
        assert "logs/" in s3.on_bucket("GET", "lifecycle").texts("Rule/Filter/Prefix")
        assert "mc " not in zs3("usage", server.port, "freed")[1]


@needs_mc
@pytest.mark.slow
def test_the_printed_commands_undelete_no_locked_object(server, zs3, tmp_path):
    with backups(server, "locked", **{"x-amz-bucket-object-lock-enabled": "true"}) as s3:
        s3.put("held", bytes(11), x_amz_object_lock_legal_hold="ON").ok()
        s3.delete("held").ok()
        text = zs3("usage", server.port, "locked")[1]
        assert "Protected by Object Lock: 11 bytes in 1 noncurrent version\n" in text
        follow_advice(text, tmp_path)
        assert s3.get("held").error == "NoSuchKey"
        text = zs3("usage", server.port, "locked")[1]
    assert re.search(r"Expires on .*: 7.0 KiB in 3 noncurrent versions\n", text)
    assert "Never expires: 11 bytes in 1 noncurrent version\n" in text and "mc " not in text


def test_no_command_is_printed_for_a_folder_that_mc_could_mistake(server, zs3):
    with backups(server, "mistaken", "a/"):
        text = zs3("usage", server.port, "mistaken/a//")[1]
    assert "6.0 KiB" in text and "mc rm" not in text and "/#/mistaken/a//?space\n" in text


@pytest.mark.parametrize(("bucket", "folder"), [("slashed", "a\\b"), ("tabbed", "a\tb")])
def test_no_command_is_printed_for_a_backslash_or_a_control_character(server, zs3, bucket, folder):
    with backups(server, bucket, folder):
        text = zs3("usage", server.port, f"{bucket}/{folder}")[1]
    assert "6.0 KiB" in text and "mc rm" not in text


def test_an_owner_without_mc_gets_the_consoles_address_and_the_name_of_the_package(server, zs3):
    with backups(server, "linked", "a b?#") as s3:
        text = zs3("usage", server.port, "linked/a b?#")[1]
        assert f"  http://127.0.0.1:{server.port}/#/linked/a%20b%3F%23/?space\n" in text
        assert "minio-client" in text
        s3.put("tidy/file", b"1").ok()
        assert "free space" not in zs3("usage", server.port, "linked/tidy")[1]


def test_the_status_remarks_on_versions_that_pile_up_until_a_rule_expires_them(server, zs3):
    remark = "piled is mostly noncurrent versions that never expire; see `zs3 usage piled`"
    with backups(server, "piled") as s3:
        wait_until(lambda: remark in zs3("status", server.port)[1])
        text = zs3("status", server.port)[1]
        assert re.search(r"piled +9.1 KiB +105 bytes +7.0 KiB +2.0 KiB +2 objects\n", text)
        assert "piled" not in str(json.loads(zs3("status", server.port, "--json")[1])["problems"])
        set_rules(s3, f"<Filter><Prefix>laptop/</Prefix></Filter>{noncurrent_days(90)}")
        wait_until(lambda: remark not in zs3("status", server.port)[1])


@pytest.mark.parametrize(
    "place", ["", "/data/photos", "No Bucket", "abc/" + "x" * 1024, "abc/\udce9"]
)
def test_a_place_that_cannot_exist_is_an_invalid_argument(zs3, place):
    status, text, errors = zs3("usage", reserve_port(), place)
    assert (status, text) == (2, "")
    assert re.search("error: (expected a bucket|the folder's name)", errors)


def test_a_missing_bucket_or_server_is_named(server, zs3):
    status, text, errors = zs3("usage", server.port, "missing")
    assert (status, text) == (1, "") and "has no bucket missing" in errors
    status, text, errors = zs3("usage", reserve_port(), "--json")
    assert status == 1 and "Start the server" in json.loads(text)["problems"][0]


@pytest.mark.slow
def test_the_lone_file_says_that_it_cannot_count(zs3, tmp_path):
    with lone_server(ACL, "--bucket=photos", data=tmp_path / "data") as server:
        status, _, errors = zs3("usage", server.port, "photos")
    assert status == 1 and "needs the full server" in errors


FAILING_DISK = """
import errno
def fail(event, details):
    if event == "os.scandir" and str(details[0]).endswith("/broken/bad/"):
        raise OSError(errno.ENOTCONN, "Transport endpoint is not connected")
sys.addaudithook(fail)
"""


@pytest.mark.slow
def test_a_count_that_fails_is_reported_and_the_other_buckets_are_shown(zs3, tmp_path):
    for path in "broken/bad", "intact/good":
        (tmp_path / "data" / path).mkdir(parents=True)
        (tmp_path / "data" / path / "file").write_bytes(b"1")
    with Server(ACL, data=tmp_path / "data", prelude=CHANGED.format(FAILING_DISK)) as server:
        status, text, errors = zs3("usage", server.port)
    assert status == 1 and "intact/good/" in text and "broken" not in text
    assert "broken was not counted: The count has failed" in errors
