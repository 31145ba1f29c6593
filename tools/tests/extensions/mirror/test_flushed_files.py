"""The mirror and `zs3 verify` flush what they write before it gets its name."""

import os
import sys

import pytest

import zs3
from support.corruption import flip_bit
from support.mirror_site import Site
from support.steps import record_steps
from zs3_tools._remote.replaced_files import ReplacedFiles
from zs3_tools.extensions._mirror.records import Pairing
from zs3_tools.server.serving.disk_status import KEY_LOCK

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")


@pytest.fixture
def steps(tmp_path, monkeypatch):
    return record_steps(tmp_path, monkeypatch)


def test_the_mirrors_record_is_flushed_before_it_gets_its_name(steps, tmp_path):
    Pairing("target", 1000, is_backup=False).save(f"{tmp_path}/record")
    assert steps.has("flush record.new, name record")


@pytest.mark.parametrize(
    ("method", "expected"),
    [
        ("keep_file", "flush .replaced/*/bucket/k, flush .replaced/*/bucket"),
        ("keep_content", "flush .replaced/*/bucket/k, flush .replaced/*/bucket"),
        ("keep_edit", "flush .replaced/edits/bucket/*, name .replaced/edits/bucket/*"),
    ],
)
def test_a_replaced_file_is_flushed_with_its_directories(steps, tmp_path, method, expected):
    (tmp_path / "file").write_bytes(b"old")
    source = f"{tmp_path}/file" if method == "keep_file" else [b"old"]
    getattr(ReplacedFiles(str(tmp_path)), method)(source, "bucket", "k")
    assert steps.has(f"{expected}, flush .replaced, flush .") and set(steps.sizes) == {3}


def test_a_repair_is_flushed_and_gets_its_name_under_the_keys_lock(tmp_path, monkeypatch):
    def rename(source, target):
        locks = filter(KEY_LOCK.fullmatch, os.listdir(site.data / ".locks"))
        if any(zs3.is_locked(str(site.data), name) for name in locks):
            steps.append("locked")
        steps.rename(source, target)

    with Site(tmp_path) as site:
        site.put(k=b"old")
        flip_bit(site.bucket / "k")
        steps = record_steps(site.data, monkeypatch)
        monkeypatch.setattr(os, "rename", rename)
        site.verify("--repair", f"--mirror={site.url}")
    bucket = site.bucket.name
    assert steps.has(f"flush .tmp/repair-*, locked, name {bucket}/k, flush {bucket}"), steps
    assert steps.has("flush .verify/last.json.*, name .verify/last.json")
