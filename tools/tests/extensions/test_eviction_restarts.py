"""--evict: what a server remembers across several restarts."""

from __future__ import annotations

from pathlib import Path

from support.eviction import CLIP, serving, upload
from support.servers import wait_until


def test_a_read_is_remembered_if_the_last_upload_was_before_a_restart(tmp_path: Path) -> None:
    data = tmp_path / "data"
    with serving(data) as s3:
        s3.put("favorite", CLIP).ok()
        s3.get("favorite").ok()
        upload(s3, "unread", 8)
    with serving(data) as s3:
        s3.get("favorite").ok()
    with serving(data) as s3:
        s3.put("new", CLIP).ok()
        wait_until(lambda: len(s3.keys()) == 9)
        s3.get("favorite").ok()
