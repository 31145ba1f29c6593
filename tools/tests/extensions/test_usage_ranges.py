"""tools/extensions/usage.py: counts in little memory, with ranges of names instead of caches."""

import contextlib
import shutil
import sys

import pytest

from support.servers import ACL, CHANGED, Server
from support.usage import stored_count
from support.versions import set_versioning, versions

BUCKETS = "plain", "encoded", "versioned"
ODD_KEYS = "1/a", "1!", "1.", "a//b", "dir/", "é", "\U0001f600", "x/y/z", "+", "long" * 80
MAX_RANGES = 4

# A few names make a large directory.
SMALL_RANGES = f"""
import importlib
package = "zs3_tools.extensions"
listing = importlib.import_module("zs3_tools.server.storage.uncached_listings")
listing.FEW_NAMES = 3
listing.RANGE_NAMES = 2
listing.SAMPLE_STEP = 2
listing.MAX_RANGES = {MAX_RANGES}
"""
LOW_MEMORY = """
patch_names(MAX_PACKED_BYTES=0)
patch_names(WINDOW_NAMES=2)
"""
# The server logs what it reads, and its caches accept new files.
LOG_READS = """
patch_names(has_settled=lambda *_: True)
def log_read(event, details):
    if event in ("os.scandir", "os.getxattr"):
        zs3.LOG.warning("%s %a", event, str(details[0]).rpartition("/data/")[2])
sys.addaudithook(log_read)
"""


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    """A data directory. "plain" has no encoded keys, whose merging would hide repeated names."""
    path = tmp_path_factory.mktemp("ranges") / "data"
    plain_keys = [*map(str, range(24))]
    all_keys = [*plain_keys, *ODD_KEYS, *(f"/{number}" for number in range(8))]
    with Server(ACL, "--workers=1", "--bucket=" + ",".join(BUCKETS), data=path) as server:
        for bucket in BUCKETS:
            keys = plain_keys if bucket == "plain" else all_keys
            with contextlib.closing(server.client(bucket)) as s3:
                for size, key in enumerate(keys, 1):
                    s3.put(key, bytes(size)).ok()
                if bucket == "versioned":
                    set_versioning(s3, "Enabled")
                for key in keys[1::2]:
                    s3.put(key, bytes(100)).ok()
                s3.delete_objects(keys[2::3]).ok()
    return path


def serve(data, change, *options):
    shutil.rmtree(data / ".usage", ignore_errors=True)
    prelude = CHANGED.format(SMALL_RANGES + change)
    return Server(ACL, "--extension=usage", "--workers=1", *options, data=data, prelude=prelude)


@pytest.mark.parametrize("change", ["", LOW_MEMORY], ids=["enough memory", "low memory"])
def test_a_count_in_ranges_equals_a_listing(data, change):
    with serve(data, change) as server:
        for bucket in BUCKETS:
            count = stored_count(data, bucket)
            with contextlib.closing(server.client(bucket)) as s3:
                rows = [row for row in versions(s3) if row.size is not None]
            assert count["objects"] == len(rows)
            assert count["size"] == sum(row.size for row in rows)
            assert count["noncurrent"] == sum(not row.is_latest for row in rows)


@pytest.mark.skipif(sys.platform != "linux", reason="does not apply: only Linux has os.getxattr")
def test_a_count_sorts_each_range_once_and_fills_no_cache(data):
    # Some disks need a second reading of a directory.
    one_reading = "patch_names(read_changing=(one := lambda path, _: zs3.read_names(path)))\n"
    one_reading += "listing.read_changing = one"
    with serve(data, LOG_READS + one_reading) as server:
        for bucket in BUCKETS:
            stored_count(data, bucket)
            with contextlib.closing(server.client(bucket)) as s3:
                s3.on_bucket("GET", {"versions": "", "prefix": "0"}).ok()
    for bucket in BUCKETS:
        assert server.log.count(f"os.getxattr '{bucket}/0'") == 2  # the count, and the listing
    for directory in "plain/", "versioned/", ".versions/versioned/!/":
        # The count also probes and samples the directory. The listing reads it up to three times.
        readings = server.log.count(f"os.scandir '{directory}'") - 2
        assert MAX_RANGES < readings <= MAX_RANGES + 3, directory


@pytest.mark.skipif(sys.platform != "linux", reason="does not apply: only Linux has os.getxattr")
@pytest.mark.parametrize(("limit", "is_cached"), [(None, True), (16, True), (15, False)])
def test_only_a_small_full_bucket_is_counted_from_the_caches(data, limit, is_cached):
    change = LOG_READS + 'importlib.import_module(package + "._usage.counts").REST_FACTOR = 0\n'
    if limit:
        change += f'importlib.import_module(package + "._usage.quota").MAX_CACHED_COUNT = {limit}'
    with (
        serve(data, change, "--quota=plain=1K") as server,
        contextlib.closing(server.client("plain")) as s3,
    ):
        assert stored_count(data, "plain")["objects"] == 16
        for _ in range(5):
            assert s3.put("more", bytes(1000)).status == 403
    recounts = server.log.count("os.getxattr 'plain/0'") - 1
    assert recounts == (1 if is_cached else 5)
