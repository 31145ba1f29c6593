"""A command that copies data succeeds only if the disk has it, and repeating it repairs a failure.

These tests use a real disk. The tests of `zs3 backup` and `zs3 restore-backup` are in ../backup.
"""

import contextlib
import json
import subprocess

import pytest

import zs3
from support.checksums import md5_hex
from support.corruption import find_file, flip_bit
from support.environment import clean_environment
from support.loop_disks import failing_disk
from support.minio_volumes import DAY, Old
from support.servers import ACL, Server, program
from support.signatures import ADMIN

pytestmark = pytest.mark.slow

BLOCK_BYTES = 4096
BODIES = [letter * 3 * BLOCK_BYTES for letter in (b"a", b"b", b"c", b"d")]
VERSIONING = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
PUBLIC = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject"}
POLICY = {"Version": "2012-10-17", "Statement": [PUBLIC | {"Resource": "arn:aws:s3:::photos/*"}]}
EXPECTED = {
    "policy": True,
    "cat": [(BODIES[0], None), (BODIES[1], None)],
    "deep/er/dog": [(BODIES[2], "woof")],
    "gone": ["delete marker", (BODIES[3], None)],
}
CRASHED = 70
# Exits right after the process has renamed a file to the name in argv[1], before any flush.
CRASH = f"""
def rename(source, target, rename=os.rename, name=sys.argv.pop(1)):
    rename(source, target)
    if str(target).endswith(name):
        os._exit({CRASHED})
os.rename = rename"""


def fill_volume(old):
    """Give a volume of MinIO what EXPECTED describes."""

    def version(number, **metadata):
        metadata["etag"] = md5_hex(BODIES[number])
        date = DAY - number * 10**9
        identity = bytes([number + 1]) * 16
        return {"date": date, "id": identity, "parts": [BODIES[number]], "metadata": metadata}

    policy = json.dumps(POLICY).encode()
    old.put_settings("photos", VersioningConfigXML=VERSIONING, PolicyConfigJSON=policy)
    old.put_versions("photos/cat", version(0), version(1))
    old.put_versions("photos/deep/er/dog", version(2, **{"X-Amz-Meta-Note": "woof"}))
    old.put_versions("photos/gone", {"date": DAY, "id": b"m" * 16}, version(3))
    return old


def served(disk, data):
    """Return what clients get from a data directory, in the form of EXPECTED."""
    data.parent.mkdir(exist_ok=True)  # where Server starts, before it enters the namespace
    with (
        Server(ACL, "--read-only", data=data, prelude=disk.mounts.prelude()) as server,
        contextlib.closing(server.client("photos")) as s3,
    ):
        found = {"policy": s3.on_bucket("GET", "policy").status == 200}
        for row in s3.on_bucket("GET", "versions").ok().xml:
            fields = {field.tag.rpartition("}")[2]: field.text for field in row}
            if "ETag" in fields:
                got = s3.get(fields["Key"], {"versionId": fields["VersionId"]})
                note = got.headers.get("x-amz-meta-note")
                found.setdefault(fields["Key"], []).append((got.body, note))
            elif "Key" in fields:
                found.setdefault(fields["Key"], []).append("delete marker")
        return found


class Command:
    """A command that is to leave EXPECTED in `data`, which is on `disk`."""

    def __init__(self, disk, data, *arguments):
        self.disk = disk
        self.data = data
        self.arguments = arguments
        self.change = ""  # Python source that runs before the command
        self.output = ""

    def run(self, crash_at=""):
        """Return the exit status. A server counts as successful as soon as it serves."""
        prelude = self.disk.mounts.prelude((CRASH if crash_at else "") + self.change)
        arguments = [crash_at, *self.arguments] if crash_at else self.arguments
        with subprocess.Popen(
            [*program(prelude), *map(str, arguments)],
            env=clean_environment(),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as process:
            self.output = ""
            for line in process.stdout:
                self.output += line
                if self.arguments[0] == "server" and "http://" in line:
                    process.kill()
                    return 0
        assert "Traceback" not in self.output
        return process.returncode

    def check_success(self):
        assert self.run() == 0, self.output
        self.disk.lose_power()
        assert served(self.disk, self.data) == EXPECTED


def import_minio(disk, top, _stack):
    data = disk.point / "new/data"
    return Command(disk, data, "import-minio", *fill_volume(Old(top)).drives, data)


def first_start(disk, _top, _stack):
    [drive] = fill_volume(Old(disk.mounts.inside(disk.point))).drives
    disk.remount()
    volume = disk.point / drive.name
    return Command(disk, volume / ".zs3", "server", "--address=127.0.0.1:0", volume)


def start_source(top, stack):
    """Start a server that has EXPECTED, and return its URL for --mirror."""
    assert fill_volume(Old(top)).copy(top / "source") == 0
    port = stack.enter_context(Server(ACL, data=top / "source")).port
    return f"http://{ADMIN[1]}:{ADMIN[2].replace('/', '%2F')}@127.0.0.1:{port}"


def restore(disk, top, stack):
    data = disk.point / "new/data"
    url = start_source(top, stack)
    return Command(disk, data, "restore", url, "--configuration", f"--data-dir={data}")


def verify_repair(disk, top, stack):
    data = disk.point / "data"
    url = start_source(top, stack)
    command = Command(disk, data, "verify", "--repair", f"--mirror={url}", f"--data-dir={data}")
    assert Command(disk, data, "import-minio", top / "drive0", data).run() == 0
    for body in BODIES:
        flip_bit(find_file(disk.mounts.inside(data), body))
    disk.remount()
    return command


@pytest.fixture(params=[import_minio, first_start, restore, verify_repair])
def command(request, tmp_path):
    with failing_disk(tmp_path / "disk") as disk, contextlib.ExitStack() as stack:
        yield request.param(disk, tmp_path, stack)


@pytest.mark.heavy_after_first
def test_the_result_survives_a_power_failure(command):
    command.check_success()


@pytest.mark.heavy
@pytest.mark.parametrize("reboots", [False, True])
@pytest.mark.parametrize("rooms", [[0], [0, 10]], ids=["at once", "midway"])
def test_a_disk_that_rejects_writes_fails_the_command_until_it_is_repaired(command, reboots, rooms):
    if any(rooms) and command.disk.hides_partial_writes():
        pytest.skip("does not apply: this kernel's loop driver reports success for a partial write")
    for blocks in rooms:
        command.disk.fail(after_bytes=blocks * BLOCK_BYTES)
        assert command.run() != 0, command.output
        assert "No space left on device" in command.output
    command.disk.repair()
    if reboots:
        command.disk.remount()
    command.check_success()


@pytest.mark.heavy
def test_repeating_the_command_after_a_power_failure_completes_it(command):
    assert command.run(crash_at="/dog") == CRASHED, command.output
    # This commits the journal, as ext4 does every five seconds: all names, but no file's content.
    top = command.disk.mounts.inside(command.disk.point)
    (top / "other").mkdir()
    zs3.sync(top / "other")
    command.disk.lose_power()
    command.check_success()


def test_an_import_fails_if_the_name_of_an_earlier_copy_can_no_longer_be_flushed(tmp_path):
    old = Old(tmp_path)
    old.put_settings("photos")
    old.put("photos/dog", b"woof")
    with failing_disk(tmp_path / "disk") as disk:
        data = disk.point / "data"
        command = Command(disk, data, "import-minio", *old.drives, data)
        assert command.run(crash_at="/dog") == CRASHED
        disk.mounts.run("mount", "-o", "remount,abort", disk.point)  # as after a journal's error
        assert command.run() != 0, command.output
        disk.remount()
        assert command.run() == 0, command.output
        assert disk.mounts.inside(data / "photos/dog").read_bytes() == b"woof"
