"""Input that is small on the wire, but would make a parser use a lot of time or memory."""

import contextlib
import json
import time

import pytest

import zs3
from zs3 import allows

MAX_CPU_SECONDS = 0.05  # each of these parsers needs a few milliseconds


@contextlib.contextmanager
def quickly():
    before = time.thread_time()
    yield
    assert time.thread_time() - before < MAX_CPU_SECONDS


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
def test_a_doctype_is_MalformedXML_in_every_encoding(encoding):
    assert zs3.parse_xml("<a>é</a>".encode(encoding), "a").text == "é"
    with pytest.raises(zs3.S3Error, match=r"MalformedXML.*DOCTYPE"):
        zs3.parse_xml('<!DOCTYPE a [<!ENTITY b "text">]><a>&b;</a>'.encode(encoding), "a")


def policy_with(resource):
    statement = {"Effect": "Allow", "Action": "s3:GetObject", "Resource": f"photos/{resource}"}
    return json.dumps({"Version": "2012-10-17", "Statement": statement})


@pytest.mark.parametrize("text", ["${" + " " * 1000, "${" * 5000], ids=["spaces", "openings"])
def test_an_unclosed_policy_variable_is_rejected_quickly(text):
    settings = zs3.Settings({}, zs3.API)
    zs3.validate_policy(policy_with("${ aws:username , 'nobody' }"), None, settings)
    with quickly(), pytest.raises(zs3.S3Error, match="no closing brace"):
        zs3.validate_policy(policy_with(text), None, settings)


def test_the_values_of_policy_variables_are_limited():
    def is_allowed(user_agent):
        headers = {"user-agent": user_agent}
        request = zs3.Request(
            "GET", "/", "", headers, zs3.Settings({}, zs3.API), bucket="photos", key="k"
        )
        return zs3.session_allows(
            None, request, "GetObject", [policy_with("${aws:useragent}" * 64)]
        )

    assert not is_allowed("a" * 1024)
    with quickly(), pytest.raises(zs3.S3Error, match="variables are too long"):
        is_allowed("a" * 1025)


def test_a_repeated_header_among_thousands_is_joined_quickly():
    lines = "".join(f"{number:x}:\r\n" for number in range(4000))
    head = f"GET / HTTP/1.1\r\nhost: a\r\nx: 1\r\n{lines}x: 2\r\n\r\n".encode()
    with quickly():
        assert zs3.parse_head(head)[-1]["x"] == "1,2"


def test_only_the_start_of_a_long_host_name_can_be_a_bucket():
    with quickly():
        assert len(zs3.parse_host("a." * 16_000, "").candidates) == 31
    assert zs3.parse_host(f"{'a' * 63}.example", "").candidates == ("a" * 63,)
    assert zs3.parse_host(f"{'a' * 64}.example", "").candidates == ()


def test_many_header_names_are_compared_with_a_long_cors_rule_quickly():
    patterns = [f"header-{number}" for number in range(600)]
    assert not allows(patterns, "header-")
    assert not allows([], "")
    with quickly():
        assert all(allows(patterns, "header-599") for _ in range(100))
