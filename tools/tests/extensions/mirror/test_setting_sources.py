"""A setting or lock reaches the target without a resync, whichever way it is changed."""

import json
import os
import sys

import pytest

import zs3
from support.checksums import md5_base64
from support.client import head_bytes
from support.mirror_site import Site
from support.mirrors import ENABLED
from support.servers import ACL
from support.versions import id_of
from support.writes import LOCKABLE, configure, set_legal_hold
from zs3_tools._remote.reserved_keys import CONFIGURATION_PREFIX, LEGAL_HOLD, locks_key


def add_append_only_user(site, *options):
    server = f"--port={site.here.ports[0]}", ACL
    command = ["users", "add", "app", f"--bucket={site.here.bucket}", "--append-only"]
    assert zs3.main([*command, *options, *server]) == 0


def test_object_lock_that_a_new_user_needs_is_saved(tmp_path):
    with Site(tmp_path, extension="mirror,users,object-lock") as site:
        add_append_only_user(site, "--object-lock")
        assert b"Enabled" in site.there.get(f"{CONFIGURATION_PREFIX}object-lock").ok().body


def test_versioning_that_a_new_user_needs_is_saved(tmp_path):
    with Site(tmp_path, extension="mirror,users", mirror_configuration=True) as site:
        configure(site.here, "versioning", ENABLED.replace(b"Enabled", b"Suspended")).ok()
        add_append_only_user(site)
        assert site.there.get(f"{CONFIGURATION_PREFIX}versioning").ok().body == b"Enabled"


def test_versioning_of_a_lockable_bucket_that_replaces_a_deleted_bucket_is_saved(tmp_path):
    with Site(tmp_path, extension="mirror,object-lock", mirror_configuration=True) as site:
        site.here.on_bucket("DELETE").ok()
        site.here.on_bucket("PUT", headers=LOCKABLE).ok()
        assert site.there.get(f"{CONFIGURATION_PREFIX}versioning").ok().body == b"Enabled"


@pytest.mark.slow
def test_object_lock_that_a_declared_key_needs_is_saved(pair):
    key = "append-only-object-lock@photos", "app", "app-secret-1"
    pair.start_first("--extension=users,object-lock", f"{ACL},{':'.join(key)}")
    pair.settle()
    pair.here.using(key).put("k").ok()
    pair.settle()
    assert b"Enabled" in pair.there.get(f"{CONFIGURATION_PREFIX}object-lock").ok().body


def put_held(s3, body):
    headers = {"content-md5": md5_base64(body), LEGAL_HOLD: "ON"}
    s3.on_key("PUT", "k", "", body, headers).ok()


def release_during_an_upload(s3):
    """Release the current version's legal hold, while another client uploads a held version."""
    body = b"<LegalHold><Status>OFF</Status></LegalHold>"
    headers = {"content-length": str(len(body)), "content-md5": md5_base64(body)}
    path = f"/{s3.bucket}/k"
    head = s3.signed_head("PUT", path, "legal-hold", headers) | {"expect": "100-continue"}
    with s3.connect() as connection:
        connection.send(head_bytes("PUT", f"{path}?legal-hold", head))
        assert connection.file.readline() == b"HTTP/1.1 100 Continue\r\n"
        connection.file.readline()
        put_held(s3, b"second")
        connection.send(body)
        connection.answer("PUT").ok()


def saved_holds(site):
    return [
        row["legal_hold"] for row in json.loads(site.there.get(locks_key("k")).body)["versions"]
    ]


def test_a_release_of_a_legal_hold_applies_to_an_upload_during_its_request(tmp_path):
    with Site(tmp_path, extension="mirror,object-lock") as site:
        site.here.on_bucket("PUT", headers=LOCKABLE).ok()
        put_held(site.here, b"first")
        release_during_an_upload(site.here)
        assert saved_holds(site) == ["OFF", "ON"]
        assert site.problems() == ""


@pytest.mark.skipif(sys.platform != "linux", reason="needs extended attributes")
def test_that_release_keeps_the_saved_hold_that_the_earlier_version_has_lost(tmp_path):
    with Site(tmp_path, extension="mirror,object-lock") as site:
        site.here.on_bucket("PUT", headers=LOCKABLE).ok()
        version = id_of(site.here.put("k", b"first"))
        unheld = os.getxattr(site.bucket / "k", "user.zs3")
        set_legal_hold(site.here, "k", version, "ON").ok()
        site.stop()
        os.setxattr(site.bucket / "k", "user.zs3", unheld)
        site.start()
        release_during_an_upload(site.here)
        assert saved_holds(site) == ["OFF", "ON"]
