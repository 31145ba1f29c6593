"""Stored access keys work through every node, and a revocation holds on all of them."""

import contextlib
import json
import os
import time

import pytest

from releases import RELEASES
from support.client import Client, race
from support.key_commands import listed, new_key, outcome, rotated, users
from support.nodes import DEFAULT_ADMIN, Process, start_cluster
from support.releases import unpack
from support.servers import CHANGED, QUICK_KEY, program, wait_until
from support.users import Admin, allow

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_process_stays")]


def admin_of(node, bucket="photos"):
    return Client([node.port], bucket, DEFAULT_ADMIN)


def everywhere(nodes, credential, **request):
    return {outcome(node.port, credential, **request) for node in nodes}


def test_each_change_holds_on_every_node_as_soon_as_it_is_acknowledged(tmp_path):
    a, b, c = nodes = start_cluster(tmp_path, 3)
    old = new_key(a.port, "app")
    assert everywhere(nodes, old, key="k") == {"ok"}
    new = rotated(b.port, "app")
    assert everywhere(nodes, old) == {"SignatureDoesNotMatch"} and everywhere(nodes, new) == {"ok"}
    users(c.port, "edit", "app", "--read-only").ok()
    assert everywhere(nodes, new, key="k") == {"AccessDenied"}
    custom = Admin(admin_of(b)).add_user("custom", allow("ListBucket")).credential
    assert everywhere(nodes, custom) == {"ok"}

    c.kill()  # it misses the removal, and must not serve from what it has
    users(a.port, "remove", "app").ok()
    c.start()
    c.members(3)
    assert everywhere(nodes, new) == {"InvalidAccessKeyId"}

    today = time.strftime("%Y-%m-%d", time.gmtime())
    outcome(a.port, new_key(a.port, "used"))
    wait_until(lambda: listed(b.port)["used"]["last_used"] == today)

    a.kill()
    b.kill()
    assert outcome(c.port, custom) == "SlowDown"
    report = json.loads(admin_of(c).request("GET", "/_zs3/status").ok().body)
    assert [key["access_key"] for key in report["accounts"]["keys"]] == ["custom", "used"]


def test_no_client_can_see_or_reach_the_keys_bucket(tmp_path):
    (tmp_path / "0").mkdir(0o755)
    [node] = start_cluster(tmp_path, 1)
    secret = new_key(node.port, "app")[2]
    assert admin_of(node).service().texts(".//Name") == ["photos"]
    assert admin_of(node).service({"prefix": "."}).texts(".//Name") == []
    for method, query in ("GET", ""), ("GET", "policy"), ("PUT", ""), ("DELETE", ""):
        assert admin_of(node, ".users").on_bucket(method, query).error == "InvalidBucketName"
    assert os.stat(node.data / ".index").st_mode & 0o077 == 0
    assert secret not in node.log


@pytest.mark.heavy
def test_concurrent_changes_through_several_nodes_are_all_kept(tmp_path):
    nodes = start_cluster(tmp_path, 3)

    def add(number):
        body = {"access_key": f"app{number}", "buckets": ["photos"], "preset": "read-only"}
        with contextlib.closing(admin_of(nodes[number % 3])) as s3:
            return s3.request("POST", "/_zs3/users", body=json.dumps(body).encode())

    assert {answer.status for answer in race(12, add)} == {200}
    assert len(listed(nodes[0].port)) == 1 + 12


def refusal(node):
    result = users(node.port, "add", "app", "--bucket=photos")
    assert result.status == 1 and admin_of(node).service().texts(".//Name") == []
    return result.messages


def test_a_cluster_in_clear_text_stores_no_key(tmp_path):
    first = Process(tmp_path / "a")
    first.members(1)
    second = Process(tmp_path / "b", "--cluster-encryption=off", bootstrap=first)
    second.members(2)
    assert f"{second.port} would send it in clear text" in refusal(first)


@pytest.mark.heavy
def test_the_first_key_waits_for_every_member_and_the_last_release_rejects_it(tmp_path):
    unpack(RELEASES["2.0.0"], tmp_path / "old", "zs3.py", "zs3_dist.py", "tools")
    old_program = program(CHANGED.format(QUICK_KEY), tmp_path / "old")
    a, _, c = start_cluster(tmp_path, 3, "--tombstone-grace=3600")  # c must remain a member

    def restart(node, command):
        node.kill()
        node.program = command
        node.start("--extension=users")
        node.members(3)

    c.kill()
    assert f"{c.port} does not respond" in refusal(a)
    restart(c, old_program)
    wait_until(lambda: a.ping()["complete"])
    assert f"{c.port} has an earlier release" in refusal(a)
    restart(c, Process.program)
    wait_until(lambda: a.ping()["complete"])
    key = new_key(a.port, "app")

    restart(c, old_program)
    assert outcome(c.port, key) == "InvalidAccessKeyId"
    assert admin_of(c).service().texts(".//Name") == [".users", "photos"]
    new = rotated(a.port, "app")  # a revocation never waits for an upgrade
    restart(c, Process.program)
    assert [outcome(c.port, key), outcome(c.port, new)] == ["SignatureDoesNotMatch", "ok"]
