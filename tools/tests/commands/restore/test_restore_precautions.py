"""A restore removes, replaces and publishes only what it may, and reports what may be lost."""

import contextlib
import json
import time
import uuid

import pytest

import zs3
from support.mirror_scenarios import files_in
from support.mirror_site import Site, serve
from support.mirrors import ENABLED
from support.stores import stored
from zs3_tools._remote.remote_server import RemoteServer
from zs3_tools._remote.reserved_keys import LEGAL_HOLD, RETENTION
from zs3_tools.commands._restore.buckets import Restore
from zs3_tools.commands._restore.destination import Destination
from zs3_tools.commands._restore.options import Options
from zs3_tools.commands._restore.report import Count, Report
from zs3_tools.server.features.public_access import public_grants
from zs3_tools.server.storage.versions import SUSPENDED


class Backup:
    """A new bucket on a server, and a data directory to restore it into."""

    def __init__(self, client, directory):
        self.client = client
        defaults = Options(**dict.fromkeys(Options._fields, False))
        self.options = defaults._replace(data_dir=str(directory), jobs=1, as_of=None)
        self.destination = Destination(self.options)
        self.store = self.destination.store
        client.request("PUT", "bucket")

    def set_versioning(self, state):
        body = zs3.xml(VersioningConfiguration=zs3.xml(Status=state)).encode()
        self.client.request("PUT", "bucket", query={"versioning": ""}, body=body)

    def put(self, key):
        return self.client.request("PUT", "bucket", key, body=b"backup").headers.get(zs3.VERSION_ID)

    def restore(self, failures=0, **changes):
        options = self.options._replace(**changes)
        report = Report(options)
        with contextlib.closing(Restore(self.client, self.destination, options, report)) as restore:
            assert not restore.restore_buckets(["bucket"])
        assert report.counts[Count.FAILED] == failures

    def local_keys(self):
        return {version.key for version in self.destination.scan("bucket")}


@pytest.fixture(scope="module")
def server():
    with zs3.start(acl="admin:ROOT:secret") as server:
        yield server


@pytest.fixture
def backup(server, tmp_path):
    url = server.url.replace("//", "//ROOT:secret@") + f"/{uuid.uuid4().hex}-"
    with contextlib.closing(RemoteServer(url)) as client:
        backup = Backup(client, tmp_path)
        with contextlib.closing(backup.store):
            yield backup


@pytest.mark.parametrize("doubt", ["", "empty bucket", "other server", "client", "mirror"])
def test_any_single_doubt_keeps_a_copy_that_the_server_has_lost(backup, tmp_path, doubt):
    backup.put("lost")
    backup.restore()
    backup.client.request("DELETE", "bucket", "lost")
    if doubt != "empty bucket":
        backup.put("other")
    if doubt == "other server":
        backup.destination.update_journal("bucket", source="another server")
    elif doubt == "client":
        stored(backup.store, b"own")
    elif doubt == "mirror":
        (tmp_path / ".mirror").mkdir()
    backup.restore()
    assert ("lost" in backup.local_keys()) == bool(doubt)


def test_a_second_run_removes_only_the_copy_whose_original_is_gone(backup, tmp_path):
    backup.set_versioning(zs3.ENABLED)
    first = backup.put("k")
    backup.put("k")
    backup.restore()
    backup.client.request("DELETE", "bucket", "k", {"versionId": first})
    backup.restore()
    assert len(backup.destination.versions_of("bucket", "k")) == 1
    assert len(files_in(tmp_path, ".replaced")) == 1


def test_a_second_run_leaves_an_unchanged_copy_alone(backup, tmp_path):
    backup.put("k")
    backup.restore()
    backup.restore()
    assert not files_in(tmp_path, ".replaced")


@pytest.mark.parametrize("seconds_apart", [0, 1.1])  # a listing has dates in whole seconds
def test_a_run_that_lists_no_versions_removes_and_adds_no_version(backup, seconds_apart):
    backup.set_versioning(zs3.ENABLED)
    backup.put("k")
    time.sleep(seconds_apart)
    backup.put("k")
    backup.restore()
    backup.restore(current_only=True)
    assert len(backup.destination.versions_of("bucket", "k")) == 2


def test_a_public_policy_is_not_applied_to_objects_that_the_server_lacks(backup):
    backup.put("k")
    backup.restore()
    stored(backup.store, b"private", "own")
    statement = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject"}
    statement["Resource"] = f"arn:aws:s3:::{backup.client.endpoint.prefix}bucket/*"
    body = json.dumps({"Statement": [statement]}).encode()
    backup.client.request("DELETE", "bucket", query={zs3.BLOCK: ""})
    backup.client.request("PUT", "bucket", query={"policy": ""}, body=body)
    backup.restore(1, configuration=True)
    assert zs3.POLICY not in backup.destination.settings("bucket")


def test_either_kind_of_lock_keeps_a_version_that_the_server_has_lost(backup):
    backup.set_versioning(zs3.ENABLED)
    versions = {key: backup.put(key) for key in ("held", "retained", "unlocked")}
    backup.put("other")
    backup.restore()
    backup.store.change("bucket", "held", LEGAL_HOLD, "ON")
    backup.store.change("bucket", "retained", RETENTION, "COMPLIANCE 2999-01-01T00:00:00Z")
    for key, version in versions.items():
        backup.client.request("DELETE", "bucket", key, {"versionId": version})
    backup.restore()
    assert backup.local_keys() == {"held", "retained", "other"}


@pytest.mark.parametrize("state", ["", zs3.ENABLED, SUSPENDED])
def test_a_replaced_object_survives_in_every_versioning_state(backup, tmp_path, state):
    backup.put("k")
    backup.store.create_bucket("bucket")
    stored(backup.store, b"own")
    if state:
        backup.destination.versions.set_state("bucket", state)
    backup.restore(overwrite=True, overwrite_newer=True)
    assert (tmp_path / "bucket/k").read_bytes() == b"backup"
    area = ".versions" if state == zs3.ENABLED else ".replaced"
    assert b"own" in files_in(tmp_path, area).values()


def test_no_bucket_acl_publishes_a_restored_object(backup):
    settings = {zs3.ACL: "public-read"}
    backup.store.create_bucket("bucket", settings)
    stored(backup.store, b"own", "inherited")
    for acl in "private", "public-read":
        stored(backup.store, b"own", acl, **{zs3.ACL: acl})
    keys = "new", "private", "public-read", "inherited"
    for key in keys:
        backup.put(key)
    backup.restore(overwrite=True, overwrite_newer=True)
    for key in keys:
        headers = backup.store.stat_object("bucket", key).headers
        assert not public_grants(settings, headers), key


@pytest.mark.parametrize(("state", "failures"), [("", 2), (zs3.ENABLED, 0), (SUSPENDED, 1)])
def test_as_of_fails_if_a_later_write_may_have_destroyed_an_object(backup, state, failures):
    if state:
        backup.set_versioning(state)
    backup.put("k")
    backup.restore(failures, as_of=1000.0)


@pytest.mark.parametrize("state", ["Enabled", "Suspended"])
@pytest.mark.parametrize(
    ("options", "is_in_use", "follows"),
    [((), False, True), ((), True, False), (("--configuration",), True, True)],
)
def test_a_copy_gets_the_versions_of_a_bucket_that_was_versioned_later(
    tmp_path, state, options, is_in_use, follows
):
    copy = tmp_path / "copy"
    with Site(tmp_path, mirror="") as site:
        site.there.put("k", b"first").ok()
        site.clock.seconds += 20
        assert site.restore(*options, into=copy) == 0
        _, s3 = serve(site, copy)
        if is_in_use:
            s3.put("own", b"").ok()
        site.enable_versioning(only_on_target=True)
        for body in b"second", b"third":
            site.there.put("k", body).ok()
        site.there.on_bucket("PUT", "versioning", ENABLED.replace(b"Enabled", state.encode())).ok()
        for _ in range(2):
            assert site.restore(*options, into=copy) == 0
            versions = s3.on_bucket("GET", {"versions": "", "prefix": "k"}).ok()
            ids = versions.texts("Version/VersionId")
            bodies = [s3.get("k", {"versionId": each}).ok().body for each in ids]
            assert bodies == ([b"third", b"second", b"first"] if follows else [b"third"])
            assert s3.on_bucket("GET", "versioning").texts("Status") == [state] * follows
            assert ("has no versioning" in site.output) != follows
