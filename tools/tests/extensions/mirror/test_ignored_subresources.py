"""Targets that take a request with a subresource for the plain operation, as Supabase does."""

import contextlib
import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.corruption import flip_bit
from support.mirror_site import contents
from support.mirrors import error, history, shown, tag
from zs3_tools.extensions.s3_client import S3Client


@pytest.fixture
def provider(site):
    with site.provider() as provider:
        site.url = provider.url
        site.start()
        yield provider


def ignoring(provider, *requests, drops_tags=False):
    """Return an `answer` that drops the subresource of requests such as `PUT tagging`."""

    def answer(asked):
        path, _, query = asked.target.partition("?")
        kept = [
            each
            for each in query.split("&")
            if f"{asked.method} {each.partition('=')[0]}" not in requests
        ]
        if drops_tags:
            asked.headers.pop("x-amz-tagging", None)
        target = f"{path}?{'&'.join(kept)}".replace("max-keys=1000", "max-keys=2")
        return provider.forward(asked._replace(target=target.removesuffix("?")))

    return answer


def hiding_missing_probes(provider):
    """Return an `answer` that responds with 403 instead of saying that a probe is missing."""

    def answer(asked):
        answered = provider.forward(asked)
        is_hidden = asked.method != "PUT" and "probe" in asked.target and answered.status == 404
        return error(403, "AccessDenied") if is_hidden else answered

    return answer


def failing_on_empty_tag_sets(otherwise):
    """Return an `answer` that responds to an empty TagSet with 500, as moto does."""

    def answer(asked):
        if asked.method == "PUT" and "?tagging" in asked.target and b"<Tag>" not in asked.body:
            return error(500, "InternalError")
        return otherwise(asked)

    return answer


def failing_on_missing_keys(site, otherwise, refusal):
    """Return an `answer` that responds to tags for a missing key with an unclear error."""

    def answer(asked):
        key = asked.target.partition("?")[0].removeprefix("/photos/")
        is_tagging = asked.method == "PUT" and "?tagging" in asked.target
        if is_tagging and site.there.head(key).status == 404:
            return refusal  # as SeaweedFS does
        return otherwise(asked)

    return answer


def untag_while_refused(site, provider, refusal):
    """Remove the tags of `k`, while the target fails on an empty TagSet and refuses the DELETE."""
    provider.answer = failing_on_empty_tag_sets(provider.forward)
    site.reject(refusal, lambda request: request.method == "DELETE" and "tagging" in request.query)
    site.here.put("k", b"1", x_amz_tagging="t=1").ok()
    site.here.on_key("DELETE", "k", "tagging").ok()


def keys_of_versions(site):
    """Return the key of each version and delete marker on the target."""
    listing = site.there.on_bucket("GET", "versions").ok()
    return [node.text for node in listing.xml.iter("Key")]


def limitations(site):
    return " ".join(site.status()["mirror"]["limitations"])


@pytest.mark.parametrize("drops_tags", [True, False], ids=["no tags", "tags with uploads"])
def test_a_target_that_takes_tags_for_an_upload_keeps_each_copy(site, provider, drops_tags):
    provider.answer = ignoring(provider, "PUT tagging", "DELETE tagging", drops_tags=drops_tags)
    for key in "tagged", "untagged":
        site.here.put(key, b"1", x_amz_tagging="t=1").ok()
    site.here.multipart("parts", [b"1"], x_amz_tagging="t=1").ok()
    site.put(later=b"1")
    tag(site.here, "later", "2").ok()
    site.here.on_key("DELETE", "untagged", "tagging").ok()
    expected = contents(site.here)
    assert contents(site.there) == expected and "takes a change of tags" in limitations(site)
    assert sum("?tagging" in each for each in provider.writes()) == 1
    site.start()  # the first resync compares tags
    assert contents(site.there) == expected and site.status()["mirror"]["caught_up"]


def test_a_target_that_takes_the_removal_of_tags_for_a_deletion_keeps_the_copy(site, provider):
    provider.answer = ignoring(provider, "DELETE tagging")
    site.here.put("k", b"1", x_amz_tagging="t=1").ok()
    site.here.on_key("DELETE", "k", "tagging").ok()
    assert shown(site.there, "k") == shown(site.here, "k") and not limitations(site)


@pytest.mark.parametrize("ignored", ["", "DELETE tagging"])
def test_a_target_that_fails_on_an_empty_tag_set_loses_the_tags_only_if_it_keeps_the_copy(
    site, provider, ignored
):
    provider.answer = failing_on_empty_tag_sets(ignoring(provider, ignored))
    site.here.put("k", b"1", x_amz_tagging="t=1").ok()
    site.here.on_key("DELETE", "k", "tagging").ok()
    assert contents(site.there) == {"k": b"1"}
    assert shown(site.there, "k")[3] == (["1"] if ignored else [])
    assert site.status()["mirror"]["caught_up"] == (not ignored)


def test_a_target_that_fails_on_an_empty_tag_set_untags_only_the_named_version(site, provider):
    provider.answer = failing_on_empty_tag_sets(provider.forward)
    site.enable_versioning()
    old = site.here.put("k", b"old", x_amz_tagging="t=1").ok().headers["x-amz-version-id"]
    copy = site.there.head("k").ok().headers["x-amz-version-id"]
    site.here.put("k", b"new", x_amz_tagging="t=2").ok()
    site.here.on_key("DELETE", "k", {"tagging": "", "versionId": old}).ok()
    assert shown(site.there, "k", {"versionId": copy})[3] == []
    assert shown(site.there, "k")[3] == ["2"]


def test_a_target_that_fails_on_new_tags_keeps_the_old_tags_until_it_recovers(site, provider):
    site.here.put("k", b"1", x_amz_tagging="t=1").ok()
    provider.answer = lambda asked: (
        error(500, "InternalError")
        if asked.method == "PUT" and "/k?tagging" in asked.target
        else provider.forward(asked)
    )
    tag(site.here, "k", "2").ok()
    assert shown(site.there, "k")[3] == ["1"] and not site.status()["mirror"]["caught_up"]
    provider.answer = provider.forward
    site.wait(61)
    assert shown(site.there, "k")[3] == ["2"]


@pytest.mark.parametrize("refusal", ["AccessDenied", "NotImplemented"])
def test_a_target_that_fails_on_an_empty_tag_set_for_a_while_loses_the_tags_later(
    site, provider, refusal
):
    untag_while_refused(site, provider, refusal)
    assert contents(site.there) == {"k": b"1"} and "InternalError" in site.problems()
    provider.answer = provider.forward
    site.wait(61)
    assert shown(site.there, "k")[3] == [] and not limitations(site)


def test_a_probe_of_the_removal_of_tags_is_repeated_after_an_outage(site, provider):
    untag_while_refused(site, provider, "SlowDown")
    assert shown(site.there, "k")[3] == ["1"]
    site.heal()
    site.wait(61)
    assert shown(site.there, "k")[3] == [] and contents(site.there) == {"k": b"1"}


def test_a_refused_probe_for_removing_tags_is_tried_again(site, provider):
    untag_while_refused(site, provider, "AccessDenied")
    site.heal()
    site.wait(61)
    assert shown(site.there, "k")[3] == [] and not site.problems()


def test_a_target_that_deletes_the_probe_gets_no_second_probe(site, provider):
    provider.answer = failing_on_empty_tag_sets(ignoring(provider, "DELETE tagging"))
    site.here.put("k", b"1", x_amz_tagging="t=1").ok()
    site.here.on_key("DELETE", "k", "tagging").ok()
    site.wait(61)
    assert sum("DELETE" in each and "?tagging" in each for each in provider.writes()) == 1


def failing_on_all_tags(otherwise):
    def answer(asked):
        is_tagging = asked.method == "PUT" and "?tagging" in asked.target
        return error(500, "InternalError") if is_tagging else otherwise(asked)

    return answer


@pytest.mark.parametrize("deleted_by_hand", [False, True])
@pytest.mark.parametrize("failing", [failing_on_empty_tag_sets, failing_on_all_tags])
def test_a_target_that_allows_no_deletion_gets_only_one_probe(
    site, provider, failing, deleted_by_hand
):
    provider.answer = failing(provider.forward)
    site.reject("AccessDenied", lambda request: request.method == "DELETE")
    site.here.put("k", b"1", x_amz_tagging="t=1").ok()
    site.here.on_key("DELETE", "k", "tagging").ok()
    for _ in range(3):
        site.wait(61)
    [probe] = [key for key in contents(site.there) if "probe" in key]
    assert "could not send" in site.problems()
    site.heal()
    if deleted_by_hand:
        site.there.delete(probe).ok()
    answer = failing_on_missing_keys(site, provider.forward, error(500, "InternalError"))
    provider.answer = failing_on_empty_tag_sets(answer)
    site.wait(61)
    assert shown(site.there, "k")[3] == [] and contents(site.there) == {"k": b"1"}


@pytest.mark.parametrize("head", [None, error(503, "SlowDown"), error(403, "AccessDenied")])
def test_a_probe_that_keeps_failing_does_not_fill_a_locked_bucket(site, provider, head):
    answer = provider.answer = failing_on_all_tags(provider.forward)
    site.enable_versioning()
    site.reject(
        "AccessDenied", lambda request: "versionId" in request.query and request.method == "DELETE"
    )
    site.put(k=b"1")
    tag(site.here, "k", "1").ok()
    for refusal in (head, None) * 2:
        provider.answer = lambda asked, refusal=refusal: (
            refusal if refusal and asked.method == "HEAD" else answer(asked)
        )
        site.wait(61)
    assert sum("probe" in key for key in keys_of_versions(site)) == 1


def test_a_reused_probe_leaves_no_version_once_the_target_allows_deletions(site, provider):
    provider.answer = failing_on_empty_tag_sets(provider.forward)
    site.enable_versioning()
    site.reject("AccessDenied", lambda request: request.method == "DELETE")
    site.here.put("k", b"1", x_amz_tagging="t=1").ok()
    site.here.on_key("DELETE", "k", "tagging").ok()
    assert len(site.there.keys()) == 2
    site.heal()
    site.wait(61)
    assert keys_of_versions(site) == ["k"]


@pytest.fixture
def left_probe(site, provider):
    """Return the key of a probe that has failed, and that the target does not allow deleting."""
    provider.answer = failing_on_all_tags(provider.forward)
    site.reject("AccessDenied", lambda request: request.method == "DELETE")
    site.put(k=b"1")
    tag(site.here, "k", "1").ok()
    [probe] = [key for key in contents(site.there) if "probe" in key]
    return probe


@pytest.mark.parametrize("refusal", [error(400, "BadRequest"), error(403, "AccessDenied")])
def test_a_failed_look_at_a_left_probe_adds_no_other_probe(site, provider, left_probe, refusal):
    answer = provider.answer
    provider.answer = lambda asked: refusal if left_probe in asked.target else answer(asked)
    site.wait(61)
    assert site.there.keys() == ["k", left_probe]


@pytest.mark.usefixtures("left_probe")
def test_a_refused_deletion_does_not_hide_why_the_probe_failed(site):
    assert "InternalError" in site.problems() and "AccessDenied" not in site.problems()


def test_tags_are_first_tried_on_a_missing_key_although_a_probe_is_left(site, provider, left_probe):
    provider.answer = provider.forward
    site.wait(61)
    assert shown(site.there, "k")[3] == ["1"] and shown(site.there, left_probe)[3] == []
    assert left_probe in limitations(site)


def test_another_client_does_not_touch_the_mirrors_probe(site, provider, left_probe):
    site.heal()
    tag(site.there, "k", "2").ok()
    provider.answer = failing_on_missing_keys(site, provider.forward, error(404, "NotFound"))
    with contextlib.closing(S3Client(provider.url)) as client:
        client.put_tags(("photos", "k"), client.head("photos", "k"))
    assert left_probe in contents(site.there)


def test_a_probe_needs_no_permission_to_see_that_a_key_is_missing(site, provider):
    provider.answer = failing_on_empty_tag_sets(hiding_missing_probes(provider))
    site.here.put("k", b"1", x_amz_tagging="t=1").ok()
    site.here.on_key("DELETE", "k", "tagging").ok()
    assert shown(site.there, "k")[3] == []


@pytest.mark.parametrize("is_stored", [True, False])
def test_a_probe_whose_upload_fails_is_neither_left_behind_nor_waited_for(
    site, provider, is_stored
):
    def answer(asked):
        if is_failing and asked.method == "PUT" and "probe" in asked.target:
            if is_stored:
                provider.forward(asked)
            return error(504, "Timeout")
        return hiding_missing_probes(provider)(asked)

    provider.answer = failing_on_empty_tag_sets(answer)
    is_failing = False
    site.here.put("k", b"1", x_amz_tagging="t=1").ok()
    tag(site.here, "k", "2").ok()
    is_failing = True
    site.here.on_key("DELETE", "k", "tagging").ok()
    site.wait(61)
    is_failing = False
    site.wait(61)
    assert shown(site.there, "k")[3] == [] and site.there.keys() == ["k"]


def test_a_cached_response_about_one_probe_does_not_decide_the_next(site, provider):
    cache = {}

    def answer(asked):
        answered = ignoring(provider, "DELETE tagging")(asked)
        is_cached = asked.method == "HEAD" and "probe" in asked.target
        if is_cached and answered.status == 200:
            cache[asked.target] = answered
        return cache.get(asked.target, answered) if is_cached else answered

    unclear = failing_on_missing_keys(site, answer, error(500, "InternalError"))
    provider.answer = failing_on_empty_tag_sets(unclear)
    site.here.put("k", b"1", x_amz_tagging="t=1").ok()
    site.here.on_key("DELETE", "k", "tagging").ok()
    assert contents(site.there) == {"k": b"1"}


def test_the_removal_of_tags_is_tried_again_after_an_outage(site, provider):
    provider.answer = failing_on_empty_tag_sets(ignoring(provider))
    for key in "first", "second":
        site.here.put(key, b"1", x_amz_tagging="t=1").ok()
    site.here.on_key("DELETE", "first", "tagging").ok()
    assert shown(site.there, "first")[3] == []
    provider.answer = lambda _: error(503, "ServiceUnavailable")
    site.here.on_key("DELETE", "second", "tagging").ok()
    provider.answer = failing_on_empty_tag_sets(ignoring(provider, "DELETE tagging"))
    site.wait(61)
    assert contents(site.there) == {"first": b"1", "second": b"1"}
    assert not any(each.startswith("DELETE /photos/second") for each in provider.writes())


def test_a_target_is_tried_again_after_an_outage(site, provider):
    site.put(k=b"1")
    tag(site.here, "k", "1").ok()
    provider.answer = lambda _: error(503, "ServiceUnavailable")
    tag(site.here, "k", "2").ok()
    provider.answer = ignoring(provider, "PUT tagging")
    site.wait(61)
    assert contents(site.there) == {"k": b"1"} and "takes a change of tags" in limitations(site)


@pytest.mark.parametrize("refusal", [error(403, "AccessDenied"), error(404, "NoSuchBucket")])
def test_a_rejected_probe_permits_no_change_of_tags(site, provider, refusal):
    answer = ignoring(provider, "PUT tagging")
    provider.answer = lambda asked: refusal if "zs3-probe-" in asked.target else answer(asked)
    site.put(k=b"1")
    tag(site.here, "k", "1").ok()
    assert contents(site.there) == {"k": b"1"} and "could not send" in site.problems()


def test_the_probe_leaves_nothing_on_a_target_that_has_tags(site):
    site.enable_versioning()
    site.put(k=b"1")
    tag(site.here, "k", "1").ok()
    assert shown(site.there, "k") == shown(site.here, "k")
    assert keys_of_versions(site) == ["k"]


def test_a_target_that_accepts_tags_for_a_missing_key_gets_tags(site, provider):
    def answer(asked):
        answered = provider.forward(asked)
        is_lenient = asked.method == "PUT" and answered.status == 404
        return answered._replace(status=200, body=b"") if is_lenient else answered

    provider.answer = answer
    site.put(k=b"1")
    tag(site.here, "k", "1").ok()
    assert shown(site.there, "k") == shown(site.here, "k") and not limitations(site)


@pytest.mark.parametrize("ignored", ["", "PUT tagging"])
@pytest.mark.parametrize("refusal", [error(500, "InternalError"), error(404, "NotFound")])
def test_after_an_unclear_error_for_a_missing_key_an_empty_object_decides(
    site, provider, refusal, ignored
):
    provider.answer = failing_on_missing_keys(site, ignoring(provider, ignored), refusal)
    site.enable_versioning()
    site.put(k=b"1")
    tag(site.here, "k", "1").ok()
    assert history(site.there, "k") == [b"1"] and site.status()["mirror"]["caught_up"]
    assert shown(site.there, "k")[3] == ([] if ignored else ["1"])
    assert keys_of_versions(site) == ["k"]


def test_a_probe_that_cannot_be_deleted_is_neither_restored_nor_a_problem(site, provider):
    provider.answer = ignoring(provider, "PUT tagging")
    site.reject("AccessDenied", lambda request: request.method == "DELETE")
    site.put(k=b"1")
    tag(site.here, "k", "1").ok()
    assert len(site.there.keys()) == 2
    site.recover()
    assert contents(site.here) == {"k": b"1"} and site.problems() == ""


def test_an_extension_replaces_no_object_with_its_tags(site, provider):
    site.here.put("k", b"1", x_amz_tagging="t=1").ok()
    provider.answer = ignoring(provider, "PUT tagging")
    with contextlib.closing(S3Client(provider.url)) as client:
        client.put_tags(("photos", "k"), client.head("photos", "k"))
    assert contents(site.there) == {"k": b"1"}


def test_an_extensions_threads_share_one_probe(site, provider):
    site.here.put("k", b"1", x_amz_tagging="t=1").ok()
    provider.answer = failing_on_missing_keys(site, provider.forward, error(404, "NotFound"))
    with contextlib.closing(S3Client(provider.url)) as client, ThreadPoolExecutor(8) as pool:
        info = client.head("photos", "k")
        list(pool.map(lambda _: client.put_tags(("photos", "k"), info), range(8)))
    assert sum(bool(re.fullmatch(r"PUT \S*probe-\w+", each)) for each in provider.writes()) == 1


def test_without_an_upload_id_no_part_replaces_the_copy(site, provider):
    def answer(asked):
        answered = ignoring(provider, "PUT partNumber", "PUT uploadId", "DELETE uploadId")(asked)
        return answered._replace(body=re.sub(b"<UploadId>.*</UploadId>", b"", answered.body))

    site.put(k=b"old")
    provider.answer = answer
    site.here.multipart("k", [b"new"]).ok()
    assert contents(site.there) == {"k": b"old"} and "upload ID" in site.problems()


def test_a_target_that_takes_versioning_for_a_new_bucket_gets_current_objects(site, provider):
    provider.answer = lambda asked: (
        error(409, "BucketAlreadyExists")
        if asked.method == "PUT" and "?versioning" in asked.target
        else provider.forward(asked)
    )
    site.enable_versioning()
    site.put(k=b"1")
    assert contents(site.there) == {"k": b"1"} and "not keep versions" in limitations(site)


@pytest.fixture(params=["ignored", "rejected"])
def unlisted_versions(request, site, provider):
    """The source has sent several pages of versions to a target that cannot list them."""
    answer = ignoring(provider, "GET versions")
    provider.answer = lambda asked: (
        error(501, "NotImplemented")
        if request.param == "rejected" and "?versions" in asked.target
        else answer(asked)
    )
    site.enable_versioning()
    for body in b"old", b"new":
        site.put(**dict.fromkeys("abcde", body))
    site.put(e=None)


@pytest.mark.usefixtures("unlisted_versions")
def test_a_target_that_cannot_list_versions_gets_each_version_once(site):
    site.start()
    assert [history(site.there, key) for key in "ae"] == [[b"old", b"new"], [b"old", b"new", None]]
    assert site.status()["mirror"]["caught_up"] and site.problems() == ""
    assert "cannot list versions" in limitations(site)


@pytest.mark.usefixtures("unlisted_versions")
def test_a_restore_without_a_listing_of_versions_copies_current_objects_and_says_so(site):
    site.recover()
    assert "cannot list the versions in photos" in site.output
    assert contents(site.here) == dict.fromkeys("abcd", b"new")


@pytest.mark.usefixtures("unlisted_versions")
def test_without_a_listing_of_versions_as_of_fails(site):
    assert site.restore("--as-of=2100-01-01", into=site.top / "new") == 1
    assert "--as-of needs" in site.output


@pytest.mark.usefixtures("unlisted_versions")
def test_a_repair_needs_no_listing_of_versions(site):
    flip_bit(site.bucket / "a")
    site.verify("--repair", f"--mirror={site.url}")
    assert site.here.get("a").ok().body == b"new"


def test_a_restore_takes_no_listing_for_a_buckets_setting(site, provider):
    names = "object-lock", "cors", "lifecycle", "website", "publicAccessBlock", "policy"
    site.put(k=b"1")
    provider.answer = ignoring(provider, *(f"GET {name}" for name in (*names, "encryption")))
    assert site.restore("--configuration", into=site.top / "new") == 0, site.output
    assert "configured" not in site.output and "default encryption" not in site.output
