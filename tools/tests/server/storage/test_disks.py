"""Full disks, data directories that are removed, servers killed at any system call, and file
systems whose calls fail."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from support.client import race
from support.replacements import checked
from support.samples import MIN_PART
from support.servers import ACL, HERE, Server, with_mounts
from support.stores import KILLING
from support.versions import id_of, set_versioning


def small_disk(data: Path, kind: str, options: str, change: str = "") -> Server:
    """A server whose data directory is a tmpfs with these mount options, or another file system
    with this size in bytes."""
    data.mkdir(parents=True)
    mount = ["-t", "tmpfs", "-o", options, "tmpfs"]
    if kind != "tmpfs":
        if not shutil.which(f"mkfs.{kind}"):
            pytest.skip(f"mkfs.{kind} is not installed")
        image = data.parent / "image"
        with image.open("wb") as file:
            file.truncate(int(options))
        subprocess.run([f"mkfs.{kind}", "-q", image], check=True, capture_output=True)
        mount = ["-o", "loop", str(image)]
    prelude = with_mounts([*mount, str(data)], change=change)
    return Server(ACL, "--bucket=bucket", f"--min-part-size={MIN_PART}", data=data, prelude=prelude)


# A copy takes so long that the server sends the status and keep-alive bytes first. The server
# checks the space before it copies, and needs time for that too on a busy machine.
SLOW = """
import time
append, chunks = zs3.append, zs3.FileContent.chunks
def slow_append(*given):
    time.sleep(zs3.BLANK_SECONDS)
    append(*given)
def slow_chunks(content, start, size):
    time.sleep(zs3.BLANK_SECONDS if size else 0)
    yield from chunks(content, start, size)
zs3.append, zs3.FileContent.chunks = slow_append, slow_chunks
"""


@pytest.mark.heavy
@pytest.mark.parametrize(("kind", "size"), [("tmpfs", "size=20m"), ("ext3", 28 << 20)])
def test_a_slow_copy_to_a_full_disk_has_the_status_507(
    folder: Path, kind: str, size: object
) -> None:
    """The error must not follow a status 200. ext3 has no fallocate()."""
    with small_disk(folder, kind, str(size), SLOW) as server:
        s3 = server.client("bucket")
        s3.multipart("parts", [bytes(4 << 20)] * 2).ok()
        upload = s3.create_upload("k")
        etags = [s3.put_part("k", upload, number, bytes(4 << 20)).ok().etag for number in (1, 2)]
        full = s3.complete("k", upload, list(enumerate(etags, 1)))
        assert (full.status, full.error) == (507, "InsufficientStorage")
        full = s3.copy("parts", "copy")
        assert (full.status, full.error) == (507, "InsufficientStorage")
        query = {"partNumber": 3, "uploadId": upload}
        source = {"x-amz-copy-source": "bucket/parts"}
        full = s3.on_key("PUT", "k", query, headers=source)
        assert (full.status, full.error) == (507, "InsufficientStorage")
        s3.delete("parts").ok()
        s3.complete("k", upload, list(enumerate(etags, 1))).ok()
        assert s3.get("k").ok().body == bytes(8 << 20)
        s3.close()


@pytest.mark.heavy
@pytest.mark.skipif(not hasattr(os, "copy_file_range"), reason="does not apply: no kernel copy")
def test_a_copy_with_shared_blocks_needs_no_free_space(folder: Path) -> None:
    with small_disk(folder, "btrfs", str(150 << 20)) as server:
        s3 = server.client("bucket")
        s3.put("k", os.urandom(1 << 20) * 50).ok()
        for number in range(3):
            s3.copy("k", f"copy-{number}").ok()
        s3.close()


@pytest.mark.slow
def test_without_a_kernel_copy_a_slow_copy_to_a_full_btrfs_has_the_status_507(folder: Path) -> None:
    change = f"{SLOW}\nvars(os).pop('copy_file_range', None)"
    with small_disk(folder, "btrfs", str(150 << 20), change) as server:
        s3 = server.client("bucket")
        s3.put("k", os.urandom(1 << 20) * 50).ok()
        assert s3.copy("k", "copy").error == "InsufficientStorage"
        s3.close()


def test_objects_can_be_deleted_from_a_disk_without_free_inodes(folder: Path) -> None:
    with small_disk(folder, "tmpfs", "nr_inodes=60") as server:
        s3 = server.client("bucket")
        upload = s3.create_upload("k")
        for number in range(60):
            if (answer := s3.put(f"k{number}", b"x")).status != 200:
                break
        assert answer.error == "InsufficientStorage"
        s3.on_key("DELETE", "k", f"uploadId={upload}").ok()
        stored = s3.keys()
        for key in stored:
            s3.delete(key).ok()
        s3.on_bucket("DELETE").ok()
        s3.close()


def test_large_metadata_survives_a_move_to_a_disk_with_small_attributes(folder: Path) -> None:
    """An attribute holds 64 KB on tmpfs, 4 KB on ext4. Noncurrent versions are on .meta's disk."""
    if not os.access("/dev/shm", os.W_OK):
        pytest.skip("no second file system here")
    with tempfile.TemporaryDirectory(dir="/dev/shm") as other:
        folder.mkdir()
        (folder / "bucket").symlink_to(other)
        with Server(ACL, "--bucket=bucket", data=folder) as server:
            s3 = server.client("bucket")
            set_versioning(s3, "Enabled")
            text = "inline" + "; a" * 2000
            old = id_of(s3.put("k", b"old", content_disposition=text))
            s3.put("k", b"new").ok()
            answer = s3.get("k", {"versionId": old}).ok()
            assert (answer.body, answer.headers["content-disposition"]) == (b"old", text)
            s3.close()


@pytest.mark.parametrize("removed", ["the bucket", "everything"])
def test_a_bucket_restored_from_a_backup_works_without_a_restart(
    folder: Path, removed: str
) -> None:
    """The backup has the directory of the bucket only."""
    with Server(ACL, "--bucket=bucket", f"--min-part-size={MIN_PART}", data=folder) as server:
        s3 = server.client("bucket")
        s3.put("k", b"x").ok()
        shutil.copytree(folder / "bucket", folder.parent / "backup")
        for path in list(folder.iterdir()):
            if removed == "everything" or path.name == "bucket":
                path.rename(folder.parent / path.name)  # a new server adds locks during rmtree()
        assert s3.put("k", b"x").error == "NoSuchBucket"
        shutil.copytree(folder.parent / "backup", folder / "bucket")
        assert s3.delete("k").status == 204
        s3.multipart("parts", [b"x"]).ok()
        s3.put("a//b", b"x").ok()
        assert s3.keys() == ["a//b", "parts"]
        s3.delete_objects(s3.keys()).ok()
        s3.on_bucket("DELETE").ok()
        s3.close()


CHANGED_CALLS = {
    "no flock": """
import errno, fcntl
def flock(*_):
    raise OSError(errno.ENOLCK, "No locks available")
fcntl.flock = flock
""",
    "another machine replaces each file that is looked at": """
import errno, itertools, os
def getxattr(*given, getxattr=getattr(os, "getxattr", None), calls=itertools.count()):
    if next(calls) % 2 == 0:
        raise OSError(errno.ESTALE, "Stale file handle")
    return getxattr(*given)
os.getxattr = getxattr
""",
    "NFS loses responses, so that calls are sent twice": """
import os
def repeat(call):
    def twice(*given, **more):
        call(*given, **more)
        call(*given, **more)
    return twice
for name in ("mkdir", "rename", "replace", "rmdir", "unlink"):
    setattr(os, name, repeat(getattr(os, name)))
""",
}


@pytest.mark.parametrize("change", CHANGED_CALLS)
def test_objects_are_stored_on_a_file_system_with_unreliable_system_calls(
    folder: Path, change: str
) -> None:
    run = f"{CHANGED_CALLS[change]}\nimport zs3\nsys.exit(zs3.main())"
    flags = (ACL, "--bucket=bucket", f"--min-part-size={MIN_PART}")
    with Server(*flags, data=folder, prelude=run) as server:
        s3 = server.client("bucket")
        for key in ("k", "k/l", "a//b", "large"):
            for body in (b"old", b"new"):
                s3.put(key, body, x_amz_meta_a="m" * 1900).ok()
            assert s3.get(key).ok().body == b"new"
        s3.multipart("parts", [b"x"]).ok()
        s3.copy("k", "copy").ok()
        answers = race(8, lambda number: s3.put("once", b"%d" % number, if_none_match="*"))
        assert sorted(answer.status for answer in answers) == [200, *[412] * 7]
        s3.delete_objects(s3.keys()).ok()
        s3.on_bucket("DELETE").ok()
        s3.close()


LOST_MOUNT = """
import errno, os
def failing(call):
    def look(path, *given, **more):
        if str(path).startswith(folder) and os.access(folder + ".lost", os.F_OK):
            raise OSError(errno.ENOTCONN, "Transport endpoint is not connected")
        return call(path, *given, **more)
    return look
folder = next(text[11:] for text in sys.argv if text.startswith("--data-dir="))
os.stat, os.listdir, os.open = map(failing, (os.stat, os.listdir, os.open))
"""


def test_a_lost_mount_is_503_instead_of_an_empty_directory(folder: Path) -> None:
    """A load balancer then asks the server on another machine."""
    run = f"{LOST_MOUNT}\nimport zs3\nsys.exit(zs3.main())"
    with Server(ACL, "--bucket=bucket", data=folder, prelude=run) as server:
        s3, lost = server.client("bucket"), folder.with_name(f"{folder.name}.lost")
        s3.put("k", b"x").ok()
        for is_lost in (True, False):
            lost.touch() if is_lost else lost.unlink()
            answers = [
                s3.get("k"),
                s3.on_bucket("GET"),
                s3.service(),
                s3.unsigned("GET", "/_zs3/health"),
            ]
            assert [answer.status for answer in answers] == [503 if is_lost else 200] * 4
        s3.close()


KILLS = (
    KILLING
    + """
folder, disk = sys.argv[1:]

def work(last):
    kill_at(last)
    store = find_name("ServerStore")(folder)
    store.create_bucket("bucket")
    for key, size in {"k": 1, "k/l": 1, "a//b": 5000, "folder/k": 5000}.items():
        for data in (b"old", b"newer"):
            body = zs3.Body(io.BytesIO(data), len(data))
            store.put_object("bucket", key, body, {"x": "x" * size}, zs3.NO_CONDITION)
    clean()

def clean():
    store = find_name("ServerStore")(folder)
    for bucket in store.list_buckets():
        for info in list(store.scan("bucket", "", "", "")):
            _, content = store.open_object("bucket", info.key)
            assert b"".join(content.chunks(0, 9)) in (b"old", b"newer") and info.headers["x"]
            store.delete_object("bucket", info.key, zs3.NO_CONDITION)
        store.delete_bucket("bucket")
    assert not os.path.lexists(f"{folder}/bucket") and not os.path.exists(f"{folder}/.keys/bucket")

def prepare():
    if disk:
        os.makedirs(folder)
        os.makedirs(f"{disk}/bucket", exist_ok=True)
        os.symlink(f"{disk}/bucket", f"{folder}/bucket")

kill_at_each_call(prepare, work, clean)
"""
)


@pytest.mark.heavy
@pytest.mark.parametrize("disk", ["", "/dev/shm"])
def test_after_a_crash_at_any_system_call_a_bucket_can_be_deleted(folder: Path, disk: str) -> None:
    """With `disk`, the bucket is a symlink to another file system."""
    if disk and not os.access(disk, os.W_OK):
        pytest.skip("no second file system here")
    with tempfile.TemporaryDirectory(dir=disk or folder.parent) as other:
        command = [sys.executable, "-c", checked(KILLS), str(folder), other if disk else ""]
        done = subprocess.run(command, check=False, cwd=HERE, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
