"""The mirror assumes no more about its target than it has seen, and leaves nothing stale there."""

import contextlib
import itertools

import pytest

import zs3
from support.stores import stored
from tools.extensions._mirror.target import KEY_QUIRKS, Target
from tools.extensions._shared.remote_server import RemoteError, RemoteServer


class Interruptible(RemoteServer):
    """A client that can fail at the end of a multipart upload."""

    can_complete = True

    def request(self, method, bucket, key="", query=None, *others, **named):
        if method == "POST" and "uploadId" in query and not self.can_complete:
            raise RemoteError(503, "ServiceUnavailable")
        return super().request(method, bucket, key, query, *others, **named)


@pytest.fixture(scope="module")
def target():
    with zs3.start(acl="admin:ROOT:secret", bucket="bucket") as server:
        url = server.url.replace("//", "//ROOT:secret@")
        with contextlib.closing(Interruptible(url)) as client:
            yield Target(client, "probe", 0)


@pytest.mark.parametrize("state", ["", zs3.ENABLED, zs3.SUSPENDED])
def test_a_null_version_is_safe_only_while_versioning_is_enabled(target, state):
    bucket = state.lower() or "unversioned"
    target.create_bucket(bucket)
    if state:
        body = zs3.xml(VersioningConfiguration=zs3.xml(Status=state)).encode()
        target.client.request("PUT", bucket, query={"versioning": ""}, body=body)
    for version in "", "null", "00000000-0000-0000-0000-000000000000", "real":
        remote = zs3.ObjectInfo("k", 1, "etag", 0, {zs3.VERSION_ID: version} if version else {})
        assert target.keeps(bucket, remote) == (state == zs3.ENABLED or version == "real")


def test_without_comparable_etags_a_copy_has_the_same_size_and_is_not_older(target):
    local = zs3.Version("k", zs3.ObjectInfo("k", 5, "own-2", 100))
    for etag, size, date in itertools.product(["joined", "other-2"], [4, 5, 6], [99, 100, 101]):
        remote = zs3.Version("k", zs3.ObjectInfo("k", size, etag, date))
        expected = etag == "joined" and size == 5 and date >= 100
        assert target.is_copy("bucket", local, remote) == expected, remote


def test_each_key_that_a_target_may_rewrite_gets_a_probe_of_its_own_kind():
    for key in "/a", "a//b", "a\\b", "a/", " a", "a ", "e\u0301":
        [quirk] = [quirk for quirk in KEY_QUIRKS if quirk.applies(key)]
        assert quirk.applies(quirk.probe.format("a")) and not quirk.applies(quirk.alias.format("a"))


@pytest.mark.parametrize("body", [b"old", b"new"])
@pytest.mark.parametrize("color", ["old", "new"])
def test_a_resumed_upload_keeps_nothing_of_a_replaced_object(target, store, body, color):
    def upload(body, color, can_complete):
        target.client.can_complete = can_complete
        stored(store, body)
        info, content = store.open_object("bucket", "k")
        with contextlib.closing(content):
            target._upload_parts("bucket", info, content, {"x-amz-meta-color": color}, [len(body)])

    with pytest.raises(RemoteError, match="ServiceUnavailable"):
        upload(b"old", "old", can_complete=False)
    upload(body, color, can_complete=True)
    reply = target.client.request("GET", "bucket", "k")
    assert (reply.body, reply.headers["x-amz-meta-color"]) == (body, color)


def test_outdated_tags_go_even_if_the_target_rejects_the_new_tags(target):
    target.client.request("PUT", "bucket", "k", headers={zs3.TAGS: "kept=1&changed=1&removed=1"})
    target.set_tags("bucket", "k", {"kept": "1", "changed": "too long" * 100})
    assert target.get_tags("bucket", "k") == {"kept": "1"}
