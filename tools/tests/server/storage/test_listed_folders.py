"""A listing with a delimiter shows a folder exactly as long as it has a file."""

import contextlib
import shutil

import pytest

from support.servers import ACL, Server
from support.versions import set_versioning


@pytest.mark.parametrize("query", ["list-type=2", "versions"])
def test_a_folder_is_listed_until_its_last_file_has_gone(folder, query):
    def folders():
        return s3.on_bucket("GET", f"delimiter=%2F&{query}").ok().texts("CommonPrefixes/Prefix")

    with (
        Server(ACL, "--workers=1", "--bucket=bucket", data=folder) as server,
        contextlib.closing(server.client("bucket")) as s3,
    ):
        set_versioning(s3, "Enabled")
        s3.put("a/first").ok()
        assert folders() == ["a/"]
        s3.put("a/deep/second").ok()
        (folder / "bucket/a/first").unlink()
        assert folders() == ["a/"]
        (folder / "bucket/a/deep/second").unlink()
        (folder / "bucket/a/deep/second").mkdir()
        assert folders() == []
        s3.put("a/same").ok()
        s3.put("same").ok()
        assert folders() == ["a/"]
        shutil.rmtree(folder / "bucket/a")
        (folder / "bucket/a").symlink_to(".")
        assert folders() == []
        s3.put("b/deep/same").ok()
        assert folders() == ["b/"]
        shutil.rmtree(folder / "bucket/b/deep")
        (folder / "bucket/b/deep").symlink_to("..")
        assert folders() == []
