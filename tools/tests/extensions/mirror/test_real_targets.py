"""Real servers give enough evidence, also behind nginx. Run pytest with -s to see the figures."""

import contextlib
import random

import pytest

from releases import RELEASES
from support.mirrors import (
    ENABLED,
    MIB,
    history,
    objects,
    report_of,
    restore,
    setup_code,
    shown,
    tag,
)
from support.releases import unpack
from support.servers import ACL, CHANGED, Server, wait_until
from tools.tests.extensions.mirror import real_targets
from tools.tests.extensions.mirror.portals import Portal
from zs3_tools._remote.remote_server import PAGE_ITEMS, RemoteServer

pytestmark = [pytest.mark.heavy, pytest.mark.timeout(1200)]

SERVERS = ["other_zs3", "minio", "garage", "rclone", "moto", "ceph", "seaweedfs"]
WITHOUT_TAGS = ("garage", "rclone")
WITHOUT_VERSIONS = ("garage", "rclone")
# Each would be another key if it were decoded, so each page ends with a doubtful marker.
AWKWARD = "hour=10%3A00/{}", "hour=10:00/{}", "a+b c/{}", "a b+c/{}", "ü&<%/{}", "ü&<%-{}"
WITHOUT_EVIDENCE = RELEASES["1.20.0"]  # the last release that believed every response


@pytest.fixture(params=[False, True], ids=["direct", "nginx"])
def remote(request, name, tmp_path):
    with contextlib.ExitStack() as stack:
        remote = stack.enter_context(getattr(real_targets, name)(tmp_path))
        if request.param:
            remote = stack.enter_context(real_targets.behind_nginx(tmp_path, remote))
        yield remote


@contextlib.contextmanager
def serving(data, *options, **others):
    with (
        Server(ACL, "--bucket=photos", "--workers=1", *options, data=data, **others) as server,
        contextlib.closing(server.client("photos")) as s3,
    ):
        yield server, s3


@pytest.mark.parametrize("name", SERVERS)
def test_a_real_server_takes_each_kind_of_change_and_serves_a_restore(name, remote, tmp_path):
    def settle():
        wait_until(lambda: report_of(source)["caught_up"], 120)
        assert report_of(source)["last_error"] == ""

    prelude = CHANGED.format(setup_code())
    with serving(tmp_path / "source", f"--mirror={remote.url}", prelude=prelude) as (source, s3):
        for key in "deleted", "overwritten", "retagged", "untagged", "a b/ü":
            s3.put(key, key.encode(), x_amz_tagging="t=1").ok()
        s3.put("empty").ok()
        s3.multipart("parts", [random.randbytes(5 * MIB), b"end"], x_amz_tagging="t=1").ok()
        settle()
        s3.delete("deleted").ok()
        s3.put("overwritten", b"new").ok()
        tag(s3, "retagged", "2").ok()
        s3.on_key("DELETE", "untagged", "tagging").ok()
        settle()
        expected = objects(s3)
    done = restore(remote.url, tmp_path / "restored")
    assert done.returncode == 0, done
    with serving(tmp_path / "restored") as (_, s3):
        restored = objects(s3)
    assert {key: each[0] for key, each in restored.items()} == {
        key: each[0] for key, each in expected.items()
    }
    for key, (_, _, *tags) in restored.items():
        assert tags == ([[], []] if name in WITHOUT_TAGS else [*expected[key][2:]]), key


@pytest.mark.parametrize("is_versioned", [False, True], ids=["objects", "versions"])
@pytest.mark.parametrize("name", SERVERS)
def test_several_pages_of_awkward_keys_come_back(name, is_versioned, tmp_path):
    def settle():
        wait_until(lambda: report_of(source)["caught_up"], 600)
        assert report_of(source)["last_error"] == ""

    def state(s3):
        histories = {key: history(s3, key) for key in changed if keeps_versions}
        listed = [key for prefix in ("a", "h", "p", "ü") for key in s3.keys(prefix)]
        found = {key: shown(s3, key) for key in listed}
        tags = {key: each[2:] for key, each in found.items() if name not in WITHOUT_TAGS}
        return {key: each[0] for key, each in found.items()}, tags, histories

    keeps_versions = is_versioned and name not in WITHOUT_VERSIONS
    keys = [form.format(number) for form in AWKWARD for number in range(PAGE_ITEMS // 5)]
    changed = keys[::10]
    with getattr(real_targets, name)(tmp_path) as remote:
        arguments = tmp_path / "source", f"--mirror={remote.url}", "--no-fsync"
        prelude = CHANGED.format(setup_code())
        with serving(*arguments, prelude=prelude) as (source, s3):
            if is_versioned:
                s3.on_bucket("PUT", "versioning", ENABLED).ok()
            for key in keys:
                s3.put(key, key.encode()).ok()
            for key in "parts 1", "parts 2":
                s3.multipart(key, [random.randbytes(5 * MIB), b"end"], x_amz_tagging="t=1").ok()
            for number, key in enumerate(changed):
                s3.put(key, b"second", x_amz_tagging="t=2").ok()
                (s3.delete(key) if number % 2 else s3.put(key, b"third")).ok()
            settle()
            expected = state(s3)
        with serving(*arguments, prelude=prelude) as (source, _):
            source.wait_for_line("resync finished", 600)
            assert "sent 0, 0 differ, 0 only on the target" in source.log
            settle()
        with contextlib.closing(RemoteServer(remote.url)) as client:
            listings = [
                sorted(
                    (each.key, each.id) for each in client.scan("photos", "", keeps_versions, size)
                )
                for size in (PAGE_ITEMS, 47)
            ]
        assert listings[0] == listings[1] and len(set(listings[0])) == len(listings[0]) > PAGE_ITEMS
        done = restore(remote.url, tmp_path / "restored")
    assert done.returncode == 0, done
    with serving(tmp_path / "restored") as (_, s3):
        assert state(s3) == expected


def count_requests(remote, prefix, data, takes_tags, **program):
    """Return how many requests the target gets for 500 uploads, 200 overwrites, and so on.

    Failed uploads don't count: SeaweedFS responds to its first uploads with 500."""
    failed_uploads = []

    def answer(asked):
        answered = proxy.forward(asked)
        if asked.method == "PUT" and "?" not in asked.target and answered.status == 500:
            failed_uploads.append(asked)
        return answered

    def settle():
        wait_until(lambda: not [*data.glob(".mirror/notes/0*")], 600)

    with Portal(remote.port) as proxy:
        proxy.answer = answer
        url = f"{remote._replace(port=proxy.server_port).url}/{prefix}?region={remote.region}"
        with serving(data, f"--mirror={url}", **program) as (source, s3):
            source.wait_for_line("resync finished", 120)
            for number in range(500):
                s3.put(str(number), b"old").ok()
            settle()
            for number in range(200):
                s3.put(str(number), b"new").ok()
            for number in range(200, 300):
                (tag(s3, str(number), "1") if takes_tags else s3.put(str(number), b"new")).ok()
            s3.delete_objects(map(str, range(300, 500))).ok()
            settle()
            assert "cannot replicate" not in source.log
        return len(proxy.requests) - len(failed_uploads)


@pytest.mark.parametrize("name", SERVERS)
def test_the_evidence_costs_at_most_one_percent_more_requests(name, remote, tmp_path):
    unpack(WITHOUT_EVIDENCE, tmp_path / "release", "zs3.py", "tools", ":!tools/tests")
    takes_tags = name != "rclone"  # its response stops that release
    now = count_requests(remote, "now-", tmp_path / "now", takes_tags)
    script = tmp_path / "release/zs3.py"
    before = count_requests(remote, "old-", tmp_path / "old", takes_tags, script=script)
    print(f"\n{name}: {now} requests instead of {before}")
    assert now <= 1.01 * before
