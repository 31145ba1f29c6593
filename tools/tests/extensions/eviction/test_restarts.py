"""--evict: what a server remembers across several restarts."""

import contextlib
import os
import sys
import time
from pathlib import Path

import pytest

from support.eviction import CLIP, KIB, copy_in, serving, upload
from support.mirror_site import serve
from support.servers import CHANGED, wait_until
from support.steps import record_steps

CRASHING_AFTER_A_DELETION = CHANGED.format("""
def unlink(path, real=os.unlink, **options):
    real(path, **options)
    if os.path.basename(path).startswith("file"):
        os._exit(1)
os.unlink = unlink""")


def test_a_crash_during_eviction_keeps_the_newer_objects(tmp_path: Path) -> None:
    data = tmp_path / "data"
    clips = copy_in(data / "clips", 9)
    with (
        serving(data, "--workers=1", prelude=CRASHING_AFTER_A_DELETION) as s3,
        pytest.raises(ConnectionError),
    ):
        s3.put("new", bytes(500 * KIB))  # five clips have to go
    assert [path for path in clips if not path.exists()] == clips[:1]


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


@pytest.mark.skipif(sys.platform != "linux", reason="it reads the flushed paths from /proc")
@pytest.mark.parametrize("is_behind", [False, True])
def test_the_order_of_uploads_is_flushed_if_the_clock_is_behind(tmp_path, monkeypatch, is_behind):
    [old] = copy_in(tmp_path / "photos", 1)
    os.utime(old, (0, time.time() + (86400 if is_behind else -86400)))
    steps = record_steps(tmp_path, monkeypatch)
    with contextlib.ExitStack() as stack:
        _, s3 = serve(stack, tmp_path, evict="photos=1M", fsync=True)
        upload(s3, "new", 2)
    assert steps.has("flush .usage/.reads-photos") == is_behind
