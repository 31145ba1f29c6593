"""Conditional reads, writes and deletes."""

import contextlib
import time

import pytest

import zs3
from support.client import Answer, Client, dashed, head_bytes, race, signed_put, tagging, unchanged
from support.marks import full_server, one_store, quick_on_cluster
from support.samples import FUTURE, MISSING_KEY, OTHER, PAST, SAME
from support.signatures import ADMIN
from support.uploads import CHUNK_SIGNED, upload

READ_CONDITIONS = [  # (RFC 9110, 13.2.2): headers -> status
    ({"if-match": SAME}, 200),
    ({"if-match": OTHER}, 412),
    ({"if-match": "*"}, 200),
    ({"if-match": f"{OTHER}, {SAME}"}, 200),
    ({"if-none-match": SAME}, 304),
    ({"if-none-match": OTHER}, 200),
    ({"if-none-match": "*"}, 304),
    ({"if-none-match": f"{OTHER},{SAME}"}, 304),
    ({"if-none-match": "W/" + SAME}, 304),
    ({"if-modified-since": PAST}, 200),
    (
        {"if-modified-since": FUTURE},
        200,
    ),  # RFC 9110: a date in the future is not valid; S3 may say 304
    ({"if-modified-since": "{modified}"}, 304),
    ({"if-modified-since": "not a date"}, 200),
    ({"if-unmodified-since": PAST}, 412),
    ({"if-unmodified-since": "{modified}"}, 200),
    ({"if-unmodified-since": FUTURE}, 200),
    ({"if-unmodified-since": "not a date"}, 200),
    # If-Match overrides If-Unmodified-Since, and If-None-Match overrides If-Modified-Since.
    ({"if-match": SAME, "if-unmodified-since": PAST}, 200),
    ({"if-match": OTHER, "if-unmodified-since": FUTURE}, 412),
    ({"if-none-match": OTHER, "if-modified-since": "{modified}"}, 200),
    ({"if-none-match": SAME, "if-modified-since": PAST}, 304),
    ({"if-match": OTHER, "if-none-match": SAME}, 412),
    ({"if-match": SAME, "if-none-match": SAME}, 304),
    ({"if-unmodified-since": PAST, "if-none-match": SAME}, 412),
    ({"if-match": SAME, "range": "bytes=1-1"}, 206),
    ({"if-match": OTHER, "range": "bytes=1-1"}, 412),
    ({"if-none-match": SAME, "range": "bytes=99-"}, 304),
]


@pytest.mark.parametrize("method", ["GET", "HEAD"])
@pytest.mark.parametrize(("headers", "status"), READ_CONDITIONS)
@one_store
def test_a_conditional_read_has_the_status_of_rfc_9110(
    s3: Client, method: str, headers: dict[str, str], status: int
) -> None:
    etag = s3.put("k", b"hello", cache_control="max-age=1").ok().etag
    modified = s3.head("k").headers["last-modified"]
    filled = {name: value.format(etag=etag, modified=modified) for name, value in headers.items()}
    answer = s3.on_key(method, "k", headers=filled)
    if headers.get("if-modified-since") == FUTURE:
        assert answer.status in (200, 304)
        return
    assert answer.status == status
    if status == 304:
        assert answer.body == b"" and answer.etag == etag
        assert answer.headers["last-modified"] == modified
        assert answer.headers["cache-control"] == "max-age=1"
    if status == 412 and method == "GET":
        assert answer.error == "PreconditionFailed"
        assert (answer.text("Condition") or "").lower() in headers
    if status < 300 and method == "GET":
        assert answer.body == (b"e" if status == 206 else b"hello")


@quick_on_cluster
def test_an_etag_condition_may_lack_its_quotes(s3: Client) -> None:
    etag = s3.put("k", b"hello").ok().etag
    s3.get("k", if_match=etag.strip('"')).ok()
    assert s3.get("k", if_none_match=etag.strip('"')).status == 304


@quick_on_cluster
def test_a_304_to_head_has_no_content_length(s3: Client) -> None:
    """The header would have to give the object's length. (RFC 9110, 8.6)"""
    etag = s3.put("k", b"hello").ok().etag
    for method in ("HEAD", "GET"):
        answer = s3.on_key(method, "k", headers={"if-none-match": etag})
        assert answer.status == 304 and "content-length" not in answer.headers
    assert s3.head("k").ok().headers["content-length"] == "5"


@pytest.mark.skipif(not hasattr(time, "tzset"), reason="Windows has no time.tzset")
def test_a_date_without_a_zone_is_utc(monkeypatch: pytest.MonkeyPatch) -> None:
    """The format of asctime(). (RFC 9110, 5.6.7)"""
    monkeypatch.setenv("TZ", "Asia/Tokyo")
    time.tzset()
    try:
        for text in ("Sun, 06 Nov 1994 08:49:37 GMT", "Sun Nov  6 08:49:37 1994"):
            assert zs3.parse_http_date(text) == 784111777
    finally:
        monkeypatch.undo()
        time.tzset()


@quick_on_cluster
def test_a_condition_on_a_missing_key_is_NoSuchKey(s3: Client) -> None:
    for name in ("if_match", "if_none_match"):
        assert s3.get(MISSING_KEY, **{name: OTHER}).error == "NoSuchKey"
        assert s3.get(MISSING_KEY, **{name: "*"}).error == "NoSuchKey"


WRITE_CONDITIONS = [  # header, value, previous object -> code, or "" for success
    ("if_none_match", "*", b"", ""),
    ("if_none_match", "*", b"old", "PreconditionFailed"),
    ("if_match", SAME, b"old", ""),
    ("if_match", OTHER, b"old", "PreconditionFailed"),
    ("if_match", SAME, b"", "NoSuchKey"),
    ("if_none_match", SAME, b"old", "NotImplemented"),
    ("if_none_match", OTHER, b"old", "NotImplemented"),
    ("if_match", "*", b"old", "NotImplemented"),
]


@pytest.mark.parametrize("how", ["put", "complete", "copy", "streamed"])
@pytest.mark.parametrize(("name", "value", "there", "code"), WRITE_CONDITIONS)
@quick_on_cluster
def test_a_write_whose_condition_is_false_is_PreconditionFailed(
    s3: Client, how: str, name: str, value: str, there: bytes, code: str
) -> None:
    s3.put("source", b"new").ok()
    etag = s3.put("k", there).ok().etag if there else OTHER
    condition = {name: value.format(etag=etag)}
    if how == "put":
        answer = s3.put("k", b"new", **condition)
    elif how == "streamed":
        answer = upload(s3, "k", b"new", CHUNK_SIGNED, headers=dashed(condition))
    elif how == "copy":
        answer = s3.copy("source", "k", **condition)
    else:
        number = s3.create_upload("k")
        part = s3.put_part("k", number, 1, b"new").ok()
        answer = s3.complete("k", number, [(1, part.etag)], **condition)
    if code:
        assert answer.error == code
        if code == "PreconditionFailed":
            assert (answer.text("Condition") or "").lower() == name.replace("_", "-")
        assert s3.keys() == (["k", "source"] if there else ["source"])
        assert not there or s3.get("k").body == there
    else:
        answer.ok()
        assert s3.get("k").body == b"new"


@pytest.mark.parametrize("how", ["put", "delete", "copy", "complete"])
@one_store
def test_a_write_with_a_date_condition_is_rejected_and_changes_nothing(
    s3: Client, how: str
) -> None:
    """The condition must not be ignored. (RFC 9110, 13.1.4)"""
    s3.put("k", b"old").ok()
    number = s3.create_upload("k")
    part = s3.put_part("k", number, 1, b"new").ok()
    s3.put("source", b"new").ok()
    date = {"if_unmodified_since": PAST}
    write = {
        "put": lambda: s3.put("k", b"new", **date),
        "delete": lambda: s3.delete("k", **date),
        "copy": lambda: s3.copy("source", "k", **date),
        "complete": lambda: s3.complete("k", number, [(1, part.etag)], **date),
    }
    assert write[how]().error == "NotImplemented"
    s3.delete("source").ok()
    assert unchanged(s3, "k", b"old")
    assert s3.on_bucket("GET", "uploads").ok().texts("Upload/UploadId") == [number]


@quick_on_cluster
def test_a_write_with_two_conditions_is_NotImplemented_and_changes_nothing(s3: Client) -> None:
    etag = s3.put("k", b"old").ok().etag
    for write in (s3.put, s3.delete):
        assert write("k", if_match=etag, if_none_match="*").error == "NotImplemented"
    assert unchanged(s3, "k", b"old")


@quick_on_cluster
@full_server
def test_complete_with_if_none_match_after_a_deletion_is_ConditionalRequestConflict(
    s3: Client,
) -> None:
    """The object existed when the upload began."""
    for key, body in (("there", b"old"), ("new", b"")):
        if body:
            s3.put(key, body).ok()
        upload = s3.create_upload(key)
        parts = [(1, s3.put_part(key, upload, 1, b"x").ok().etag)]
        s3.delete(key).ok()
        answer = s3.complete(key, upload, parts, if_none_match="*")
        if body:
            assert answer.error == "ConditionalRequestConflict"
            answer = s3.complete(key, upload, parts)
        assert answer.ok() and s3.get(key).body == b"x"


@quick_on_cluster
def test_a_failed_condition_of_complete_leaves_the_upload(s3: Client) -> None:
    s3.put("k", b"old").ok()
    number = s3.create_upload("k")
    part = s3.put_part("k", number, 1, b"new").ok()
    assert (
        s3.complete("k", number, [(1, part.etag)], if_none_match="*").error == "PreconditionFailed"
    )
    assert s3.on_key("GET", "k", {"uploadId": number}).ok().texts("Part/PartNumber") == ["1"]
    s3.complete("k", number, [(1, part.etag)], if_match=s3.head("k").etag).ok()
    assert s3.get("k").body == b"new"


@pytest.mark.parametrize(("name", "value", "there", "code"), WRITE_CONDITIONS)
@quick_on_cluster
def test_a_condition_is_checked_when_a_multipart_upload_begins(
    s3: Client, name: str, value: str, there: bytes, code: str
) -> None:
    """MinIO's clients send it only there."""
    etag = s3.put("k", there).ok().etag if there else OTHER
    condition = {name: value.format(etag=etag)}
    if code:
        assert s3.on_key("POST", "k", "uploads", headers=dashed(condition)).error == code
    else:
        s3.multipart("k", [b"new"], **condition).ok()
        answer = s3.get("k")
        assert answer.body == b"new" and "zs3-" not in str(list(answer.headers))
    assert s3.on_bucket("GET", "uploads").ok().texts("Upload") == []


@pytest.mark.parametrize(
    ("name", "meanwhile", "code"),
    [
        ("if_none_match", b"other", "PreconditionFailed"),
        ("if_match", b"other", "PreconditionFailed"),
        ("if_match", b"", "NoSuchKey"),
    ],
)
@quick_on_cluster
def test_an_upload_whose_condition_has_become_false_is_aborted(
    s3: Client, name: str, meanwhile: bytes, code: str
) -> None:
    value = s3.put("k", b"old").ok().etag if name == "if_match" else "*"
    upload = s3.create_upload("k", **{name: value})
    parts = [(1, s3.put_part("k", upload, 1, b"new").ok().etag)]
    assert s3.complete("k", upload, [(1, OTHER)]).error == "InvalidPart"  # this aborts nothing
    (s3.put("k", meanwhile) if meanwhile else s3.delete("k")).ok()
    assert s3.complete("k", upload, parts).error == code
    assert unchanged(s3, "k", meanwhile) if meanwhile else s3.keys() == []
    assert s3.on_bucket("GET", "uploads").ok().texts("Upload") == []


@quick_on_cluster
def test_the_conditions_of_an_uploads_beginning_and_end_both_count(s3: Client) -> None:
    etag = s3.put("k", b"old").ok().etag
    for first, last in ((etag, OTHER), (etag, etag)):
        upload = s3.create_upload("k", if_match=first)
        parts = [(1, s3.put_part("k", upload, 1, b"new").ok().etag)]
        assert s3.complete("k", upload, parts, if_match=last).status == (412, 200)[last == etag]
    s3.complete("k", upload, parts).ok()  # a repetition


@pytest.mark.parametrize("condition", [{"if-match": OTHER}, {"if-none-match": "*"}])
@full_server
def test_a_conditional_change_of_tags_or_an_acl_is_rejected(s3: Client, condition: dict) -> None:
    s3.put("k", b"old", x_amz_tagging="a=b").ok()
    answers = [
        s3.on_key("PUT", "k", "tagging", tagging([("c", "d")]), condition),
        s3.on_key("DELETE", "k", "tagging", headers=condition),
        s3.on_key("PUT", "k", "acl", headers=condition | {"x-amz-acl": "private"}),
    ]
    assert {answer.error for answer in answers} == {"NotImplemented"}
    assert s3.get("k", "tagging").texts("TagSet/Tag/Key") == ["a"]


@quick_on_cluster
def test_a_deletion_whose_condition_is_false_is_PreconditionFailed(s3: Client) -> None:
    """(S3 User Guide, "How to perform conditional deletes".)"""
    etag = s3.put("k", b"old").ok().etag
    assert s3.delete("k", if_match=OTHER).error == "PreconditionFailed"
    assert unchanged(s3, "k", b"old")
    assert s3.delete("k", if_match=etag).status == 204
    s3.put("k", b"old").ok()
    assert s3.delete("k", if_match="*").status == 204
    for value in ("*", etag):
        assert s3.delete("k", if_match=value).error in ("PreconditionFailed", "NoSuchKey")


@quick_on_cluster
def test_a_write_whose_condition_is_false_is_rejected_before_or_after_its_body(s3: Client) -> None:
    """With `Expect: 100-continue`, the server sends either the error, or 100 and reads the body."""
    s3.put("k", b"old").ok()
    given = {"if-none-match": "*", "expect": "100-continue", "content-length": "3"}
    headers = s3.signed_head("PUT", f"/{s3.bucket}/k", "", given)
    with s3.connect() as connection:
        connection.send(head_bytes("PUT", f"/{s3.bucket}/k", headers))
        line = connection.file.readline()
        if line.startswith(b"HTTP/1.1 100"):
            assert connection.file.readline() == b"\r\n"
            connection.send(b"new")
            assert connection.answer().error == "PreconditionFailed"
        else:
            assert line.startswith(b"HTTP/1.1 412")
    assert unchanged(s3, "k", b"old")


@quick_on_cluster
def test_a_condition_holds_until_the_object_is_visible(s3: Client) -> None:
    """When both uploads begin, there is no object, so the first check succeeds for both."""
    with s3.connect() as first, s3.connect() as second:
        for connection, body in ((first, b"1"), (second, b"2")):
            head = signed_put(s3, "k", 2, expect="100-continue", if_none_match="*")
            connection.send(head)
            assert connection.file.readline() == b"HTTP/1.1 100 Continue\r\n"
            assert connection.file.readline() == b"\r\n"
            connection.send(body)
        first.send(b"1")
        assert first.answer().status == 200
        second.send(b"2")
        assert second.answer().error == "PreconditionFailed"
    assert s3.get("k").body == b"11"


@pytest.mark.parametrize("how", ["put", "complete", "create"])
@quick_on_cluster
def test_of_fifty_clients_with_if_none_match_exactly_one_wins(s3: Client, how: str) -> None:
    others = [s3.using(ADMIN) for _ in range(50)]
    finish: dict[int, tuple[str, str]] = {}
    only_new = {"if_none_match": "*"}
    first, last = (only_new, {}) if how == "create" else ({}, only_new)
    if how != "put":
        for number in range(50):
            name = s3.create_upload("k", **first)
            finish[number] = (name, s3.put_part("k", name, 1, b"%d" % number).ok().etag)

    def act(number: int) -> Answer:
        if how == "put":
            return others[number].put("k", b"%d" % number, if_none_match="*")
        name, etag = finish[number]
        return others[number].complete("k", name, [(1, etag)], **last)

    answers = race(50, act)
    # After 5 seconds, the status of Complete is 200, also if an error follows.
    lost = [answer.text("Code") for answer in answers if b"<Code>" in answer.body]
    for client in others:
        client.close()
    # S3 can also return 409 ConditionalRequestConflict, and a cluster 503.
    assert set(lost) <= {
        "PreconditionFailed",
        "ConditionalRequestConflict",
        "OperationAborted",
        "SlowDown",
    }
    assert len(lost) == 49
    winner = next(answer for answer in answers if b"<Code>" not in answer.body)
    etag = winner.headers.get("etag") or winner.text("ETag")
    assert s3.head("k").etag == etag


@quick_on_cluster
def test_concurrent_changes_with_if_match_lose_no_update(s3: Client) -> None:
    s3.put("n", b"").ok()

    def act(number: int) -> Answer:
        mine = b"%d " % number
        with contextlib.closing(s3.using(ADMIN)) as client:
            while mine not in (now := client.get("n").ok()).body:
                answer = client.put("n", now.body + mine, if_match=now.etag)
                assert answer.status in (200, 412, 409, 503)  # after a 503, it can be stored
        return now

    race(8, act)
    assert sorted(s3.get("n").body.split()) == [b"%d" % number for number in range(8)]


@pytest.mark.parametrize(
    ("method", "key", "header"),
    [
        ("DELETE", "k", "x-minio-force-delete"),
        ("DELETE", "k", "x-minio-source-deletemarker"),
        ("PUT", "k", "x-amz-meta-snowball-auto-extract"),
        ("PUT", "k", "x-minio-source-replication-request"),
        ("GET", "k/inner.txt", "x-minio-extract"),
    ],
)
@quick_on_cluster
def test_a_feature_that_only_minio_has_is_rejected(
    s3: Client, method: str, key: str, header: str
) -> None:
    s3.put("k", b"old").ok()
    answer = s3.on_key(method, key, headers={header: "true"})
    assert answer.error == "NotImplemented" and header in answer.text("Message")
    assert unchanged(s3, "k", b"old")
    assert s3.on_key(method, key, headers={header: "false"}).status != 501


def test_a_forced_deletion_of_a_bucket_with_objects_is_BucketNotEmpty(s3: Client) -> None:
    """`mc rb --force` then deletes the objects itself."""
    s3.put("k").ok()
    assert (
        s3.on_bucket("DELETE", headers={"x-minio-force-delete": "true"}).error == "BucketNotEmpty"
    )
