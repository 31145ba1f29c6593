"""Targets that lack tags, or that limit the number or the size of parts."""

import contextlib
import itertools

import pytest

import zs3
from support.mirror_site import contents
from support.mirrors import MIB, error
from tools.tests.extensions.mirror.portals import PAGES
from tools.tests.extensions.mirror.providers import paging
from zs3_tools._remote.part_sizes import PartLimits
from zs3_tools._remote.remote_errors import RemoteError
from zs3_tools._remote.remote_server import RemoteServer

TOO_LARGE = PAGES["403-html"]._replace(status=413)  # as nginx says it
TOO_MANY = "Part number must be an integer between 1 and {}, inclusive"
GIB = 2**30
TAGGING = b"<Tagging><TagSet><Tag><Key>not</Key><Value>tags</Value></Tag></TagSet></Tagging>"


def restored(site, portal):
    site.url = portal.url
    assert site.restore(into=site.top / "new") == 0, site.output
    site.switch_to(site.top / "new", mirror="")
    return contents(site.here)


def ignoring_tagging(site, forward):
    """Return the answer of `rclone serve s3`, which sends an object in place of its tags."""

    def answer(asked):
        path, _, query = asked.target.partition("?")
        if not query.startswith("tagging"):
            return forward(asked)
        assert asked.method == "GET"
        found = site.there.get(path.rpartition("/")[2]).ok()
        return PAGES["200-empty"]._replace(headers={"etag": found.etag}, body=found.body)

    return answer


@pytest.mark.parametrize("body", [b"a <Tagging>", TAGGING, bytes(100_000)], ids=len)
def test_a_target_that_sends_the_object_for_its_tags_keeps_the_object(site, portal, body):
    portal.answer = ignoring_tagging(site, portal.forward)
    site.here.put("k", body, x_amz_tagging="t=1").ok()
    site.here.on_key("DELETE", "k", "tagging").ok()
    assert site.status()["mirror"]["caught_up"]
    assert restored(site, portal) == {"k": body}
    assert not site.here.get("k", "tagging").texts("TagSet/Tag/Key")


def test_a_target_that_sends_objects_for_tags_may_list_longer_keys_first(site):
    objects = {"k" * length: b"1" * length for length in range(6, 0, -1)}
    with site.provider() as provider:
        provider.answer = ignoring_tagging(site, paging(provider, 1, order="unsorted"))
        site.start(mirror=provider.url)
        for key, body in objects.items():
            site.here.put(key, body, x_amz_tagging="t=1").ok()
            site.here.on_key("DELETE", key, "tagging").ok()
        report = site.status()["mirror"]
        assert not report["last_error"] and report["caught_up"]
        assert restored(site, provider) == objects


def test_the_search_for_an_object_skips_other_prefixes_and_ends_at_the_object(site, portal):
    site.put(a=b"1", b=b"1", k=b"1", k2=b"1", k3=b"1")
    listings = []

    def list_one_key(asked):
        listings.append(asked.target)
        return paging(provider, 1)(asked)

    with site.provider() as provider, contextlib.closing(RemoteServer(provider.url)) as client:
        provider.answer = ignoring_tagging(site, list_one_key)
        assert client.get_tags("photos", "k") is None
    assert len(listings) == 1


def test_a_page_for_a_missing_objects_tags_proves_nothing_about_tags(site, portal):
    site.put(k2=b"1")
    page = PAGES["200-empty"]._replace(headers={"etag": f'"{"0" * 32}"'}, body=b"1")
    portal.replace(page, lambda asked: "?tagging" in asked.target)
    with contextlib.closing(RemoteServer(portal.url)) as client:
        assert client.get_tags("photos", "k2") is None
        with pytest.raises(ValueError, match="not a valid Tagging"):
            client.get_tags("photos", "k")


def test_NoSuchTagSet_means_no_tags(site, portal):
    portal.replace(error(404, "NoSuchTagSet"), lambda asked: "?tagging" in asked.target)
    site.put(k=b"1")
    site.put(k=b"1")
    assert site.status()["mirror"]["caught_up"] and restored(site, portal) == {"k": b"1"}


def test_a_multipart_upload_can_begin_with_the_root_element_of_rclone(site, portal):
    def answer(asked):
        answered = portal.forward(asked)
        body = answered.body.replace(b"InitiateMultipartUploadResult", b"InitiateMultipartUpload")
        return answered._replace(body=body)

    portal.answer = answer
    etag = site.here.multipart("k", [b"part"]).ok().text("ETag")
    assert site.there.head("k").etag == etag


def test_after_one_refusal_objects_with_too_many_parts_are_sent_in_fewer(site, portal):
    portal.replace(
        error(400, "InvalidArgument", TOO_MANY.format(1)),
        lambda asked: "partNumber=2" in asked.target,
    )
    for key in "ab":
        site.here.multipart(key, [bytes(5 * MIB), b"end"]).ok()
        assert site.there.get(key).body == bytes(5 * MIB) + b"end"
    assert sum("?uploads" in each for each in portal.writes()) == 1
    assert not site.there.on_bucket("GET", "uploads").texts("Upload/Key")


@pytest.mark.parametrize(("size", "suffix"), [(6 * MIB, '-1"'), (6 * MIB + 1, '-2"')])
def test_a_part_that_is_too_large_is_sent_in_smaller_parts(site, portal, size, suffix):
    portal.replace(TOO_LARGE, lambda asked: len(asked.body) > 6 * MIB)
    site.here.multipart("k", [bytes(size)]).ok()
    answer = site.there.get("k").ok()
    assert answer.body == bytes(size) and answer.etag.endswith(suffix)


@pytest.mark.parametrize(
    "is_refused",
    [lambda asked: asked.body == b"too large", lambda asked: b"<Part>" in asked.body],
    ids=["each part", "the completion"],
)
@pytest.mark.parametrize("status", [400, 413])
def test_an_object_that_never_fits_holds_back_no_deletion_and_arrives_later(
    site, portal, is_refused, status
):
    site.put(deleted=b"", kept=b"")
    portal.replace(error(status, "EntityTooLarge"), is_refused)
    site.here.multipart("k", [b"too large"]).ok()
    site.put(deleted=None)
    assert contents(site.there) == {"kept": b""} and "size limit" in site.problems()
    portal.heal()
    site.wait(61)
    assert site.there.head("k").etag == site.here.head("k").etag and site.problems() == ""


def test_an_object_keeps_its_etag_once_the_owner_has_raised_a_limit(site, portal):
    portal.replace(TOO_LARGE, lambda asked: len(asked.body) > MIB)
    site.put(k=bytes(5 * MIB + 1))
    portal.heal()
    site.wait(61)
    assert site.there.head("k").etag == site.here.head("k").etag


@pytest.mark.parametrize(
    "refusal", [error(413, "EntityTooLarge", "Upload exceeds quota."), TOO_LARGE]
)
def test_a_full_target_or_a_proxys_limit_still_holds_back_deletions(site, portal, refusal):
    site.put(deleted=b"")
    portal.replace(refusal, lambda asked: asked.body)
    site.put(k=b"replacement", deleted=None)
    assert contents(site.there) == {"deleted": b""}


def test_the_status_does_not_give_a_proxys_limit_the_targets_error_code(site, portal):
    portal.replace(TOO_LARGE, lambda asked: asked.body)
    site.put(k=b"1")
    assert "size limit" in site.problems() and "EntityTooLarge" not in site.problems()


def test_a_proxys_limit_that_leads_to_too_many_parts_holds_back_deletions(site, portal):
    def answer(asked):
        if len(asked.body) > 5 * MIB:
            return TOO_LARGE
        if "partNumber=3" in asked.target:
            return error(400, "InvalidArgument", TOO_MANY.format(2))
        return portal.forward(asked)

    site.put(deleted=b"")
    portal.answer = answer
    site.put(replacement=bytes(11 * MIB), deleted=None)
    assert "size limit" in site.problems() and site.there.keys() == ["deleted"]


def test_an_object_that_only_earlier_errors_rule_out_holds_back_deletions(site, portal):
    too_many = error(400, "InvalidArgument", TOO_MANY.format(2))
    portal.replace(too_many, lambda asked: "partNumber=3" in asked.target)
    site.here.multipart("three parts", [bytes(5 * MIB), bytes(5 * MIB), b"end"]).ok()
    portal.replace(TOO_LARGE, lambda asked: len(asked.body) > 5 * MIB)
    site.put(deleted=b"", halved=bytes(5 * MIB + 1))
    site.put(replacement=bytes(11 * MIB), deleted=None)
    assert "earlier errors" in site.problems() and "deleted" in contents(site.there)


@pytest.mark.parametrize(
    ("max_parts", "max_bytes", "size", "is_stated"),
    list(itertools.product([1000, 10_000], [100 * 10**6, 5 * GIB], [9 * GIB, 90 * GIB], [0, 1])),
)
def test_a_few_refusals_lead_to_parts_that_fit(max_parts, max_bytes, size, is_stated):
    for part_bytes in 8 * MIB, 16 * MIB, 512 * MIB:
        count = size // part_bytes
        parts = (zs3.PartInfo(part_bytes),) * count
        info = zs3.ObjectInfo("k", size, f"etag-{count}", 0, parts=parts)
        limits = PartLimits()
        for _ in range(8):
            sizes = limits.part_sizes(info)
            if sizes is None or (max(sizes) <= max_bytes and len(sizes) <= max_parts):
                break
            message = TOO_MANY.format(max_parts) if is_stated else "Too many parts"
            refusal = RemoteError(413 if max(sizes) > max_bytes else 400, "Invalid", message)
            limits, _ = limits.learn(refusal, sizes)
        # Without the number, halving can miss a narrow range of sizes that would fit.
        if is_stated or size < max_parts * max_bytes / 2:
            assert sum(sizes) == size and max(sizes) <= max_bytes and len(sizes) <= max_parts
