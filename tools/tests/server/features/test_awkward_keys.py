"""Keys that are hard to store as file names."""

import contextlib
import random
import re
import urllib.parse

import pytest

from support.client import Answer, Client, race, read_exactly, signed_get
from support.listings import walk
from support.marks import one_store
from support.samples import AWKWARD_KEYS
from support.signatures import percent


@pytest.mark.parametrize("key", AWKWARD_KEYS, ids=ascii)
@one_store
def test_every_operation_works_with_an_awkward_key(s3: Client, key: str) -> None:
    s3.put("a", b"beside").ok()
    body = key.encode()
    put = s3.put(key, body, x_amz_meta_a="1").ok()
    assert s3.get(key).ok().body == body
    assert s3.head(key).ok().headers["x-amz-meta-a"] == "1"
    assert sorted(s3.keys()) == sorted(["a", key])
    assert s3.keys(prefix=key) == [key]
    # Copy, copy back, use a multipart upload, and delete with DeleteObject and DeleteObjects.
    assert s3.copy(key, "copied").ok().text("ETag") == put.etag
    s3.copy("a", key).ok()
    assert s3.get(key).ok().body == b"beside"
    upload = s3.create_upload(key)
    copied = s3.on_key(
        "PUT", key, {"partNumber": 1, "uploadId": upload},
        headers={"x-amz-copy-source": f"{s3.bucket}/{percent('copied')}"},
    ).ok()  # fmt: skip
    uploads = s3.on_bucket("GET", "uploads&encoding-type=url").ok().text("Upload/Key")
    assert uploads and urllib.parse.unquote_plus(uploads) == key
    done = s3.complete(key, upload, [(1, copied.text("ETag") or "")]).ok()
    assert s3.get(key).ok().body == body
    assert done.text("Key") == key
    assert s3.delete(key).status == 204
    assert s3.get(key).error == "NoSuchKey"
    assert sorted(s3.keys()) == ["a", "copied"]
    s3.put(key, b"again").ok()
    if xml_can_carry(key):
        assert s3.delete_objects([key]).ok().texts("Deleted/Key") == [key]
    else:
        s3.delete(key).ok()
    assert sorted(s3.keys()) == ["a", "copied"]


def xml_can_carry(key: str) -> bool:
    """Whether XML 1.0 can represent this text."""
    return not re.search("[\x00-\x08\x0b\x0c\x0e-\x1f\ufffe\uffff]", key)


def test_all_awkward_keys_can_coexist_in_one_bucket(s3: Client) -> None:
    keys = ["a", *AWKWARD_KEYS]
    for key in keys:
        s3.put(key, key.encode()).ok()
    assert s3.keys() == sorted(keys, key=str.encode)
    pages = [key for page in walk(s3, 2, max_keys=7) for key in page[0]]
    assert pages == sorted(keys, key=str.encode)
    for key in keys:
        assert s3.get(key).ok().body == key.encode(), ascii(key)
    tops = {key[: key.index("/") + 1] for key in keys if "/" in key}
    listed = s3.list(delimiter="/", encoding_type="url")
    assert {
        urllib.parse.unquote_plus(text) for text in listed.texts("CommonPrefixes/Prefix")
    } == tops
    random.Random(1).shuffle(keys)
    for key in keys:
        s3.delete(key).ok()
        assert s3.get(key).error == "NoSuchKey"
    s3.on_bucket("DELETE").ok()


@one_store
def test_keys_that_differ_in_case_are_different_objects(s3: Client) -> None:
    """Also in a directory that another key has created, and when one of the objects is deleted."""
    keys = ["CAT", "Cat", "Dir/a", "cat", "dir/A", "dir/a", "dir/b"]
    for key in reversed(keys):
        s3.put(key, key.encode()).ok()
    for key in keys:
        assert s3.keys() == keys[keys.index(key) :]
        assert s3.get(key).ok().body == key.encode()
        assert s3.put(key, b"new", if_match=s3.head(key).ok().etag).ok()
        s3.delete(key).ok()
        assert s3.get(key).error == "NoSuchKey"


@one_store
def test_keys_that_differ_in_case_are_different_objects_if_clients_create_them_at_once(
    s3: Client,
) -> None:
    for number in range(10):
        keys = [f"{number}/{name}" for name in ("Aa/1", "aA/2", "aa/3", "AA/4", "x", "X")]

        def put(index: int, keys: list[str] = keys) -> Answer:
            with contextlib.closing(Client(s3.ports, s3.bucket)) as client:
                return client.put(keys[index], keys[index].encode())

        assert [answer.status for answer in race(len(keys), put)] == [200] * len(keys)
        assert s3.keys(f"{number}/") == sorted(keys)


@one_store
@pytest.mark.parametrize("change", ["PUT", "DELETE"])
def test_a_download_is_complete_if_the_object_is_changed_meanwhile(s3: Client, change: str) -> None:
    body = random.Random(1).randbytes(32_000_000)
    s3.put("k", body).ok()
    with s3.connect() as slow:
        slow.send(signed_get(s3, "k"))
        received = read_exactly(slow.file, 1000)
        s3.on_key(change, "k", body=b"new" if change == "PUT" else b"").ok()
        after = s3.get("k")
        assert after.body == b"new" if change == "PUT" else after.error == "NoSuchKey"
        first = received.partition(b"\r\n\r\n")[2]
        assert first + read_exactly(slow.file, len(body) - len(first)) == body
    s3.delete("k").ok()
    s3.on_bucket("DELETE").ok()


def test_characters_that_xml_excludes_are_written_as_references(s3: Client) -> None:
    keys = ["\x01", "\r", "a\x00b", "fine", "\x7f", "\uffff"]
    for key in keys:
        s3.put(key, b"x").ok()
    answer = s3.list()
    assert b"<Key>&#x1;</Key>" in answer.body and b"<Key>&#xd;</Key>" in answer.body
    assert sorted(answer.texts("Contents/Key")) == sorted(keys)
    assert s3.get("a\x00c").text("Key") == r"a\x00c"  # or no SDK could read the error's code


@pytest.mark.parametrize("target", ["/{}/a//b", "/{}//a", "/{}/a/"])
def test_repeated_slashes_in_a_path_are_part_of_the_key(s3: Client, target: str) -> None:
    path = target.format(s3.bucket)
    s3.request("PUT", path, body=b"x").ok()
    assert s3.keys() == [path.removeprefix(f"/{s3.bucket}/")]
