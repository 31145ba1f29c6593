"""The lone file lists a large folder without reading it for each page, and misses no change."""

import os
import random
import struct
import sys
import time
from pathlib import Path

import pytest

import zs3
from support.servers import ACL, lone_server

FEW = 64
# The server logs each complete reading of a directory.
COUNTING = f"""
zs3.FEW_NAMES = {FEW}
def scandir(path, real=os.scandir):
    return Reading(real(path), path)
class Reading:
    def __init__(self, entries, path): self.entries, self.path = entries, path
    def __enter__(self): return self
    def __exit__(self, *_): self.entries.close()
    def __iter__(self): return self
    def __next__(self):
        for entry in self.entries:
            return entry
        os.write(2, f"read {{self.path}}\\n".encode())
        raise StopIteration
os.scandir = scandir
"""
WITHOUT_EVENTS = "zs3.watch_directory = lambda _: None"  # for the lone file, as on macOS
ON_NFS = "zs3.find_mount = lambda _: ('nfs4', '', '')"  # for the lone file


def fill(data, count):
    (folder := data / "clips/day").mkdir(parents=True)
    for number in range(count):
        (folder / f"{number:04}").touch()
    return folder


def pages(s3, **parameters):
    """Yield the keys and common prefixes of each page."""
    token = {}
    while True:
        page = s3.list(prefix="day/", max_keys=50, **parameters, **token)
        yield sorted(page.texts("Contents/Key") + page.texts("CommonPrefixes/Prefix"))
        if page.text("IsTruncated") == "false":
            return
        token = {"continuation_token": page.text("NextContinuationToken")}


def readings(server):
    server.stop()
    return sum(line.endswith("/clips/day/") for line in server.lines if line.startswith("read "))


@pytest.mark.skipif(sys.platform != "linux", reason="does not apply: needs inotify")
def test_a_folder_that_keeps_changing_is_read_once(data, closing):
    folder = fill(data, 1000)
    with lone_server(ACL, data=data, change=COUNTING) as server:
        s3 = closing(server.client("clips"))
        keys = []
        for number, page in enumerate(pages(s3)):
            keys += page
            if number < 15:
                (folder / f"copied-{number:02}").touch()
        assert keys == sorted(f"day/{name}" for name in os.listdir(folder)) and len(keys) == 1015
        assert 1 <= readings(server) <= 3  # some disks are read three times


def test_a_folder_is_not_read_to_its_end_for_its_common_prefix(data, closing):
    fill(data, 200)
    with lone_server(ACL, data=data, change=COUNTING) as server:
        page = closing(server.client("clips")).list(delimiter="/")
        assert page.texts("CommonPrefixes/Prefix") == ["day/"]
        assert readings(server) == 0


@pytest.mark.slow
def test_without_events_an_unchanged_folder_is_read_once(data, closing):
    fill(data, 1000)
    time.sleep(2.1)
    with lone_server(ACL, data=data, change=COUNTING + WITHOUT_EVENTS) as server:
        assert sum(map(len, pages(closing(server.client("clips"))))) == 1000
        assert 1 <= readings(server) <= 3


@pytest.mark.skipif(sys.platform != "linux", reason="does not apply: needs inotify")
def test_a_key_is_listed_although_its_event_was_lost(data, closing):
    folder = fill(data, 200)
    with lone_server(ACL, data=data, change=COUNTING) as server:
        s3 = closing(server.client("clips"))
        next(pages(s3))
        for _ in range(int(Path("/proc/sys/fs/inotify/max_queued_events").read_text()) // 4 + 1):
            os.rename(f"{folder}/0000", f"{folder}/other")  # two events each
            os.rename(f"{folder}/other", f"{folder}/0000")
        (folder / "0").touch()
        assert next(pages(s3))[0] == "day/0"


@pytest.mark.skipif(sys.platform != "linux", reason="does not apply: needs inotify")
def test_only_the_latest_large_folders_are_watched(data, closing):
    for number in range(8):
        (folder := data / f"clips/{number}").mkdir(parents=True)
        for name in range(FEW):
            (folder / str(name)).touch()
    with lone_server(ACL, data=data, change=COUNTING + "zs3.KEPT_DIRECTORIES = 3") as server:
        assert len(closing(server.client("clips")).keys()) == 8 * FEW
        files = Path(f"/proc/{server.process.pid}/fd").iterdir()
        assert sum("inotify" in os.path.realpath(file) for file in files) == 3


def test_dates_that_can_still_repeat_prove_nothing(data, closing):
    coarse = "\nzs3.file_state = lambda status: (status.st_ino,)"  # as within two seconds on FAT
    frozen = f"\nzs3.unix_time = lambda: {time.time()}"
    folder = fill(data, 200)
    with lone_server(ACL, data=data, change=COUNTING + WITHOUT_EVENTS + coarse + frozen) as server:
        s3 = closing(server.client("clips"))
        next(pages(s3))
        (folder / "0").touch()
        assert next(pages(s3))[0] == "day/0"


@pytest.mark.parametrize("order", "<>", ids=["little-endian", "big-endian"])
def test_events_are_understood_on_every_processor(order):
    names = ["", "\n", *("n" * length for length in (1, 15, 16, 17, 32, 255)), ""]
    padded = [name.encode() + bytes(16 - len(name) % 16 if name else 0) for name in names]
    data = b"".join(struct.pack(f"{order}4I", 1, 0x100, 0, len(name)) + name for name in padded)
    assert zs3.event_names(data) == set(names)


def test_a_key_from_the_host_of_a_virtual_machine_is_listed(data, closing):
    shared = """
zs3.find_mount = lambda _: ("vboxsf", "", "")
zs3.event_names = lambda data, real=zs3.event_names: real(data) - {"from-host"}
"""
    folder = fill(data, 200)
    with lone_server(ACL, data=data, change=COUNTING + shared) as server:
        s3 = closing(server.client("clips"))
        before = listed(s3)
        (folder / "from-host").touch()
        s3.put("day/uploaded").ok()
        assert listed(s3) == before | {"day/from-host", "day/uploaded"}


def change_at_random(rng, s3, folder):
    name = rng.choice([f"{rng.randrange(220):04}", "é", "new", "\u201bE9", ".zs3-tmp"])
    path = folder / name.replace("\u201bE9", "\udce9" if sys.platform == "linux" else "e")
    how = rng.choice(["upload", "file", "folder", "link", "rename", "replace the folder"])
    if path.is_dir() and not path.is_symlink():
        (path / "inner").unlink()
        path.rmdir()
    elif os.path.lexists(path):
        path.unlink()
    elif how == "upload" and name.isalnum():
        s3.put(f"day/{name}").ok()
    elif how == "folder":
        path.mkdir()
        (path / "inner").touch()
    elif how == "link":
        path.symlink_to(__file__)
    elif how == "rename":
        next(each for each in sorted(folder.iterdir()) if each.is_file()).rename(path)
    elif how == "replace the folder":
        old = folder.rename(folder.parent.parent / ".old")
        folder.mkdir()
        for each in old.iterdir():
            each.rename(folder / each.name)
        old.rmdir()
    else:
        path.touch()


@pytest.mark.parametrize("change", ["", WITHOUT_EVENTS, ON_NFS], ids=["events", "dates", "nfs"])
def test_each_listing_shows_every_change_so_far(data, closing, change):
    folder = fill(data, 200)
    rng = random.Random(0)
    with lone_server(ACL, "--quiet", data=data, change=COUNTING + change) as server:
        s3 = closing(server.client("clips"))
        for _ in range(25):
            for _ in range(rng.choice([1, 1, 5, FEW])):
                change_at_random(rng, s3, folder)
            shown = [path for path in folder.iterdir() if path.name != ".zs3-tmp"]
            expected = [f"day/{path.name}{'/' * path.is_dir()}" for path in shown]
            expected = sorted(key.replace("\udce9", "\u201bE9") for key in expected)
            assert [key for page in pages(s3, delimiter="/") for key in page] == expected


def listed(s3):
    return {key for page in pages(s3) for key in page}


def test_a_new_link_is_followed_once_its_target_exists(data, closing, tmp_path):
    folder = fill(data, 200)
    with lone_server(ACL, data=data, change=COUNTING) as server:
        s3 = closing(server.client("clips"))
        before = listed(s3)
        (folder / "usb").symlink_to(tmp_path / "usb")
        assert listed(s3) == before
        (tmp_path / "usb").mkdir()
        (tmp_path / "usb/clip").touch()
        assert listed(s3) == before | {"day/usb/clip"}


# While the file "move" exists, the folder is renamed as soon as the function has returned.
MOVING = """
def moving(*arguments, real=zs3.{0}):
    result = real(*arguments)
    if os.path.exists("move") and os.path.exists("data/clips/day"):
        os.rename("data/clips/day", "away")
    return result
zs3.{0} = moving
"""


@pytest.mark.skipif(sys.platform != "linux", reason="does not apply: needs inotify")
@pytest.mark.parametrize("moment", ["watch_directory", "event_names"])
def test_a_folder_that_was_away_during_a_listing_lacks_no_key_afterwards(data, closing, moment):
    folder = fill(data, 200)
    with lone_server(ACL, data=data, change=COUNTING + MOVING.format(moment)) as server:
        s3 = closing(server.client("clips"))
        if moment == "event_names":
            listed(s3)
        (folder / "earlier").touch()
        (data.parent / "move").touch()
        listed(s3)
        (data.parent / "move").unlink()
        (data.parent / "away").rename(folder)
        (folder / "later").touch()
        assert listed(s3) == {f"day/{name}" for name in os.listdir(folder)}
