"""The model of `check_nas.py cuts` agrees with zs3, and notices losses. No guest is needed."""

import os
import shutil
import sys

import pytest

if sys.platform != "linux":
    pytest.skip("does not apply: the lab needs Linux", allow_module_level=True)

from nas_check.cuts import record, restart, serving
from nas_check.model import Model
from nas_check.workload import Workload

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def recording(tmp_path_factory):
    """A copy of the data from before each step, and the steps."""
    data = tmp_path_factory.mktemp("data")
    copies = []

    def keep_copy():
        copies.append(shutil.copytree(data, tmp_path_factory.mktemp("copy") / "data"))

    umask = os.umask(0o022)  # as in the guest
    try:
        return copies, record(str(data), "test", keep_copy)
    finally:
        os.umask(umask)


def problems_of(copy, step, directory):
    return restart(str(shutil.copytree(copy, directory)), step.before)


def test_intact_data_agrees_with_the_model(recording, tmp_path):
    copies, steps = recording
    assert problems_of(copies[-1], steps[-1], tmp_path / "data") == []


def test_a_condition_can_name_a_multipart_object_without_a_version_id(tmp_path):
    with serving(str(tmp_path)) as site:
        workload = Workload(site, Model(), "test", ["/plain/file"])
        workload.prepare()
        workload.upload_in_parts()
        assert workload.model.current("/plain/file").etag.endswith("-2")
        workload.upload_conditionally()


@pytest.mark.heavy
def test_the_loss_of_any_request_is_noticed(recording, tmp_path):
    copies, steps = recording
    for number, copy in enumerate(copies[:-1]):
        step, following = steps[number : number + 2]
        assert problems_of(copy, step, tmp_path / f"kept-{number}") == []
        assert problems_of(copy, following, tmp_path / f"lost-{number}"), step.name


@pytest.mark.heavy
def test_a_request_without_a_response_may_or_may_not_have_happened(recording, tmp_path):
    copies, steps = recording
    for number, step in enumerate(steps[:-1]):
        for name, copy in ("before", copies[number]), ("after", copies[number + 1]):
            data = shutil.copytree(copy, tmp_path / f"{name}-{number}")
            assert restart(str(data), step.during) == [], step.name


def test_changed_content_is_noticed_by_the_reader_and_by_verify(recording, tmp_path):
    copies, steps = recording
    data = shutil.copytree(copies[-1], tmp_path / "data")
    largest = max(data.rglob("*"), key=os.path.getsize)
    status = largest.stat()
    largest.write_bytes(bytes(status.st_size))
    os.utime(largest, ns=(status.st_atime_ns, status.st_mtime_ns))
    verification, difference = restart(str(data), steps[-1].before)
    assert "zs3 verify exits with 1" in verification
    assert "IncompleteRead" in difference
