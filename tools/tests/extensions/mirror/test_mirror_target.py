"""The mirror assumes no more about its target than it has seen, and leaves nothing stale there."""

import contextlib
import itertools

import pytest

import zs3
from support.corruption import flip_bit
from support.mirror_site import Site, contents
from support.mirrors import error
from zs3_tools._remote.remote_errors import RemoteError
from zs3_tools._remote.remote_server import RemoteServer
from zs3_tools.extensions._mirror.target import KEY_QUIRKS, Target, is_about_key
from zs3_tools.server.storage.versions import SUSPENDED


@pytest.fixture(scope="module")
def target():
    with zs3.start(acl="admin:ROOT:secret", bucket="bucket") as server:
        url = server.url.replace("//", "//ROOT:secret@")
        with contextlib.closing(RemoteServer(url)) as client:
            yield Target(client, "probe", 0)


@pytest.mark.parametrize("state", ["", zs3.ENABLED, SUSPENDED])
def test_an_object_with_any_version_id_is_safe_only_while_versioning_is_enabled(target, state):
    bucket = state.lower() or "unversioned"
    target.create_bucket(bucket)
    if state:
        body = zs3.xml(VersioningConfiguration=zs3.xml(Status=state)).encode()
        target.client.request("PUT", bucket, query={"versioning": ""}, body=body)
    for version in "", "null", "00000000-0000-0000-0000-000000000000", "real":
        remote = zs3.ObjectInfo("k", 1, "etag", 0, {zs3.VERSION_ID: version} if version else {})
        assert target.keeps(bucket, remote) == (state == zs3.ENABLED)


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


def test_a_resumed_upload_keeps_nothing_of_a_replaced_object(tmp_path):
    def is_completion(request):
        return request.method == "POST" and "uploadId" in request.query

    with Site(tmp_path) as site:
        for body, color in (b"new", "old"), (b"old", "new"):
            site.reject("SlowDown", is_completion)
            site.here.multipart("k", [b"old"], x_amz_meta_color="old").ok()
            site.here.multipart("k", [body], x_amz_meta_color=color).ok()
            site.heal()
            site.wait(61)
            answer = site.there.get("k").ok()
            assert (answer.body, answer.headers["x-amz-meta-color"]) == (body, color)
        assert site.there.on_bucket("GET", "uploads").ok().texts("Upload/Key") == []


def test_a_key_that_the_target_would_rewrite_replaces_no_other_key(tmp_path):
    with Site(tmp_path) as site, site.provider() as provider:
        provider.answer = lambda asked: provider.forward(
            asked._replace(target=asked.target.replace("//", "/"))
        )
        site.start(mirror=provider.url)
        site.put(**{"a/b": b"right", "a//b": b"other"})
        assert contents(site.there) == {"a/b": b"right"} and "rewrites keys" in site.problems()


@pytest.mark.parametrize("status", [403, 501])
def test_a_target_that_refuses_HeadBucket_gets_new_buckets_and_objects(tmp_path, status):
    with Site(tmp_path) as site, site.provider() as provider:
        provider.answer = lambda asked: (
            error(status, "")
            if (asked.method, asked.target.rstrip("/")) == ("HEAD", "/photos")
            else provider.forward(asked)
        )
        site.there.on_bucket("DELETE").ok()
        site.start(mirror=provider.url)
        site.put(k=b"1")
        assert contents(site.there) == {"k": b"1"} and site.problems() == ""


def test_outdated_tags_go_even_if_the_target_rejects_the_new_tags(target):
    target.client.request("PUT", "bucket", "k", headers={zs3.TAGS: "kept=1&changed=1&removed=1"})
    target.set_tags("bucket", "k", {"kept": "1", "changed": "too long" * 100})
    assert target.get_tags("bucket", "k") == {"kept": "1"}


def test_a_full_or_unreachable_target_is_no_error_about_one_key():
    assert is_about_key(RemoteError(414, "")) and is_about_key(RemoteError(400, "KeyTooLong"))
    assert not is_about_key(RemoteError(403, "QuotaExceeded")) and not is_about_key(OSError())


def test_parts_below_the_minimum_size_of_S3_are_joined(tmp_path):
    with Site(tmp_path, min_part_size=1) as site:
        site.here.multipart("k", [b"1", b"2"]).ok()
        assert contents(site.there) == {"k": b"12"}


def test_the_probe_for_an_unusual_key_leaves_no_version_behind(tmp_path):
    with Site(tmp_path) as site:
        site.enable_versioning()
        site.here.put("/a").ok()
        listing = site.there.on_bucket("GET", "versions")
        assert listing.texts("Version/Key") + listing.texts("DeleteMarker/Key") == ["/a"]


def test_a_target_that_lists_every_key_gets_no_records(tmp_path):
    with Site(tmp_path) as site, site.provider() as provider:
        site.start(mirror=provider.url)
        site.put(**dict.fromkeys(["a/", "a", "a/b"], b""))
        assert site.there.keys() == ["a", "a/", "a/b"]


def test_a_redirect_to_another_host_is_followed(tmp_path):
    with Site(tmp_path) as site, site.provider() as provider:
        provider.answer = lambda asked: error(
            307, "TemporaryRedirect", location=site.target.url + asked.target
        )
        site.start(mirror=provider.url)
        site.here.put("a b+c", b"1").ok()
        assert contents(site.there) == {"a b+c": b"1"}


@pytest.mark.parametrize(
    ("answered", "advice"),
    [
        (error(403, "RequestTimeTooSkewed"), "Set the clock"),
        (error(400, "LocationConstraintConflict"), "?region="),
    ],
)
def test_the_status_gives_the_advice_that_fits_the_error(tmp_path, answered, advice):
    with Site(tmp_path) as site, site.provider() as provider:
        provider.answer = lambda asked: error(404, "") if asked.method == "HEAD" else answered
        site.start(mirror=provider.url)
        assert advice in site.problems() and "secret" not in site.problems()


def test_an_object_that_only_an_outdated_listing_shows_is_no_loss(tmp_path):
    with Site(tmp_path) as site, site.provider() as provider:
        provider.answer = lambda asked: (
            error(404, "") if asked.target == "/photos/deleted" else provider.forward(asked)
        )
        site.there.put("deleted").ok()
        site.start(mirror=provider.url)
        assert site.problems() == "" and site.status()["mirror"]["only_on_target"] == 0


def test_a_repair_rejects_a_download_that_is_longer_than_the_object(tmp_path):
    def answer(asked):
        answered = provider.forward(asked)
        return answered._replace(body=b"right, but longer") if "/k" in asked.target else answered

    with Site(tmp_path) as site, site.provider() as provider:
        site.here.put("k", b"right").ok()
        flip_bit(site.bucket / "k")
        provider.answer = answer
        assert site.verify("--repair", f"--mirror={provider.url}") == 1
        assert "no copy on the mirror's target matches" in site.output
