"""Targets with false version IDs, empty responses, unsorted keys or no letter case."""

import os
import re

import pytest

from support.client import decode_words
from support.forms import post_form, signed_form
from support.mirror_scenarios import files_in
from support.mirror_site import contents
from support.mirrors import MIB, error, history, shown
from tools.tests.extensions.mirror.providers import paging, with_version_id


def deny(portal, *subresources):
    """Invent version IDs, and deny some requests, as for credentials with few permissions."""

    def answer(asked):
        if any(f"?{name}" in asked.target for name in subresources):
            return error(403, "AccessDenied")
        return with_version_id(portal.forward(asked))

    portal.answer = answer


@pytest.mark.parametrize("denied", [(), ("versioning",)], ids=["may ask", "may not ask"])
def test_a_version_id_without_versioning_costs_no_copy(site, portal, denied):
    deny(portal, *denied)
    site.put(edited=b"sent")
    site.write("edited", b"by hand")
    site.wait()
    site.there.put("config", b"only copy").ok()
    site.clock.seconds += 20
    (site.data / ".mirror/pairing").unlink()
    site.start()
    site.put(config=b"new")
    assert contents(site.there) == {"config": b"only copy", "edited": b"by hand"}
    assert [*files_in(site.data, ".replaced").values()] == [b"sent"]


def test_credentials_that_may_not_ask_still_profit_from_versioning(site, portal):
    site.enable_versioning(only_on_target=True)
    site.there.put("config", b"old").ok()
    site.clock.seconds += 20
    (site.data / ".mirror/pairing").unlink()
    deny(portal, "versioning", "versions")
    site.start()
    site.put(config=b"new")
    assert history(site.there, "config") == [b"old", b"new"] and site.there.keys() == ["config"]
    assert not site.status()["mirror"]["rejected"]


@pytest.mark.parametrize("denied", [("versioning",), ("versioning", "versions")], ids=len)
@pytest.mark.parametrize("has_versioning", [False, True])
def test_credentials_that_may_not_ask_send_a_versioned_bucket(site, portal, denied, has_versioning):
    if has_versioning:
        site.enable_versioning(only_on_target=True)
    deny(portal, *denied)
    site.enable_versioning()
    site.put(k=b"1", deleted=b"1")
    site.reject("ServiceUnavailable")
    site.put(k=b"2", deleted=None)
    site.put(k=b"3")
    site.heal()
    site.wait()
    site.start()
    assert history(site.there, "k") == ([b"1", b"2", b"3"] if has_versioning else [b"3"])
    assert history(site.there, "deleted") == ([b"1", None] if has_versioning else [])
    assert site.problems() == "" and site.status()["mirror"]["caught_up"]


def test_ceph_gets_the_tags_of_a_multipart_object_and_causes_no_error(site, portal):
    def answer(asked):
        answered = portal.forward(asked)
        path, _, query = asked.target.partition("?")
        if query.startswith("uploads") and "x-amz-tagging" in asked.headers:
            unreadable.add(path)
        elif query.startswith("tagging") and asked.method == "PUT":
            unreadable.discard(path)
        elif query.startswith("tagging") and path in unreadable:
            return answered._replace(body=b"")
        if asked.method == "POST":
            return answered._replace(body=re.sub(b"<ETag>.*</ETag>", b"<ETag/>", answered.body))
        return answered

    unreadable = set()
    portal.answer = answer
    site.here.put("whole", b"1", x_amz_tagging="t=1").ok()
    for key in "first", "second":
        site.here.multipart(key, [bytes(5 * MIB), b"end"], x_amz_tagging="t=1").ok()
        assert not unreadable and shown(site.there, key) == shown(site.here, key)
    report = site.status()["mirror"]
    assert report["caught_up"] and not report["last_error"]
    unreadable.add("/photos/first")  # as if another client had uploaded it
    site.url = portal.url
    assert site.restore(into=site.top / "new") == 0 and (site.top / "new/photos/first").exists()


def test_unsorted_listings_make_the_mirror_send_nothing_again(site):
    with site.provider() as provider:
        provider.answer = paging(provider, 3, order="unsorted")
        site.options["mirror"] = provider.url
        site.start()
        site.enable_versioning()
        keys = ["k" * length for length in range(1, 7)]
        for _ in range(2):
            site.put(**dict.fromkeys(keys, b"same"))
        site.start()
        assert [history(site.there, key) for key in keys] == [[b"same"] * 2] * len(keys)
        assert site.problems() == "" and site.status()["mirror"]["caught_up"]


def test_on_a_target_that_ignores_case_no_key_replaces_or_deletes_another(site):
    def answer(asked):
        path, mark, query = asked.target.partition("?")
        if asked.method == "PUT":
            spellings.setdefault(path.lower(), path)
        target = spellings.get(path.lower(), path) + mark + query
        return provider.forward(asked._replace(target=target))

    spellings = {}
    with site.provider() as provider:
        provider.answer = answer
        site.start(mirror=provider.url)
        site.put(Photo=b"first", photo=b"second")
        assert "ignores letter case" in site.problems()
        site.put(photo=None)
        assert contents(site.there) == {"Photo": b"first"}
        site.put(Photo=b"third")
        assert contents(site.there) == {"Photo": b"third"} and site.problems() == ""


def test_a_rejected_object_costs_no_look_at_the_other_buckets(site, monkeypatch):
    def scandir(path, real=os.scandir):
        listed.append(str(path))
        return real(path)

    def listdir(path, real=os.listdir):
        listed.append(str(path))
        return real(path)

    listed = []
    site.reject("AccessDenied", lambda request: request.method == "PUT" and request.key)
    monkeypatch.setattr(os, "scandir", scandir)
    monkeypatch.setattr(os, "listdir", listdir)
    for number in range(20):
        site.here.put(str(number), b"1").ok()
    assert listed and sum(path.rstrip("/") == str(site.data) for path in listed) < 5
    assert site.status()["mirror"]["rejected"] == 20


def test_a_bucket_that_was_emptied_and_written_to_is_reported_after_a_restart(site):
    site.put(old=b"1")
    site.wait()
    site.clock.seconds += 20
    (site.bucket / "old").unlink()
    site.put(new=b"2")
    site.start()
    assert "lacks objects" in site.problems()


@pytest.mark.parametrize("text", ["ж" * 1023, "é" * 1023], ids=["Cyrillic", "Latin-1"])
def test_metadata_from_a_form_arrives_although_its_encoded_words_exceed_the_limit(site, text):
    post_form(site.here, signed_form("photos", {"key": "k", "x-amz-meta-a": text})).ok()
    assert decode_words(site.there.head("k").ok().headers["x-amz-meta-a"]) == text
