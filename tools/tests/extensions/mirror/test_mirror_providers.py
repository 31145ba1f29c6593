"""The mirror with providers that differ from S3. They are imitated, in front of a zs3 server."""

import gzip
import re
import threading
import time

import pytest

from support.corruption import flip_bit
from support.mirror_scenarios import files_in
from support.mirrors import (
    ENABLED,
    MIB,
    Answered,
    Asked,
    Pair,
    Provider,
    error,
    history,
    objects,
    restore,
    shown,
    tag,
)
from support.servers import wait_until
from zs3_tools.commands import verify


@pytest.fixture
def provider(pair: Pair) -> Provider:
    return pair.provider()


@pytest.mark.slow
def test_keys_that_the_target_rewrites_never_touch_another_key(
    pair: Pair, provider: Provider
) -> None:
    aliases = {"/a": "a", "b//c": "b/c", "d\\e": "d/e", "f/": "f", "e\u0301": "\u00e9", " g": "g"}

    def answer(asked: Asked) -> Answered:
        path, mark, query = asked.target.partition("?")
        path = re.sub("/+", "/", path.replace("%5C", "/")).removesuffix("/")
        path = path.replace("e%CC%81", "%C3%A9").replace("%20", "")
        if "prefix=%2Fa" in query:  # MinIO echoes a prefix that it takes for an object's key
            answered = provider.forward(asked._replace(target=f"{path}?list-type=2&prefix=a"))
            return answered._replace(body=answered.body.replace(b"<Key>a<", b"<Key>/a<"))
        return provider.forward(asked._replace(target=path + mark + query))

    provider.answer = answer
    pair.start_first(url=provider.url, MAX_RETRY_SECONDS=0.2)
    for key in aliases.values():
        pair.here.put(key, b"plain").ok()
    pair.settle()
    for key in aliases:
        pair.here.put(key, b"odd").ok()
    pair.settle()
    report = pair.report()
    assert report["rejected"] == len(aliases) and "rewrites keys" in report["last_error"]
    for key in aliases:
        pair.here.delete(key).ok()
    wait_until(lambda: pair.report()["caught_up"])
    assert {key: pair.there.get(key).body for key in pair.there.keys()} == dict.fromkeys(  # noqa: SIM118
        aliases.values(), b"plain"
    )


@pytest.mark.parametrize(
    "refusal",
    [
        error(400, "InvalidArgument", "Unsupported header 'x-amz-tagging' received"),
        error(501, "NotImplemented"),
        error(400, "InvalidTag"),
        None,  # the header is ignored
    ],
)
@pytest.mark.slow
def test_without_tags_objects_still_arrive_and_the_log_says_so_once(
    pair: Pair, provider: Provider, refusal: Answered | None
) -> None:
    def answer(asked: Asked) -> Answered:
        if "?tagging" in asked.target and (asked.method == "PUT" or not refusal):
            return refusal or error(501, "NotImplemented")
        if asked.headers.pop("x-amz-tagging", None) and refusal:
            return refusal
        return provider.forward(asked)

    provider.answer = answer
    pair.start_first(url=provider.url)
    for key in "ab":
        pair.here.put(key, b"1", x_amz_tagging="a=b").ok()
    pair.here.multipart("c", [b"1"], x_amz_tagging="a=b").ok()
    tag(pair.here, "a", "new").ok()
    wait_until(lambda: pair.report()["caught_up"])
    assert pair.there.keys() == ["a", "b", "c"]
    wait_until(lambda: "tags" in str(pair.report()["limitations"]))
    pair.first.stop()
    assert sum("mirror:" in line and "tags" in line for line in pair.first.lines) == 1


@pytest.mark.slow
def test_tags_without_permission_are_reported_as_rejected(pair: Pair, provider: Provider) -> None:
    def answer(asked: Asked) -> Answered:
        if asked.method == "PUT" and ("x-amz-tagging" in asked.headers or "?tag" in asked.target):
            return error(403, "AccessDenied", "No PutObjectTagging")
        return provider.forward(asked)

    provider.answer = answer
    pair.start_first(url=provider.url, MAX_RETRY_SECONDS=0.2)
    pair.here.put("k", b"1", x_amz_tagging="a=b").ok()
    pair.first.wait_for_line("cannot replicate 'photos/k': 403 AccessDenied: No PutObjectTagging")
    assert pair.there.get("k").body == b"1"
    provider.answer = provider.forward
    wait_until(lambda: pair.report()["caught_up"])
    assert shown(pair.there, "k") == shown(pair.here, "k")


@pytest.mark.slow
@pytest.mark.parametrize("case", ["current", "noncurrent", "extension off"])
def test_replaced_tags_do_not_stay_unnoticed_if_the_target_rejects_the_new_tags(
    pair: Pair, provider: Provider, case: str
) -> None:
    provider.answer = lambda asked: (
        error(400, "InvalidTag") if b"<Value>odd" in asked.body else provider.forward(asked)
    )
    pair.start_first(url=provider.url)
    pair.here.on_bucket("PUT", "versioning", ENABLED).ok()
    written = pair.here.put("k", b"1", x_amz_tagging="t=public&same=1").ok()
    pair.settle()
    own = {"versionId": written.headers["x-amz-version-id"]}
    copy = {"versionId": pair.there.head("k").headers["x-amz-version-id"]}
    if case == "noncurrent":
        pair.here.put("k", b"2").ok()
        pair.settle()
    elif case == "extension off":
        pair.first.stop()
        pair.start_alone()
    tags = {"t": "private", "same": "1", "new": "odd"}
    rows = "".join(f"<Tag><Key>{name}</Key><Value>{tags[name]}</Value></Tag>" for name in tags)
    document = f"<Tagging><TagSet>{rows}</TagSet></Tagging>".encode()
    pair.here.on_key("PUT", "k", {"tagging": ""} | own, document).ok()
    if case == "extension off":  # a resync never removes a tag
        pair.first.stop()
        pair.start_first(url=provider.url)
        wait_until(lambda: pair.report()["different_keys"] == ["photos/k"])
    else:
        pair.settle()
        assert shown(pair.there, "k", copy)[2:] == (["same"], ["1"])


@pytest.mark.slow
def test_each_request_of_a_multipart_upload_is_retried(pair: Pair, provider: Provider) -> None:
    failed = set()

    def answer(asked: Asked) -> Answered:
        if "upload" in asked.target and asked.target not in failed:
            failed.add(asked.target)
            is_completion = asked.method == "POST" and "uploadId" in asked.target
            return error(200 if is_completion else 503, "InternalError")
        return provider.forward(asked)

    provider.answer = answer
    pair.start_first(url=provider.url)
    pair.here.multipart("k", [b"1" * 5 * MIB, b"2"]).ok()
    pair.settle()
    assert pair.there.head("k").etag == pair.here.head("k").etag
    assert sum("partNumber" in each for each in provider.writes()) == 4
    assert not pair.report()["last_error"]


@pytest.mark.heavy
def test_after_one_rejection_unequal_parts_are_always_joined(
    pair: Pair, provider: Provider
) -> None:
    def answer(asked: Asked) -> Answered:
        if asked.method == "POST" and "uploadId" in asked.target:
            return error(400, "InvalidPart", "All non-trailing parts must have the same length.")
        return provider.forward(asked)

    provider.answer = answer
    pair.start_first(url=provider.url)
    for key in "ab":
        pair.here.multipart(key, [b"1" * 5 * MIB, b"2" * 6 * MIB]).ok()
        pair.settle()
        assert pair.there.get(key).body == pair.here.get(key).body
    assert sum("?uploads" in each for each in provider.writes()) == 1
    assert not pair.there.on_bucket("GET", "uploads").texts("Upload/Key")


@pytest.mark.slow
def test_an_object_too_large_for_the_provider_is_sent_in_parts(
    pair: Pair, provider: Provider
) -> None:
    provider.answer = lambda asked: (
        error(413, "EntityTooLarge") if len(asked.body) > 5 * MIB else provider.forward(asked)
    )
    pair.start_first(url=provider.url, PART_BYTES=5 * MIB)
    pair.here.put("k", b"1" * 6 * MIB).ok()
    pair.settle()
    assert pair.there.get("k").body == b"1" * 6 * MIB


@pytest.mark.parametrize("has_versions", [False, True])
@pytest.mark.heavy
def test_a_key_that_listings_hide_is_neither_replaced_nor_sent_again(
    pair: Pair, provider: Provider, has_versions: bool
) -> None:
    def answer(asked: Asked) -> Answered:
        answered = provider.forward(asked)
        return answered._replace(body=re.sub(rb"<(Contents|Version)>.*</\1>", b"", answered.body))

    pair.start_first(url=provider.url)
    if has_versions:
        pair.here.on_bucket("PUT", "versioning", ENABLED).ok()
    for key in ("newer", "same", "same"):
        pair.here.put(key, str(time.time()).encode()).ok()
    pair.settle()
    pair.first.stop()
    pair.there.put("newer", b"2").ok()
    provider.answer = answer
    provider.requests.clear()
    pair.start_first(url=provider.url)
    pair.settle()
    assert provider.writes() == []
    wait_until(lambda: pair.report()["different_keys"] == ["photos/newer"])


def hide_below_a(provider: Provider) -> None:
    """Leave the keys below `a` out of listings, as MinIO does while it has any version of `a`."""

    def answer(asked: Asked) -> Answered:
        answered = provider.forward(asked)
        entry = rb"<(Contents|Version|DeleteMarker)><Key>a(/|%2F).*?</\1>"
        return answered._replace(body=re.sub(entry, b"", answered.body))

    provider.answer = answer


@pytest.mark.heavy
@pytest.mark.parametrize("keys", [("a", "a/b", "a/c/d"), ("a/b", "a/c/d", "a")])
def test_keys_that_listings_hide_are_restored_and_repaired(
    pair: Pair, provider: Provider, keys: tuple[str, ...]
) -> None:
    hide_below_a(provider)
    pair.start_first(url=provider.url)
    for key in (*keys, "a/deleted", "b/c"):
        pair.here.put(key, f"content of {key}".encode()).ok()
        pair.settle()
    pair.here.delete("a/deleted").ok()
    pair.settle()
    pair.first.wait_for_line("does not list the keys below an object, such as 'photos/a/b'")
    for _ in range(2):
        done = restore(provider.url, pair.folder / "new")
        assert done.returncode == 0 and ".zs3-mirror" not in done.stdout, done
    assert objects(pair.serve("new")[1]) == objects(pair.here)

    files = files_in(pair.folder / "first", ".")
    [path] = [path for path in files if files[path] == b"content of a/c/d"]
    flip_bit(path)
    data = f"--data-dir={pair.folder / 'first'}"
    assert verify.main([data, "--repair", f"--mirror={provider.url}"]) == 0

    pair.there.put(pair.there.keys()[0], b"a/other").ok()
    done = restore(provider.url, pair.folder / "new")
    assert done.returncode == 1 and "it is corrupted" in done.stdout


@pytest.mark.heavy
def test_a_restore_reports_the_versions_that_a_deleted_object_hides(
    pair: Pair, provider: Provider
) -> None:
    hide_below_a(provider)
    pair.there.on_bucket("PUT").ok()
    pair.there.on_bucket("PUT", "versioning", ENABLED).ok()
    pair.there.put("a").ok()
    pair.there.delete("a").ok()
    pair.start_first(url=provider.url)
    pair.here.put("a/b", b"1").ok()
    pair.settle()
    done = restore(provider.url, pair.folder / "all")
    assert done.returncode == 1 and "'photos/a/b': the server does not list" in done.stdout
    assert restore(provider.url, pair.folder / "current", "--current-only").returncode == 0
    for name in ("all", "current"):
        assert pair.serve(name)[1].get("a/b").body == b"1"


@pytest.mark.heavy
def test_a_second_restore_follows_a_key_that_listings_have_begun_to_hide(
    pair: Pair, provider: Provider
) -> None:
    pair.there.on_bucket("PUT").ok()
    for key in ("a/b", "a/deleted"):
        pair.there.put(key, b"1").ok()
    assert restore(provider.url, pair.folder / "new").returncode == 0
    s3 = pair.serve("new")[1]
    s3.put("local").ok()  # so the next run removes nothing
    hide_below_a(provider)
    pair.there.put("a/b", b"2").ok()
    pair.there.delete("a/deleted").ok()
    done = restore(provider.url, pair.folder / "new")
    assert done.returncode == 0 and "2 objects were found only" in done.stdout
    assert s3.get("a/b").body == b"2"


@pytest.mark.slow
def test_ETags_in_upper_case_are_no_difference(pair: Pair, provider: Provider) -> None:
    """Alibaba OSS sends these."""

    def answer(asked: Asked) -> Answered:
        answered = provider.forward(asked)
        body = re.sub(rb"[0-9a-f]{32}", lambda found: found[0].upper(), answered.body)
        etag = answered.headers.get("etag", "").upper()
        return answered._replace(headers=answered.headers | {"etag": etag}, body=body)

    provider.answer = answer
    pair.start_first(url=provider.url)
    pair.here.put("k", b"1").ok()
    pair.settle()
    pair.first.stop()
    pair.start_first(url=provider.url)
    pair.first.wait_for_line("compared 1 keys, sent 0, 0 differ")


@pytest.mark.heavy
def test_a_rejected_version_does_not_keep_back_the_latest(pair: Pair, provider: Provider) -> None:
    pair.start_alone()
    pair.here.on_bucket("PUT", "versioning", ENABLED).ok()
    for body in (b"bad", b"good"):
        pair.here.put("k", body).ok()
    pair.first.stop()
    provider.answer = lambda asked: (
        error(400, "InvalidArgument") if asked.body == b"bad" else provider.forward(asked)
    )
    pair.start_first(url=provider.url, MAX_RETRY_SECONDS=0.1)
    pair.first.wait_for_line("mirror: resync (finished|incomplete)")
    assert history(pair.there, "k") == [b"good"]
    assert pair.report()["left_out"] == 1


def lose_an_old_copy(pair: Pair) -> None:
    """Replicate two versions, stop the source, and delete the older version on the target."""
    pair.start_first()
    pair.here.on_bucket("PUT", "versioning", ENABLED).ok()
    for body in (b"monday", b"tuesday"):
        pair.here.put("k", body).ok()
    pair.settle()
    pair.first.stop()
    oldest = pair.there.on_bucket("GET", "versions").texts("Version/VersionId")[-1]
    pair.there.on_key("DELETE", "k", {"versionId": oldest}).ok()


@pytest.mark.heavy
def test_a_restore_does_not_take_a_resent_old_version_for_the_latest(pair: Pair) -> None:
    lose_an_old_copy(pair)
    pair.there.put("k", b"monday", x_amz_meta_zs3_out_of_order="true").ok()  # as 1.9.0 did
    done = restore(pair.line.url, pair.folder / "new")
    assert done.returncode == 1 and "this is an old version" in done.stdout
    assert (pair.folder / "new/photos/k").read_bytes() == b"tuesday"
    pair.there.put("k", b"tuesday").ok()
    assert restore(pair.line.url, pair.folder / "new").returncode == 0
    assert history(pair.serve("new")[1], "k") == [b"tuesday", b"monday", b"tuesday"]


@pytest.mark.heavy
def test_an_old_version_is_not_resent_while_the_latest_is_corrupted(pair: Pair) -> None:
    lose_an_old_copy(pair)
    pair.start_alone()
    for body in (b"wednesday", b"thursday"):
        pair.here.put("k", body).ok()
    pair.first.stop()
    flip_bit(pair.folder / "first/photos/k")
    pair.start_first()
    pair.first.wait_for_line("cannot replicate 'photos/k'")
    assert history(pair.there, "k") == [b"tuesday", b"wednesday"]


@pytest.mark.slow
def test_large_uploads_block_no_other_key_and_their_own_key_stays_in_order(
    pair: Pair, provider: Provider
) -> None:
    release = threading.Event()
    pair.callback(release.set)

    def answer(asked: Asked) -> Answered:
        if len(asked.body) >= 1000:
            release.wait(30)
        return provider.forward(asked)

    provider.answer = answer
    pair.start_first(url=provider.url, LARGE_BYTES=1000)
    pair.here.put("large0", bytes(1000)).ok()
    # Different keys are sent in any order, so the others could take all threads before this key.
    wait_until(lambda: "PUT /photos/large0" in provider.writes())
    for number in range(1, 25):  # more than there are threads
        pair.here.put(f"large{number}", bytes(1000)).ok()
    pair.here.put("large0", b"later").ok()
    pair.here.put("small", b"1").ok()
    wait_until(lambda: pair.there.head("small").status == 200)
    assert pair.there.keys() == ["small"]
    release.set()
    pair.settle()
    assert len(pair.there.keys()) == 26 and pair.there.get("large0").body == b"later"


def test_small_objects_are_sent_in_parallel(pair: Pair, provider: Provider) -> None:
    together = threading.Barrier(8)

    def answer(asked: Asked) -> Answered:
        if asked.body == b"x":
            together.wait(20)
        return provider.forward(asked)

    provider.answer = answer
    pair.start_first(url=provider.url)
    for key in "abcdefgh":
        pair.here.put(key, b"x").ok()
    pair.settle()
    assert len(pair.there.keys()) == 8 and not together.broken


@pytest.mark.heavy
def test_a_locked_bucket_gets_unusual_keys_and_one_probe_for_each_kind(
    pair: Pair, provider: Provider
) -> None:
    def answer(asked: Asked) -> Answered:
        is_upload = asked.method == "PUT" and asked.target.startswith("/photos/")
        if asked.method == "DELETE" or (is_upload and "content-md5" not in asked.headers):
            return error(400, "InvalidRequest")
        return provider.forward(asked)

    provider.answer = answer
    keys = ["a//b", "b/", "c//d", "d/"]
    for some in (keys[:2], keys[2:]):
        pair.start_first(url=provider.url)
        for key in some:
            pair.here.put(key).ok()
        wait_until(lambda: pair.report()["caught_up"])
        pair.first.stop()
    assert sum(write.startswith("PUT /photos/zs3-probe-") for write in provider.writes()) == 2
    assert restore(provider.url, pair.folder / "new").returncode == 0
    assert pair.serve("new")[1].keys() == keys


@pytest.mark.slow
def test_a_restore_gets_the_stored_bytes_from_a_provider_that_decompresses(
    pair: Pair, provider: Provider
) -> None:
    body = gzip.compress(b"text" * 100)

    def answer(asked: Asked) -> Answered:
        answered = provider.forward(asked)
        accepts_gzip = asked.headers["accept-encoding"] == "gzip"
        assert not accepts_gzip or asked.target.endswith("/packed")
        if "content-encoding" in answered.headers and not accepts_gzip:
            headers = answered.headers | {"etag": "W/" + answered.headers["etag"]}
            del headers["content-encoding"], headers["content-length"]
            return Answered(200, headers, gzip.decompress(body))
        return answered

    provider.answer = answer
    pair.there.on_bucket("PUT").ok()
    pair.there.put("packed", body, content_encoding="gzip").ok()
    pair.there.put("plain", b"text").ok()
    assert restore(provider.url, pair.folder / "first").returncode == 0
    pair.start_alone()
    assert shown(pair.here, "packed") == shown(pair.there, "packed")


@pytest.mark.slow
def test_a_restore_reads_the_version_listing_of_Google(pair: Pair, provider: Provider) -> None:
    s3 = pair.there
    s3.on_bucket("PUT").ok()
    s3.on_bucket("PUT", "versioning", ENABLED).ok()
    pages = []
    for number, (key, is_latest) in enumerate([("deleted", False), ("k", False), ("k", True)]):
        stored = s3.put(key, b"%d" % number).ok()
        pages.append(
            f"<Version><Key>{key}</Key><Generation>{stored.headers['x-amz-version-id']}</Generation>"
            f"<IsLatest>{str(is_latest).lower()}</IsLatest><Size>1</Size><ETag>{stored.etag}</ETag>"
            f"<LastModified>2020-01-0{number + 1}T00:00:00.000Z</LastModified></Version>"
            f"<IsTruncated>{str(not is_latest).lower()}</IsTruncated><NextMarker>{key}</NextMarker>"
            f"<NextGenerationMarker>{number + 1}</NextGenerationMarker>"
        )

    def answer(asked: Asked) -> Answered:
        assert "versionId" not in asked.target
        if "?versions" not in asked.target:
            target = asked.target.replace("generation=", "versionId=")
            return provider.forward(asked._replace(target=target))
        number = re.search(r"generation-marker=(\d)", asked.target)
        page = pages[int(number[1]) if number else 0]
        return Answered(200, {}, f"<ListBucketResult>{page}</ListBucketResult>".encode())

    provider.answer = answer
    assert restore(provider.url, pair.folder / "first").returncode == 0
    pair.start_alone()
    assert [history(pair.here, key) for key in ("deleted", "k")] == [[b"0", None], [b"1", b"2"]]
