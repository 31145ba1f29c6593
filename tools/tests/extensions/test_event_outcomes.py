"""An event describes its own change, and is sent only if that change has taken effect."""

import contextlib
import json
import secrets
import sys
import threading

import pytest

import zs3
from ports import reserve_port
from support.boto import raw_client
from support.client import tagging
from support.flushes import Disk
from support.releases import RELEASES, unpack
from support.servers import ACL, Server, single_server, wait_until
from support.versions import id_of, set_versioning
from support.webhooks import event_rule, notification, webhook

# An extension whose step runs within the step of `events`. The header x-fault says what it does.
FAULTS = """
import errno
import zs3

@zs3.step(zs3.CHANGING, lambda traits: "x-fault" in traits.headers)
def disturb(request, change, *arguments):
    fault = request.header("x-fault")
    *others, last = arguments
    place = request.bucket, request.key

    def fail(seen):
        if callable(last):
            last(seen)
        if request.operation != "PutObject" or others[0].md5:
            if fault == "full":
                raise OSError(errno.ENOSPC, "No space left on device")
            raise zs3.S3Error("AccessDenied" if fault == "denied" else "SlowDown")

    def overwrite():
        info, content = request.store.open_object(request.bucket, "rival")
        tags = {name: text for name, text in info.headers.items() if name == zs3.TAGS}
        copy = zs3.ObjectInfo(request.key, info.size, info.etag, 0.0, tags)
        request.store.copy_object(*place, content, lambda: copy, zs3.NO_CONDITION)
        content.close()

    if fault == "replaced":
        return change(*others, last.upper())
    if fault == "rivals":
        overwrite()
        change(*arguments)
        return overwrite()
    if fault == "after":
        change(*arguments)
        raise zs3.S3Error("InternalError")
    try:
        is_text = isinstance(last, str)
        change(*others, fail if is_text else last._replace(guards=(*last.guards, fail)))
    finally:
        if fault == "overtaken":
            overwrite()
"""
KEY = "a b"
RIVALS = b"a", b"b"  # their ETags sort before and after the ETag of b"same"
CHANGES = {
    "ObjectCreated:Put": ("PUT", KEY, "", b"same"),
    "ObjectTagging:Put": ("PUT", KEY, "tagging", tagging([("new", "tag")])),
    "ObjectRemoved:Delete": ("DELETE", KEY, "", b""),
}


@pytest.fixture(scope="module")
def faults(tmp_path_factory):
    path = tmp_path_factory.mktemp("extension") / "faults.py"
    path.write_text(FAULTS)
    return path


@pytest.fixture(
    scope="module", params=["standalone", pytest.param("cluster", marks=pytest.mark.slow)]
)
def site(request, tmp_path_factory, faults):
    """A server with FAULTS, and the messages that it has posted."""
    data = tmp_path_factory.mktemp("outcomes") / "data"
    with webhook() as (url, messages):
        options = ACL, "--workers=1", f"--extension=events,{faults}", f"--events={url}"
        with single_server(request.param, *options, data=data) as server:
            yield server, messages


@pytest.fixture
def s3(site):
    with contextlib.closing(site[0].client(f"bucket-{secrets.token_hex(4)}")) as s3:
        s3.on_bucket("PUT").ok()
        s3.put(KEY, b"same").ok()
        s3.put("rival", b"other").ok()
        yield s3


def records_of(site, response):
    server, messages = site
    wait_until(lambda: not [*server.data.glob(".events/*/0*")])
    assert "zs3-expected" not in json.dumps(messages)
    records = [record for message in messages for record in message.get("Records", [])]
    request_id = response.headers["x-amz-request-id"]
    return [each for each in records if each["responseElements"]["x-amz-request-id"] == request_id]


@pytest.mark.parametrize("fault", ["denied", "before", "overtaken", "after"])
@pytest.mark.parametrize("event", CHANGES)
def test_a_failed_request_has_an_event_only_if_its_change_took_effect(site, s3, event, fault):
    response = s3.on_key(*CHANGES[event], {"x-fault": fault})
    assert response.status >= 400
    names = [record["eventName"] for record in records_of(site, response)]
    assert names == ([event] if fault == "after" else [])


@pytest.mark.parametrize("fault", ["before", "after"])
@pytest.mark.parametrize("event", ["ObjectCreated:Put", "ObjectRemoved:Delete"])
def test_a_failed_request_has_an_event_only_for_a_version_that_it_added(site, s3, event, fault):
    set_versioning(s3, "Enabled")
    records = records_of(site, s3.on_key(*CHANGES[event], {"x-fault": fault}))
    versions = [record["s3"]["object"]["versionId"] for record in records]
    assert versions == ([s3.head(KEY).headers["x-amz-version-id"]] if fault == "after" else [])


@pytest.mark.parametrize("fault", ["before", "after"])
@pytest.mark.parametrize("method", ["PUT", "DELETE"], ids=["version", "delete marker"])
def test_a_failed_deletion_by_id_has_an_event_only_if_that_id_is_gone(site, s3, method, fault):
    set_versioning(s3, "Enabled")
    version = id_of(s3.on_key(method, KEY))
    s3.put(KEY, b"newer").ok()
    response = s3.on_key("DELETE", KEY, {"versionId": version}, b"", {"x-fault": fault})
    versions = [record["s3"]["object"]["versionId"] for record in records_of(site, response)]
    assert versions == ([version] if fault == "after" else [])


def test_every_rule_gets_the_outcome_of_a_change_that_is_overwritten(tmp_path, faults):
    gate = threading.Event()
    with webhook(gate=gate) as (url, messages):
        options = ACL, "--bucket=photos", f"--extension=events,{faults}", f"--events={url}"
        with (
            Server(*options, "--workers=1", data=tmp_path / "data") as server,
            contextlib.closing(server.client("photos")) as s3,
        ):
            rules = notification(event_rule("a"), event_rule("b"))
            s3.on_bucket("PUT", "notification", rules).ok()  # its test events hold up the queue
            stored = s3.put(KEY, b"1").ok()
            stored_despite_error = s3.put(KEY, b"22", x_fault="after")
            denied = s3.put(KEY, b"333", x_fault="denied")
            s3.put(KEY, b"333").ok()
            gate.set()
            for response, sizes in (stored, [1, 1]), (stored_despite_error, [2, 2]), (denied, []):
                records = records_of((server, messages), response)
                assert [record["s3"]["object"]["size"] for record in records] == sizes


@pytest.mark.parametrize("rival", RIVALS)
def test_another_upload_does_not_confirm_a_failed_upload(site, s3, rival):
    s3.put("rival", rival).ok()
    assert not records_of(site, s3.put(KEY, b"same", x_fault="overtaken"))


@pytest.mark.parametrize("tags", ["a=b", "z=y"])
def test_other_tags_do_not_confirm_a_failed_change_of_tags(site, s3, tags):
    s3.put("rival", b"same", x_amz_tagging=tags).ok()
    response = s3.on_key(*CHANGES["ObjectTagging:Put"], {"x-fault": "overtaken"})
    assert s3.get(KEY, "tagging").texts("TagSet/Tag/Key") == [tags[0]]
    assert not records_of(site, response)


@pytest.mark.parametrize("rival", RIVALS)
def test_an_upload_without_tags_does_not_confirm_a_failed_deletion_of_tags(site, s3, rival):
    s3.put("rival", rival).ok()
    s3.on_key(*CHANGES["ObjectTagging:Put"]).ok()
    response = s3.on_key("DELETE", KEY, "tagging", b"", {"x-fault": "overtaken"})
    assert s3.get(KEY).body == rival
    assert not records_of(site, response)


def test_a_failed_deletion_of_a_missing_object_has_no_event(site, s3):
    assert not records_of(site, s3.delete("missing", x_fault="before"))


def test_a_tagging_event_and_its_response_name_the_version_that_got_the_tags(site, s3):
    set_versioning(s3, "Enabled")
    response = s3.on_key(*CHANGES["ObjectTagging:Put"], {"x-fault": "rivals"})
    [fields] = [record["s3"]["object"] for record in records_of(site, response)]
    version = {"versionId": fields["versionId"]}
    assert s3.get(KEY, version | {"tagging": ""}).ok().texts("TagSet/Tag/Key") == ["new"]
    assert s3.head(KEY, version).etag.strip('"') == fields["eTag"]
    assert id_of(response) == fields["versionId"]


def test_another_extension_can_read_and_replace_the_text_of_a_change(site, s3):
    response = s3.on_key(*CHANGES["ObjectTagging:Put"], {"x-fault": "replaced"}).ok()
    assert s3.get(KEY, "tagging").texts("TagSet/Tag/Key") == ["NEW"]
    [record] = records_of(site, response)
    assert record["s3"]["object"]["eTag"] == s3.head(KEY).etag.strip('"')


@pytest.mark.parametrize("fault", ["denied", "before", "full"])
def test_a_successful_retry_does_not_revive_the_event_of_a_failure(faults, fault):
    with (
        zs3.start(bucket="photos", extension=f"events,{faults}") as server,
        contextlib.closing(raw_client(server)) as s3,
    ):
        assert s3.put(KEY, b"same", x_fault=fault).status >= 400
        s3.put(KEY, b"same").ok()
        assert len(server.events()) == 1


@pytest.mark.skipif(sys.platform == "win32", reason="does not apply: clusters need Unix")
def test_a_node_does_not_withdraw_an_event_after_a_server_error(faults, monkeypatch):
    monkeypatch.setattr("zs3_dist.KEY_ROUNDS", 1)
    monkeypatch.setattr("zs3_tools.cluster.membership.joining.FOUND_PROBES", 0)
    with (
        zs3.start(distributed=True, bucket="photos", extension=f"events,{faults}") as server,
        contextlib.closing(raw_client(server)) as s3,
    ):
        assert s3.put(KEY, b"same", x_fault="before").status == 503
        s3.put(KEY, b"same").ok()  # leaves the object as a late commit would
        assert len(server.events()) == 2


@pytest.mark.slow
def test_a_cluster_keeps_the_event_of_a_write_that_may_take_effect_late(tmp_path, faults):
    gate = threading.Event()
    with webhook(gate=gate) as (url, messages):
        options = ACL, "--bucket=photos", f"--extension=events,{faults}", f"--events={url}"
        with (
            single_server("cluster", *options, data=tmp_path / "data") as server,
            contextlib.closing(server.client("photos")) as s3,
        ):
            s3.put("holds up the queue").ok()
            failed = s3.put(KEY, b"same", x_fault="before")
            s3.put(KEY, b"same").ok()  # leaves the object as a late commit would
            gate.set()
            assert records_of((server, messages), failed)


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_each_outcome_is_flushed_before_the_response(tmp_path, faults):
    flushed = {}  # what each file and directory of the queue held when it was last flushed

    def note(name):
        path = tmp_path / name
        if name.startswith(".events/"):
            flushed[path] = [*path.glob("0*")] if path.is_dir() else path.read_text()

    queue = tmp_path / ".events/%2A"
    with Disk(tmp_path) as disk:
        disk.start(fsync=True, bucket="photos", extension=f"events,{faults}")
        disk.on_flush = note
        s3 = disk.client("photos")
        assert s3.put(KEY, x_fault="denied").status == 403
        assert flushed[queue] == []
        s3.put(KEY).ok()
        [path] = queue.iterdir()
        assert flushed.get(path) == path.read_text()
        s3.delete_objects("abcd").ok()
        assert flushed[queue / ".plans"] == []


@pytest.mark.slow
def test_the_queue_of_an_earlier_release_is_delivered(tmp_path, faults):
    unpack(RELEASES["1.17.0"], tmp_path / "old", "zs3.py", "tools")
    flags = ACL, "--bucket=photos", f"--extension=events,{faults}", "--workers=1"
    flags += (f"--events=http://127.0.0.1:{reserve_port()}",)  # nothing listens there
    with (
        Server(*flags, data=tmp_path / "data", script=tmp_path / "old/zs3.py") as server,
        contextlib.closing(server.client("photos")) as s3,
    ):
        s3.put("confirmed", b"1").ok()
        s3.put("unconfirmed", b"22", x_fault="after")
        s3.put("failed", b"333", x_fault="before")
    with webhook() as (url, messages), Server(f"--events={url}", data=tmp_path / "data"):
        wait_until(lambda: not [*tmp_path.glob("data/.events/*/0*")])
    assert [each["Records"][0]["s3"]["object"]["size"] for each in messages] == [1, 2]
