"""zs3 import-minio, on volumes with names that MinIO would not have written."""

import json
import os
import sys

import pytest

from support.minio_volumes import Old
from support.servers import ACL, Server

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="uses links and pipes")


def imported(folder):
    return sorted(path.name for path in (folder / "photos").iterdir())


@pytest.mark.parametrize("name", ["..__XLDIR__", "a/.__XLDIR__", "/".join(["a" * 250] * 5)])
def test_a_key_that_no_request_could_name_is_left_out(tmp_path, folder, name):
    old = Old(tmp_path)
    old.put(f"photos/{name}", b"")
    old.put("photos/..good", b"good")
    assert old.copy(folder) == 1
    with Server(ACL, data=folder) as server:
        assert server.client("photos").keys() == ["..good"]


def test_metadata_cannot_add_a_response_header(tmp_path, folder):
    old = Old(tmp_path)
    extra = "a\r\nX-Extra: 1"
    old.put("photos/cat", b"meow", **{"content-type": extra, f"x-amz-meta-{extra}": "b"})
    old.put("photos/dog", b"woof", etag=f"{extra}-1")
    assert old.copy(folder) == 1 and imported(folder) == ["cat"]
    with Server(ACL, data=folder) as server:
        headers = server.client("photos").get("cat").ok().headers
    assert "x-extra" not in headers and headers["content-type"] == "a  X-Extra: 1"


def test_a_part_number_cannot_name_another_file(tmp_path, folder, capsys):
    old = Old(tmp_path, "xl.json")
    old.put("photos/cat", b"meow")
    record = old.drives[0] / "photos/cat/xl.json"
    fields = json.loads(record.read_text())
    fields["parts"][0]["number"] = "1/../../../../outside"
    record.write_text(json.dumps(fields))
    assert old.copy(folder) == 1 and "invalid part number" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("form", "pattern"),
    [
        ("fs", "photos/cat"),
        ("fs", ".minio.sys/buckets/photos/cat/fs.json"),
        ("1.3", "photos/cat/xl.meta"),
        ("1.3", "photos/cat/*-*"),
        ("1.3", "photos/cat/*/part.1"),
    ],
)
@pytest.mark.parametrize("target", ["drive0/.inside", "outside"])
def test_a_link_is_followed_only_within_the_volume(tmp_path, folder, form, pattern, target):
    old = Old(tmp_path, form)
    old.put("photos/cat", b"meow")
    (file,) = old.drives[0].glob(pattern)
    file.symlink_to(file.rename(tmp_path / target))
    assert (old.copy(folder), imported(folder)) == (
        (1, []) if target == "outside" else (0, ["cat"])
    )


def test_a_linked_bucket_is_imported_without_its_pipes(tmp_path, folder):
    old = Old(tmp_path, "fs")
    old.put("photos/cat", b"meow")
    bucket = old.drives[0] / "photos"
    bucket.symlink_to(bucket.rename(tmp_path / "disk"))
    os.mkfifo(bucket / "pipe")
    assert old.copy(folder) == 1 and imported(folder) == ["cat"]
