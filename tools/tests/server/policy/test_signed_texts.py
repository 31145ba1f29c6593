"""A signed text describes exactly one request, even if its fields contain the separators.

Each test signs generated fields, reads the signed text back in other ways, and asks the server
about each reading. It may accept at most one of them."""

import base64
import hmac
import itertools
from urllib.parse import quote, urlencode

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import zs3
from support import forms
from support.signatures import ADMIN
from zs3_tools.server.features.presigned_post import parse_policy

CREDENTIAL = zs3.Credential(*ADMIN)
SETTINGS = zs3.Settings({CREDENTIAL.access: CREDENTIAL}, zs3.API)
EXPIRES = "4000000000"
PIECES = [
    "a", "\n", ":", "&", "=", "?", " ", ";", "%0A", "&versionId=1", "\nx-amz-tagging:a",
    f"\n{EXPIRES}\n/other/key?response-expires=",
]  # fmt: skip
TEXTS = st.lists(st.sampled_from(PIECES), min_size=1, max_size=2).map("".join)
GENERATED = settings(max_examples=40, deadline=None, derandomize=True, database=None)


def request_of(path, pairs, headers=()):
    request = zs3.Request("PUT", path, urlencode(pairs, quote_via=quote), dict(headers), SETTINGS)
    request.query = dict(pairs)
    request.bucket, _, request.key = path[1:].partition("/")
    return request


def succeeds(check, *arguments):
    try:
        check(*arguments)
    except zs3.S3Error, ValueError:
        return False
    return True


def splits(text, separator):
    """Yield the two sides of each occurrence of a separator."""
    for at, character in enumerate(text):
        if character == separator:
            yield text[:at], text[at + 1 :]


def field_lists(text, between, within):
    """Yield each list of names and values that gives this text when it is joined."""
    if not text:
        yield []
    for first, rest in splits(text + between, between):
        if rest != between:  # no field is empty
            for pair in splits(first, within):
                for others in field_lists(rest[:-1], between, within):
                    yield [pair, *others]


def signature_v2(text):
    return base64.b64encode(hmac.digest(CREDENTIAL.secret.encode(), text.encode(), "sha1")).decode()


def accepts_v2(request, text):
    return succeeds(zs3.check_signature_v2, request, CREDENTIAL.access, signature_v2(text), EXPIRES)


def readings_v2(text):
    """Yield the path and the parameters of presigned URLs that may have this string to sign."""
    for content_type, rest in splits(text.removeprefix("PUT\n\n"), "\n"):
        for dated_headers, resource in splits(rest, "\n"):
            date, _, headers = dated_headers.partition("\n")
            path, _, query = resource.partition("?")
            if date == EXPIRES and path in ("/bucket/key", "/other/key"):
                lists = field_lists(headers, "\n", ":"), field_lists(query, "&", "=")
                for moved, parameters in itertools.product(*lists):
                    yield path, [("content-type", content_type), *moved, *parameters]


@GENERATED
@given(TEXTS)
@pytest.mark.parametrize("name", ["content-type", "x-amz-meta-a", "response-content-type"])
def test_a_version_2_signature_fits_at_most_one_request(name, value):
    fields = {
        "content-type": "a", "x-amz-acl": "private", "x-amz-meta-a": "a",
        "response-cache-control": "a", "response-content-type": "a",
    } | {name: value}  # fmt: skip
    signed = request_of("/bucket/key", [*fields.items()])
    text = zs3.string_to_sign_v2(signed, signed.path, signed.raw_query, EXPIRES)
    accepted = [each for each in readings_v2(text) if accepts_v2(request_of(*each), text)]
    assert len(accepted) <= 1
    assert all(path == signed.path for path, _ in accepted)
    if "\n" not in value and "&versionId" not in value:
        assert accepted == [(signed.path, [*fields.items()])]


def test_a_version_2_signature_for_the_key_slash_does_not_fit_its_bucket():
    text = f"PUT\n\n\n{EXPIRES}\n/bucket//"
    assert accepts_v2(request_of("/bucket//", []), text)
    assert not accepts_v2(request_of("/bucket/", []), text)


def test_a_signed_header_cannot_be_moved_to_where_it_has_no_effect():
    text = f"PUT\n\n\n{EXPIRES}\nx-amz-acl:private\n/bucket/key"
    signature, acl = ("authorization", "AWS"), ("x-amz-acl", "private")
    assert accepts_v2(request_of("/bucket/key", [], [signature, acl]), text)
    assert not accepts_v2(request_of("/bucket/key", [acl], [signature]), text)


@GENERATED
@given(TEXTS, TEXTS)
def test_a_version_4_signature_fits_exactly_one_request(key, value):
    path = quote(f"/bucket/{key}")
    pairs = [("a", value), ("b", "c")]
    query = urlencode(pairs, quote_via=quote)
    headers = zs3.sign_request("PUT", path, query, {"host": "s3"}, CREDENTIAL, "us-east-1")
    accepted = [
        (quote(other), fields)
        for other, rest in splits(f"/bucket/{key}\na={value}&b=c", "\n")
        for fields in field_lists(rest, "&", "=")
        if succeeds(zs3.authenticate, request_of(quote(other), fields, headers), zs3.unix_time())
    ]
    assert accepted == [(path, pairs)]


@pytest.mark.parametrize("start", ["GET", "HEAD", "PUT", "POST", "DELETE", zs3.ALGORITHM])
def test_the_signed_text_of_a_request_is_never_a_post_policy(start):
    """Both are signed with the same key, and Base64 decoders skip line breaks."""
    policy = forms.signed_form("bucket", {"key": "k"})["policy"]
    assert succeeds(parse_policy, policy)
    for padding in ("", "g", "Ag", "CAg", "=", "=="):
        assert not succeeds(parse_policy, f"{start}\n{padding}{policy}")


@GENERATED
@given(path=TEXTS, address=TEXTS)
def test_a_signature_between_nodes_fits_at_most_one_message(path, address):
    zs3_dist = pytest.importorskip("zs3_dist")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(zs3_dist, "KEY_ROUNDS", 1)
        seal = zs3_dist.Seal(zs3_dist.Contact(1, "a:1"), "secret")
    node = zs3_dist.node_hex(1)
    for sender, counts in ("a:1", [1]), (address, [0, 1]):
        text = f"/_zs3/{path} {node} {sender} {node} 1 -"
        mac = seal.sign(text.encode()).hex()
        results = [succeeds(seal.check, one, f"{rest} {mac}") for one, rest in splits(text, " ")]
        assert sum(results) in counts
