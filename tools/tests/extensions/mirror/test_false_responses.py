"""False responses that the sweep doesn't try, and real responses that look false."""

import contextlib
import itertools

import pytest

from support.mirror_site import contents, run_command
from support.mirrors import Answered, error
from tools.tests.extensions.mirror.portals import HOSTED, PAGES, Portal
from tools.tests.extensions.mirror.providers import paging
from zs3_tools._remote.remote_errors import UnprovenError
from zs3_tools._remote.remote_server import RemoteServer
from zs3_tools.commands import restore
from zs3_tools.extensions.s3_client import FAILURES, S3Client

OTHER_ETAG = {"etag": f'"{"0" * 32}"'}


def is_upload(asked):
    return asked.method == "PUT" and asked.target == "/photos/k"


def once(applies):
    calls = itertools.count()
    return lambda asked: applies(asked) and not next(calls)


def saved(site):
    return [path.read_bytes() for path in site.data.glob(".replaced/*/*/k")]


def with_own_error_pages(portal, statuses=(404,)):
    """Return the answer of a proxy that replaces the target's errors with its own page."""

    def answer(asked):
        answered = portal.forward(asked)
        is_replaced = answered.status in statuses
        return PAGES["404-html"]._replace(status=answered.status) if is_replaced else answered

    return answer


def test_the_status_explains_a_portal_and_names_no_key_as_rejected(site, portal):
    portal.replace(PAGES["200-html"])
    site.put(k=b"1")
    site.wait(61)
    assert "other than an S3 server" in site.problems() and "Log in" in site.problems()
    assert site.status()["mirror"]["rejected"] == 0


@pytest.mark.parametrize("page", ["200-html", "200-file", "200-empty", "204"])
def test_a_filter_that_swallows_only_uploads_delivers_nothing(site, portal, page):
    portal.replace(PAGES[page], is_upload)
    site.put(k=b"1")
    assert not site.status()["mirror"]["caught_up"]
    portal.heal()
    site.assert_well(k=b"1")


# --- Eviction ---


@pytest.mark.parametrize("earlier", [None, b"same size"])
def test_a_clip_whose_upload_got_another_etag_counts_only_after_a_second_look(
    site, portal, earlier
):
    def encrypt(asked):
        answered = portal.forward(asked)
        is_changed = asked.target.endswith("/opaque") and answered.status == 200
        return answered._replace(headers=answered.headers | OTHER_ETAG) if is_changed else answered

    site.enable_versioning(only_on_target=True)
    if earlier:
        site.there.put("k", earlier).ok()
    site.start(mirror=f"{portal.url}?evicted=keep", evict="photos=1M")
    portal.answer = encrypt
    site.put(opaque=b"the target has shown that its ETags differ")
    assert site.status()["mirror"]["caught_up"]
    portal.replace(Answered(200, OTHER_ETAG | {"x-amz-request-id": "1"}, b""), is_upload)
    site.put(k=b"some clip")
    site.here.put("large", bytes(2**20)).ok()
    site.wait(61)
    assert site.here.head("k").status == 404 and site.status()["mirror"]["evicted_unsent"] == 1


def test_a_download_that_ends_early_does_not_confirm_a_clip(site, portal):
    def answer(asked):
        answered = portal.forward(asked)
        if asked.target != "/photos/k" or answered.status != 200:
            return answered
        headers = answered.headers | OTHER_ETAG | {"x-amz-server-side-encryption": "aws:kms"}
        return answered._replace(headers=headers, body=answered.body[:4])

    site.enable_versioning(only_on_target=True)
    site.there.put("k", b"clip 1").ok()
    site.start(mirror=f"{portal.url}?evicted=keep", evict="photos=1M")
    portal.answer = answer
    site.put(k=b"clip 2")
    assert site.there.get("k").body == b"clip 2"


def test_a_false_etag_does_not_count_as_an_upload(site, portal):
    portal.replace(Answered(200, OTHER_ETAG, b""), once(is_upload))
    site.put(k=b"1")
    site.wait(61)
    assert contents(site.there) == {"k": b"1"}


def test_a_target_with_other_etags_costs_an_ordinary_bucket_one_second_look(site, portal):
    def encrypt(asked):
        answered = portal.forward(asked)
        has_etag = "etag" in answered.headers
        return answered._replace(headers=answered.headers | OTHER_ETAG) if has_etag else answered

    portal.answer = encrypt
    site.put(a=b"1", b=b"2", c=b"3")
    looks = [each.target[-1] for each in portal.requests if each.method == "HEAD"]
    assert [key for key in looks if key in "abc"] == ["a", "a", "b", "c"]


# --- Overwrites and deletions ---


@pytest.mark.parametrize("replaced", [("HEAD",), ("HEAD", "GET")])
def test_a_false_404_overwrites_no_only_copy_although_real_404s_look_the_same(
    site, portal, replaced
):
    own_pages = portal.answer = with_own_error_pages(portal)
    site.put(first=b"its absence has looked like this")
    site.there.put("k", b"only copy").ok()
    portal.answer = lambda asked: (
        PAGES["404-html"]
        if asked.target == "/photos/k" and asked.method in replaced
        else own_pages(asked)
    )
    site.put(k=b"new")
    assert site.there.get("k").body == b"only copy"


def test_a_false_404_overwrites_no_only_copy_that_is_listed_after_longer_keys(site):
    keys = ["k" * length for length in range(1, 7)]

    def answer(asked):
        is_read = asked.method in ("GET", "HEAD") and asked.target.removeprefix("/photos/") in keys
        return PAGES["404-html"] if is_read else paging(provider, 1, order="unsorted")(asked)

    with site.provider() as provider:
        site.start(mirror=provider.url)
        for key in keys:
            site.there.put(key, b"only copy").ok()
        provider.answer = answer
        for key in keys:  # each in its own turn, because a page pauses the mirror
            site.put(**{key: b"new"})
            site.wait(61)
    assert contents(site.there) == dict.fromkeys(keys, b"only copy")


def test_a_false_404_is_not_believed_when_a_thousand_longer_keys_are_listed_first(portal):
    def answer(asked):
        if asked.target == "/photos/k":
            return PAGES["404-html"]
        is_first = "continuation-token" not in asked.target
        keys = [f"k{number}" for number in range(1000)] if is_first else ["k"]
        date = "<LastModified>2024-01-01T00:00:00.000Z</LastModified>"
        page = "".join(f"<Contents><Key>{key}</Key>{date}</Contents>" for key in keys)
        if is_first:
            page += "<IsTruncated>true</IsTruncated>"
            page += "<NextContinuationToken>2</NextContinuationToken>"
        return Answered(200, {}, f"<ListBucketResult>{page}</ListBucketResult>".encode())

    portal.answer = answer
    client = RemoteServer(portal.url, attempts=1)
    with contextlib.closing(client), pytest.raises(UnprovenError):
        client.head("photos", "k")
    assert "continuation-token" in portal.requests[-1].target


def test_a_new_key_that_begins_other_keys_costs_one_listing_behind_a_proxy(site, portal):
    site.put(k1=b"1", k2=b"2", k3=b"3")
    portal.answer = with_own_error_pages(portal)
    portal.requests.clear()
    site.put(k=b"new")
    assert site.there.get("k").body == b"new"
    assert sum("prefix=k" in each.target for each in portal.requests) == 1


def test_the_listing_after_a_404_does_not_multiply_the_attempts(portal):
    busy = error(503, "SlowDown")
    portal.answer = lambda asked: busy if "prefix=k" in asked.target else PAGES["404-html"]
    client = RemoteServer(portal.url, attempts=2)
    with contextlib.closing(client), pytest.raises(UnprovenError):
        client.request("GET", "photos", "k")
    assert sum("prefix=k" in each.target for each in portal.requests) == 2


def test_a_false_404_is_not_believed_when_the_listing_is_denied(site, portal):
    site.there.put("k", b"only copy").ok()
    site.reject("AccessDenied", lambda request: "prefix" in request.query)
    portal.replace(
        PAGES["404-html"], lambda asked: asked.target == "/photos/k" and not is_upload(asked)
    )
    site.put(k=b"new")
    assert site.there.get("k").body == b"only copy"


@pytest.mark.parametrize("page", ["404-html", "200-file", "204"])
def test_a_page_for_one_bucket_drops_no_deletion(site, portal, page):
    site.put(k=b"1", kept=b"")
    portal.replace(PAGES[page], lambda asked: asked.target.startswith("/photos"))
    site.put(k=None)
    site.wait(61)
    assert not site.status()["mirror"]["caught_up"]
    portal.heal()
    site.wait(61)
    assert contents(site.there) == {"kept": b""}


@pytest.mark.parametrize("page", PAGES)
def test_pages_that_alternate_with_real_responses_lose_nothing(site, portal, page):
    site.put(deleted=b"1", kept=b"")
    site.there.put("k", b"only copy").ok()
    turns = itertools.cycle([True, False])
    portal.replace(PAGES[page], lambda _: next(turns))
    site.put(k=b"new", added=b"2")
    for _ in range(3):
        site.wait(61)
    portal.heal()
    site.wait(61)
    assert b"only copy" in (site.there.get("k").body, *saved(site))
    assert site.there.get("added").body == b"2"


@pytest.mark.parametrize("page", ["200-empty", "204"])
def test_an_empty_success_that_alternates_with_the_target_drops_no_deletion(site, portal, page):
    site.put(k=b"1", kept=b"")
    portal.replace(PAGES[page], lambda asked: asked.method == "DELETE")
    site.put(k=None)
    portal.heal()
    site.wait(61)
    assert contents(site.there) == {"kept": b""}


def test_an_empty_success_does_not_pass_for_a_bucket_without_versioning(site, portal):
    site.enable_versioning()
    site.put(k=b"1")
    portal.replace(PAGES["200-empty"], lambda asked: "?versioning" in asked.target)
    status, output = run_command(restore, portal.url, f"--data-dir={site.top}/new")
    assert status == 1, output


def test_a_hosted_page_with_a_version_id_does_not_pass_for_a_version_that_stays(site, portal):
    site.put(k=b"old")
    site.there.put("k", b"only copy").ok()
    versioned = HOSTED._replace(headers=HOSTED.headers | {"x-amz-version-id": "1"})
    portal.replace(versioned, lambda asked: asked.method != "PUT" and asked.target == "/photos/k")
    site.put(k=b"new")
    portal.heal()
    site.wait(61)
    assert site.there.get("k").body == b"new" and saved(site) == [b"only copy"]


def test_several_versions_are_sent_on_top_of_an_unknown_object(site):
    site.enable_versioning()
    site.put(k=b"known")
    site.there.put("k", b"unknown").ok()
    site.wait(20)
    site.reject("ServiceUnavailable")
    for body in b"1", b"22":
        site.put(k=body)
    site.heal()
    site.wait(61)
    assert site.there.get("k").body == b"22" and "cannot replicate" not in str(site.status())


def test_a_hosted_page_is_an_outage(site, portal):
    portal.replace(HOSTED)
    site.put(k=b"1")
    site.wait(61)
    assert site.status()["mirror"]["online"] is False


def test_a_hosted_page_does_not_pass_for_a_target_without_tags(site, portal):
    site.here.put("k", b"1", x_amz_tagging="t=1").ok()
    portal.replace(HOSTED, lambda asked: "?tagging" in asked.target)
    status, output = run_command(restore, portal.url, f"--data-dir={site.top}/new")
    assert status == 1, output


# --- Real responses with little evidence ---


def test_a_limited_key_works_behind_a_proxy_with_its_own_error_pages(site, portal):
    site.reject("AccessDenied", lambda request: "location" in request.query or not request.bucket)
    portal.answer = with_own_error_pages(portal, (403, 404))
    site.start()
    site.put(k=b"1", deleted=b"2")
    site.put(deleted=None)
    assert contents(site.there) == {"k": b"1"} and site.status()["mirror"]["caught_up"]


def test_a_missing_bucket_is_created_behind_a_proxy_with_its_own_404_page(site, portal):
    site.there.on_bucket("DELETE").ok()
    portal.answer = with_own_error_pages(portal)
    site.start()
    site.put(k=b"1")
    assert contents(site.there) == {"k": b"1"} and site.problems() == ""


def test_a_target_that_omits_its_request_id_only_from_a_204_gets_deletions(site, portal):
    def answer(asked):
        answered = portal.forward(asked)
        return PAGES["204"] if answered.status == 204 else answered

    portal.answer = answer
    site.put(k=b"1", kept=b"")
    site.put(k=None)
    assert contents(site.there) == {"kept": b""} and site.status()["mirror"]["caught_up"]


def test_a_proxy_that_passes_on_only_buckets_causes_no_warning(site, portal, caplog):
    portal.replace(PAGES["404-html"], lambda asked: asked.target == "/")
    site.start()
    assert "mirror: cannot" not in caplog.text and site.status()["mirror"]["caught_up"]


def test_an_extension_can_read_a_response_that_is_not_xml(portal):
    portal.replace(Answered(200, {"x-amz-request-id": "1"}, b'{"quota": 1}'))
    with contextlib.closing(S3Client(portal.url)) as client:
        assert client.request("GET", "photos", query={"quota": ""}).body == b'{"quota": 1}'


def test_a_temporary_error_on_a_later_page_does_not_restart_the_search_for_a_key(site):
    site.put(k1=b"1", k2=b"2")
    is_busy = once(lambda asked: "k1" in asked.target)

    def answer(asked):
        if asked.target == "/photos/k":
            return PAGES["404-html"]
        return error(503, "SlowDown") if is_busy(asked) else paging(provider, 1)(asked)

    with site.provider() as provider, contextlib.closing(RemoteServer(provider.url)) as client:
        provider.answer = answer
        assert client.head("photos", "k") is None
    assert ["k1" in each.target for each in provider.requests[-3:]] == [False, True, True]
    assert sum("prefix=k" in each.target for each in provider.requests) == 3


def test_a_listing_is_repeated_after_a_temporary_error(site, portal):
    site.put(k=b"1")
    portal.replace_run(error(503, "SlowDown"), 0, 1)
    with contextlib.closing(RemoteServer(portal.url)) as client:
        assert [each.key for each in client.scan("photos", "k")] == ["k"]


def test_a_short_secret_key_does_not_garble_error_codes(portal):
    portal.replace(error(404, "NoSuchKey"))
    client = S3Client(f"http://x:y@127.0.0.1:{portal.server_port}")
    with contextlib.closing(client), pytest.raises(FAILURES, match="NoSuchKey"):
        client.ask("GET", ("photos", "k"))


@pytest.fixture
def terse(site):
    """A client of a server that sends no request IDs, and the proxy before that server."""
    with (
        Portal(site.there.ports[0], hides_ids=True) as portal,
        contextlib.closing(S3Client(portal.url)) as client,
    ):
        yield client, portal


def test_a_kind_of_response_without_evidence_is_confirmed_only_once(terse):
    client, portal = terse
    for key in "abc":
        client.ask("DELETE", ("photos", key))
    assert [each.method for each in portal.requests] == ["DELETE", "HEAD", "DELETE", "DELETE"]


def test_two_responses_from_different_senders_do_not_confirm_each_other(terse):
    client, portal = terse
    pages = (Answered(204, {"server": name}, b"") for name in ("portal", "proxy"))
    portal.answer = lambda asked: next(pages) if asked.method == "DELETE" else portal.forward(asked)
    with pytest.raises(FAILURES, match="other than an S3 server"):
        client.request("DELETE", "photos", "k", {"tagging": ""}, attempts=1)


def test_an_extension_can_create_and_delete_a_bucket_on_a_server_without_request_ids(site, terse):
    client, _ = terse
    client.ask("PUT", ("other", ""))
    assert site.there.on_bucket("HEAD", bucket="other").status == 200
    client.ask("DELETE", ("other", ""))
    assert site.there.on_bucket("HEAD", bucket="other").status == 404


def test_an_extension_can_write_to_a_server_with_other_etags_and_no_request_ids(site, terse):
    client, portal = terse

    def answer(asked):
        answered = portal.forward(asked)
        return answered._replace(headers=answered.headers | {"etag": '"0x8D"'})

    portal.answer = answer
    client.ask("PUT", ("photos", "k"), "", iter([b"a", b"b"]), **{"content-length": "2"})
    client.ask("PUT", ("photos", "lock"), "", b"1", **{"if-none-match": "*"})
    assert contents(site.there) == {"k": b"ab", "lock": b"1"}


@pytest.mark.parametrize("method", ["HEAD", "GET", "PUT", "DELETE"])
@pytest.mark.parametrize("page", PAGES)
def test_an_extension_gets_an_error_for_any_page(terse, method, page):
    client, portal = terse
    portal.replace(PAGES[page])
    with pytest.raises(FAILURES, match="other than an S3 server"):
        client.ask(method, ("photos", "k"))


def test_a_portals_date_does_not_count_as_the_targets_clock(terse):
    client, portal = terse
    portal.replace(Answered(200, {"date": "Mon, 01 Jan 2001 00:00:00 GMT"}, b"<html>"))
    with pytest.raises(FAILURES):
        client.check()
    assert client.clock_offset == 0


def test_the_log_names_the_host_of_a_redirect_once(site, portal, caplog):
    portal.answer = lambda asked: error(307, "Moved", location=site.target.url + asked.target)
    site.put(a=b"1", b=b"2")
    host = site.target.url.partition("//")[2]
    assert caplog.text.count(f"redirects requests to the host {host}") == 1
