"""Behavior on macOS, tested on Linux with `os` functions that imitate it."""

from pathlib import Path

from support.servers import ACL, CHANGED, Server

DARWIN = "import _ctypes, ctypes, sys\nsys.platform = 'darwin'\n"  # begins a program


def test_a_DS_Store_file_is_not_an_object_and_does_not_block_bucket_deletion(folder: Path) -> None:
    """A client can still upload one, for example from a folder that Finder has shown."""
    start = DARWIN + CHANGED.format("")
    with Server(ACL, "--bucket=photos", data=folder, prelude=start) as server:
        s3 = server.client("photos")
        s3.put("pets/cat", b"meow").ok()
        for path in (folder, folder / "photos", folder / "photos/pets"):
            (path / ".DS_Store").write_bytes(b"Bud1")
        assert s3.keys() == ["pets/cat"] and s3.get(".DS_Store").error == "NoSuchKey"
        s3.put("pets/.DS_Store", b"of the client").ok()
        assert s3.keys() == ["pets/.DS_Store", "pets/cat"]
        assert s3.get("pets/.DS_Store").body == b"of the client"
        s3.delete_objects(["pets/.DS_Store", "pets/cat"]).ok()
        s3.on_bucket("DELETE").ok()
        s3.close()


def test_with_fsync_the_cache_of_the_disk_is_flushed(folder: Path, tmp_path: Path) -> None:
    """A network file system may not support this call, which must not be an error."""
    log = tmp_path / "flushed"
    change = f"""
def flush(file, command):
    if command == fcntl.F_FULLFSYNC:
        with open({str(log)!r}, "a") as log:
            print(os.readlink(f"/proc/self/fd/{{file}}"), file=log)
    raise OSError(zs3.errno.ENOTSUP, "not supported")

fcntl.fcntl = flush
"""
    start = "import fcntl\nfcntl.F_FULLFSYNC = 51\n" + DARWIN + CHANGED.format(change)
    with Server(ACL, "--bucket=photos", "--fsync", data=folder, prelude=start) as server:
        s3 = server.client("photos")
        log.unlink()
        s3.put("cat", b"meow").ok()
        flushed = log.read_text()  # includes the files that record the time
        assert f"{folder}/.tmp/" in flushed and f"{folder}/photos\n" in flushed
        s3.close()
