"""A client that has lost the response to CompleteMultipartUpload gets it by asking again."""

import functools

import pytest

from support.client import race
from support.marks import full_server
from support.versions import delete, id_of, set_versioning, versions


def completion(s3, content):
    """Upload a part, and return a function that sends the completion with a given client."""
    upload = s3.create_upload("k")
    parts = [(1, s3.put_part("k", upload, 1, content).ok().etag)]
    return lambda client=s3, **headers: client.complete("k", upload, parts, **headers)


def result(answer):
    return answer.ok().text("ETag"), id_of(answer)


@pytest.mark.parametrize("state", ["", "Enabled", "Suspended"])
@full_server
def test_a_repeated_completion_with_if_match_gets_the_first_response(s3, state):
    if state:
        set_versioning(s3, state)
    old = s3.put("k", b"old").ok().etag
    mine, rival = completion(s3, b"mine"), completion(s3, b"rival")
    first = result(mine(if_match=old))
    history = versions(s3)
    assert result(mine(if_match=old)) == first
    assert rival(if_match=old).error == "PreconditionFailed"
    assert versions(s3) == history


@full_server
def test_concurrent_repetitions_all_succeed_even_if_the_etag_stays_the_same(s3):
    set_versioning(s3, "Enabled")
    old = completion(s3, b"same")().ok().text("ETag")
    again = functools.partial(completion(s3, b"same"), if_match=old)
    clients = [s3.using(s3.credential) for _ in range(8)]
    answers = race(len(clients), lambda number: again(clients[number]))
    for client in clients:
        client.close()
    assert len({*map(result, answers)}) == 1 and len(versions(s3)) == 2


@pytest.mark.parametrize("condition", ["if_match", "if_none_match"])
@full_server
def test_a_repetition_gets_the_first_response_until_its_version_is_deleted(s3, condition):
    set_versioning(s3, "Enabled")
    value = s3.put("k", b"old").ok().etag if condition == "if_match" else "*"
    complete = functools.partial(completion(s3, b"mine"), **{condition: value})
    first = result(complete())
    for change in s3.put, s3.delete:
        change("k").ok()
        history = versions(s3)
        assert result(complete()) == first
        assert versions(s3) == history
    delete(s3, "k", first[1]).ok()
    assert complete().error == "NoSuchUpload"
