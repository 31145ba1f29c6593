"""Presigned POSTs, as documented in "POST Policy", "HTML form fields" and "POST Object".

Each row of the tables has a sentence from these pages, or the subject of a response that was
recorded from S3, followed by form fields and their outcome."""

import base64
import random
import time
import urllib.parse
from collections.abc import Iterator, Mapping
from typing import Any

import boto3
import pytest
from botocore.config import Config

from support.checksums import checksum
from support.client import Answer, Client
from support.forms import BOUNDARY, UNTIL, file_part, part, post, post_form, sign, signed_form
from support.servers import ACL, BUCKET_NUMBERS, FLAGS, Server, without_tracebacks
from support.signatures import ADMIN, READER

# The credential of the examples in the documentation of AWS.
EXAMPLE = ("admin", "AKIAIOSFODNN7EXAMPLE", "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY")


@pytest.fixture(scope="module")
def server(request: pytest.FixtureRequest, tmp_path_factory: Any) -> Iterator[Server]:
    flags = (f"{ACL},{':'.join(EXAMPLE)}", *FLAGS[1:], *getattr(request, "param", []))
    with Server(*flags, data=tmp_path_factory.mktemp("forms") / "data") as server:
        yield server


@pytest.fixture
def s3(server: Server) -> Iterator[Client]:
    client = server.client(f"forms-{next(BUCKET_NUMBERS)}")
    client.on_bucket("PUT").ok()
    with without_tracebacks(server):
        yield client
    client.close()


def outcome(s3: Client, answer: Answer) -> str:
    """The error code, or "" if the file is now the object user/a. There must be no other object."""
    if answer.status >= 300:
        assert s3.keys() == []
        return answer.error
    assert s3.keys() == ["user/a"] and s3.get("user/a").ok().body == b"data"
    return ""


# --- "POST Policy" --------------------------------------------------------------------------------

STARTS, PARTIAL = ["starts-with", "$key", "user/"], ["content-length-range", 5, 10]
# Sentence, fields other than the key, conditions (None: one for each field), outcome.
CONDITIONS: list[tuple[str, dict[str, str], list[Any] | None, str]] = [
    ("exact match: the value must be the specified one", {}, [{"key": "user/a"}], ""),
    ("exact match: the value must be the specified one", {}, [{"key": "user/"}], "AccessDenied"),
    ("exact match has another form", {}, [["eq", "$key", "user/a"]], ""),
    ("exact match has another form", {}, [["eq", "$key", "user/b"]], "AccessDenied"),
    ("recorded: the name has a dollar sign", {}, [["eq", "key", "user/a"]], "AccessDenied"),
    ("recorded: the name has a dollar sign", {}, [["eq", "a$key", "user/a"]], "AccessDenied"),
    ("recorded: names have any case", {"X-Amz-Meta-A": "b"}, [STARTS, {"x-amz-META-a": "b"}], ""),
    ("recorded: values do not", {"x-amz-meta-a": "B"}, [STARTS, {"x-amz-meta-a": "b"}],
     "AccessDenied"),
    ("starts with: the value must start with the specified one", {}, [STARTS], ""),
    ("starts with: the value must start with the specified one", {}, [["starts-with", "$key", "b"]],
     "AccessDenied"),
    ("a list of content types: each must meet the condition",
     {"Content-Type": "image/jpg,image/png, image/gif"},
     [STARTS, ["starts-with", "$Content-Type", "image/"]], ""),
    ("a list of content types: each must meet the condition",
     {"Content-Type": "image/jpg,text/plain"},
     [STARTS, ["starts-with", "$Content-Type", "image/"]], "AccessDenied"),
    ("other elements are strings, whether or not they have commas", {"x-amz-meta-a": "b,c"},
     [STARTS, ["starts-with", "$x-amz-meta-a", "b"]], ""),
    ("any content: starts with nothing", {"Content-Type": "image/jpg,text/plain"},
     [STARTS, ["starts-with", "$Content-Type", ""]], ""),
    ("a range has a lower and an upper limit", {}, [STARTS, ["content-length-range", 4, 4]], ""),
    ("a range has a lower and an upper limit", {}, [STARTS, PARTIAL], "EntityTooSmall"),
    ("a range has a lower and an upper limit", {}, [STARTS, ["content-length-range", 0, 3]],
     "EntityTooLarge"),
    ("recorded: its limits may be strings", {}, [STARTS, ["content-length-range", "4", "9"]], ""),
    ("recorded: its limits may be strings", {}, [STARTS, ["content-length-range", "no", "9"]],
     "AccessDenied"),
    ("each field needs a condition", {}, [], "AccessDenied"),
    ("each field needs a condition", {"acl": "private"}, [STARTS], "AccessDenied"),
    ("a field whose name starts with x-ignore- needs none", {"x-ignore-a": "b"}, [STARTS], ""),
    ("a field may have several conditions: all must hold", {}, [STARTS, {"key": "user/a"}], ""),
    ("a field may have several conditions: all must hold", {}, [STARTS, {"key": "b"}],
     "AccessDenied"),
    ("a field may have several conditions: all must hold", {},
     [STARTS, ["content-length-range", 0, 9], PARTIAL], "EntityTooSmall"),
    ("a field may have several conditions: all must hold", {},
     [STARTS, ["content-length-range", 0, 3], ["content-length-range", 0, 9]], "EntityTooLarge"),
    ("a condition may be for a missing field", {}, [STARTS, {"acl": "private"}], "AccessDenied"),
    ("the bucket has a condition", {}, [STARTS, {"bucket": "other"}], "AccessDenied"),
    ("recorded: an object has one property", {"acl": "private"},
     [{"key": "user/a", "acl": "private"}], "InvalidPolicyDocument"),
    ("a condition is one of three types", {}, [STARTS, ["ends-with", "$key", "a"]],
     "InvalidPolicyDocument"),
    ("a condition is one of three types", {}, [STARTS, "nonsense"], "InvalidPolicyDocument"),
    ("a condition is one of three types", {}, [STARTS, ["eq", "$key"]], "InvalidPolicyDocument"),
]  # fmt: skip


@pytest.mark.parametrize(("sentence", "fields", "conditions", "code"), CONDITIONS)
def test_a_post_is_stored_only_if_all_conditions_of_its_policy_hold(
    s3: Client, sentence: str, fields: dict[str, str], conditions: list[Any] | None, code: str
) -> None:
    form = signed_form(s3.bucket, {"key": "user/a", **fields}, conditions)
    assert outcome(s3, post_form(s3, form)) == code, sentence


def test_a_form_for_another_bucket_is_AccessDenied_even_with_a_bucket_field(s3: Client) -> None:
    form = signed_form("other", {"key": "user/a"}) | {"bucket": "other"}
    assert outcome(s3, post_form(s3, form)) == "AccessDenied"


DATES = (
    '"2133-09-13T07:52:58+02:00"', '"2133-10-17 03:15:59 UTC"', '"0000-01-01T00:00:00Z"',
    '"2133-02-30T00:00:00Z"', '"9999-12-31T24:00:00Z"', '"soon"', "4102444800", "null", "{}",
)  # fmt: skip
SIZES = {
    "1e1": "", "10.0": "", "9" * 30: "", "-1": "EntityTooLarge", "true": "AccessDenied",
    "1e300": "AccessDenied", "1e999": "InvalidPolicyDocument", "4.5": "InvalidPolicyDocument",
    "NaN": "InvalidPolicyDocument", "9" * 5000: "InvalidPolicyDocument",
}  # fmt: skip
# Sentence, policy, outcome. NOW stands for a valid expiration, IT for the necessary conditions.
POLICIES: list[tuple[str, str, str]] = [
    ("the example: with a comma after the last condition",
     '{"expiration": "2133-12-01T12:00:00.000Z",\r\n "conditions": [IT, ["starts-with", "$key", '
     '"user/"],\r\n ]\r\n}', ""),
    ("a policy has an expiration", '{"conditions": [IT]}', "InvalidPolicyDocument"),
    ("a policy has conditions", '{"expiration": NOW}', "InvalidPolicyDocument"),
    ("a policy has conditions", '{"expiration": NOW, "conditions": 5}', "InvalidPolicyDocument"),
    ("a policy is JSON", "nonsense", "InvalidPolicyDocument"),
    ("a policy is JSON", "[" * 9000, "InvalidPolicyDocument"),
    ("a policy is JSON", '"' + r"\"" * 7000, "InvalidPolicyDocument"),
    ("a policy is JSON", "[]", "InvalidPolicyDocument"),
    ("it is not valid after its expiration", '{"expiration": "2007-12-01T12:00:00.000Z", '
     '"conditions": [IT]}', "AccessDenied"),
    *(("the expiration is an ISO 8601 date in GMT", f'{{"expiration": {date}, "conditions": [IT]}}',
       "InvalidPolicyDocument") for date in DATES),
    *(("sizes are numbers", '{"expiration": NOW, "conditions": [IT, ["content-length-range", 0, '
       f"{number}]]}}", code) for number, code in SIZES.items()),
]  # fmt: skip


@pytest.mark.parametrize(("sentence", "policy", "code"), POLICIES, ids=lambda text: text[:60])
def test_only_a_well_formed_policy_is_accepted(
    s3: Client, sentence: str, policy: str, code: str
) -> None:
    conditions = f'{{"bucket": "{s3.bucket}"}}, {{"key": "user/a"}}'
    policy = policy.replace("NOW", f'"{UNTIL}"').replace("IT", conditions)
    answer = post_form(s3, {"key": "user/a", **sign(policy)})
    assert outcome(s3, answer) == code, sentence
    if code == "InvalidPolicyDocument":
        message = answer.text("Message") or ""
        assert message.startswith("Invalid Policy: ") and len(message) < 200
        assert ("expiration" in message) == ("expiration" in sentence and "JSON" not in message)


def test_a_policy_can_have_each_documented_escape_sequence(s3: Client) -> None:
    escapes = {r"\\": "\\", r"\$": "$", r"\b": "\b", r"\f": "\f", r"\n": "\n", r"\r": "\r",
               r"\t": "\t", r"\v": "\v", r"\u00e9": "é", r"\\$": "\\$", ",]": ",]"}  # fmt: skip
    conditions = f'{{"bucket": "{s3.bucket}"}}, {{"key": "user/a"}}, {{"x-ignore-a": "%s"}}'
    policy = f'{{"expiration": "{UNTIL}", "conditions": [{conditions}]}}' % "".join(escapes)
    form = {"key": "user/a", "x-ignore-a": "".join(escapes.values()), **sign(policy)}
    assert outcome(s3, post_form(s3, form)) == ""


def test_a_condition_applies_to_the_field_with_the_name_of_the_file(s3: Client) -> None:
    fields = {"key": "user/${filename}"}
    for conditions, status in (
        ([["starts-with", "$key", "user/"]], 204), ([["starts-with", "$key", "user/cat"]], 204),
        ([{"key": "user/cat.txt"}], 204), ([["starts-with", "$key", "user/${filename}"]], 403),
        ([["starts-with", "$key", "user/dog"]], 403),
    ):  # fmt: skip
        form = signed_form(s3.bucket, fields, conditions)
        assert post_form(s3, form).status == status, conditions


def test_the_signed_policy_in_the_documentation_is_valid_until_its_expiration(s3: Client) -> None:
    """(S3 "Example: Browser-Based Upload using HTTP POST")"""
    scope = "AKIAIOSFODNN7EXAMPLE/20151229/us-east-1/s3/aws4_request"
    policy = "\r\n".join((
        '{ "expiration": "2015-12-30T12:00:00.000Z",', '  "conditions": [',
        '    {"bucket": "sigv4examplebucket"},', '    ["starts-with", "$key", "user/user1/"],',
        '    {"acl": "public-read"},', '    {"success_action_redirect":'
        ' "http://sigv4examplebucket.s3.amazonaws.com/successful_upload.html"},',
        '    ["starts-with", "$Content-Type", "image/"],', '    {"x-amz-meta-uuid":'
        ' "14365123651274"},', '    {"x-amz-server-side-encryption": "AES256"},',
        '    ["starts-with", "$x-amz-meta-tag", ""],', "",
        f'    {{"x-amz-credential": "{scope}"}},',
        '    {"x-amz-algorithm": "AWS4-HMAC-SHA256"},', '    {"x-amz-date": "20151229T000000Z" }',
        "  ]", "}",
    ))  # fmt: skip
    fields = {
        "key": "user/user1/${filename}", "X-Amz-Credential": scope,
        "X-Amz-Algorithm": "AWS4-HMAC-SHA256", "X-Amz-Date": "20151229T000000Z",
        "Policy": base64.b64encode(policy.encode()).decode(),
        "X-Amz-Signature": "8afdbf4008c03f22c2cd3cdb72e4afbb1f6a588f3255ac628749a66d7f09699e",
    }  # fmt: skip
    answer = post_form(s3, fields)
    assert answer.error == "AccessDenied" and "expired" in (answer.text("Message") or "")
    answer = post_form(s3, fields | {"X-Amz-Signature": "0" * 64})
    assert answer.error == "SignatureDoesNotMatch"
    assert answer.text("StringToSign") == fields["Policy"]


# --- "HTML form fields" and "POST Object" ---------------------------------------------------------

# Sentence, fields other than the key, error code or headers of the stored object.
FIELDS: list[tuple[str, dict[str, str], str | dict[str, str]]] = [
    ("acl: an invalid one is an error", {"acl": "nonsense"}, "InvalidArgument"),
    ("acl: an invalid one is an error", {"acl": "authenticated-read"},
     "AccessControlListNotSupported"),
    ("headers of PutObject are fields",
     {"Cache-Control": "no-cache", "Content-Type": "image/png", "Content-Disposition": "inline",
      "Content-Encoding": "gzip", "Expires": "Fri, 01 Jan 2100 00:00:00 GMT"},
     {"cache-control": "no-cache", "content-type": "image/png", "content-disposition": "inline",
      "content-encoding": "gzip", "expires": "Fri, 01 Jan 2100 00:00:00 GMT"}),
    ("recorded: the type of the file's part is not that of the object", {},
     {"content-type": "binary/octet-stream"}),
    ("x-amz-meta-*: user-defined metadata", {"x-amz-meta-UUID": "1", "x-amz-meta-tag": "a=b"},
     {"x-amz-meta-uuid": "1", "x-amz-meta-tag": "a=b"}),
    ("${filename} is recognized by all fields",
     {"x-amz-meta-name": "a ${filename}", "Content-Disposition": 'inline; filename="${filename}"'},
     {"x-amz-meta-name": "a cat.txt", "content-disposition": 'inline; filename="cat.txt"'}),
    ("tagging: an XML document", {"tagging": "<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value>"
                                  "</Tag></TagSet></Tagging>"}, {"x-amz-tagging-count": "1"}),
    ("tagging: an XML document", {"tagging": "a=b"}, "MalformedXML"),
    ("x-amz-storage-class", {"x-amz-storage-class": "STANDARD"}, {}),
    ("x-amz-storage-class", {"x-amz-storage-class": "SLOW"}, "InvalidStorageClass"),
    ("x-amz-website-redirect-location", {"x-amz-website-redirect-location": "/b"},
     "NotImplemented"),
    ("x-amz-security-token", {"x-amz-security-token": "testing"}, {}),
    ("Content-MD5 is compared", {"Content-MD5": "jXd/OF09/siBXSD3SWAm3A=="}, {}),
    ("Content-MD5 is compared", {"Content-MD5": "AAAAAAAAAAAAAAAAAAAAAA=="}, "BadDigest"),
    ("Content-MD5 is compared", {"Content-MD5": "data"}, "InvalidDigest"),
    ("x-amz-checksum-*", {"x-amz-checksum-crc32": checksum("CRC32", b"data")}, {}),
    ("x-amz-checksum-*", {"x-amz-checksum-crc32": checksum("CRC32", b"other")}, "BadDigest"),
    ("a name that no header can have", {"x-amz-meta-a: b": "c"}, "InvalidArgument"),
    ("recorded: a line break is a blank", {"x-amz-meta-a": "b\nset-cookie: c"},
     {"x-amz-meta-a": "b set-cookie: c"}),
]  # fmt: skip


@pytest.mark.parametrize(("sentence", "fields", "expected"), FIELDS)
def test_post_fields_become_the_headers_of_the_object(
    s3: Client, sentence: str, fields: dict[str, str], expected: str | dict[str, str]
) -> None:
    answer = post_form(s3, signed_form(s3.bucket, {"key": "user/a", **fields}))
    code = expected if isinstance(expected, str) else ""
    assert outcome(s3, answer) == code, sentence
    if isinstance(expected, dict):
        stored = s3.head("user/a").ok().headers
        assert {name: stored.get(name) for name in expected} == expected
        assert "set-cookie" not in stored


# File name as sent -> the text that replaces ${filename}.
NAMES = {
    "cat.txt": "cat.txt", "/home/a/cat.txt": "cat.txt", "": "", "a b+é.txt": "a b+é.txt",
    "C:\\Program Files\\directory1\\file.txt": "file.txt", 'a\\"b.txt': 'a"b.txt', "a;b=c": "a;b=c",
}  # fmt: skip


def test_filename_is_replaced_by_the_text_after_the_last_slash_or_backslash(s3: Client) -> None:
    form = signed_form(s3.bucket, {"key": "up/-${filename}"})
    for name, expected in NAMES.items():
        answer = post_form(s3, form, file_part(name=name)).ok()
        assert s3.keys() == [f"up/-{expected}"], name
        assert answer.headers["location"].endswith(urllib.parse.quote(f"/up/-{expected}"))
        s3.delete(f"up/-{expected}").ok()
    # As recorded from S3 for a field without a file name.
    assert post_form(s3, form, part("file", "data")).status == 204
    assert s3.keys() == ["up/-${filename}"]


def test_fields_of_the_same_name_are_joined_by_commas(s3: Client) -> None:
    form = signed_form(s3.bucket, {"key": "user/a", "x-amz-meta-tag": "Ninja,Stallman"})
    del form["x-amz-meta-tag"]
    fields = [part(name, value) for name, value in form.items()]
    fields += [part("x-amz-meta-tag", "Ninja"), part("X-Amz-Meta-Tag", "Stallman"), file_part()]
    assert outcome(s3, post(s3, b"".join(fields) + f"--{BOUNDARY}--".encode())) == ""
    assert s3.head("user/a").headers["x-amz-meta-tag"] == "Ninja,Stallman"


REDIRECT = "https://app.example/done?a=1"
# Fields, status of the response. An invalid value is ignored.
ACTIONS: list[tuple[dict[str, str], int]] = [
    ({}, 204), ({"success_action_status": "200"}, 200), ({"success_action_status": "201"}, 201),
    ({"success_action_status": "204"}, 204), ({"success_action_status": "999"}, 204),
    ({"success_action_redirect": REDIRECT, "success_action_status": "201"}, 303),
    ({"redirect": REDIRECT}, 303), ({"success_action_redirect": "/relative"}, 204),
    ({"success_action_redirect": "https://", "success_action_status": "200"}, 200),
]  # fmt: skip


@pytest.mark.parametrize(("fields", "status"), ACTIONS)
def test_the_response_to_a_post_follows_its_success_action(
    s3: Client, fields: dict[str, str], status: int
) -> None:
    answer = post_form(s3, signed_form(s3.bucket, {"key": "user/a", **fields}))
    assert answer.status == status and answer.etag == '"8d777f385d3dfec8815d20f7496026dc"'
    location = f"http://{s3.host}/{s3.bucket}/user/a"
    if status == 303:
        url, _, query = answer.headers["location"].partition("?")
        assert url == "https://app.example/done" and not answer.body
        assert dict(urllib.parse.parse_qsl(query)) == {
            "a": "1", "bucket": s3.bucket, "key": "user/a", "etag": answer.etag}  # fmt: skip
    elif status == 201:  # as in S3 without a namespace, since clients search for `Key`
        assert b"xmlns" not in answer.body
        found = {element.tag: element.text for element in answer.xml}
        place = {"Location": location, "Bucket": s3.bucket, "Key": "user/a", "ETag": answer.etag}
        assert answer.xml.tag == "PostResponse" and found == place
    else:
        assert answer.headers["location"] == location and not answer.body


def test_a_rejected_post_returns_an_error_instead_of_a_redirect(s3: Client) -> None:
    form = signed_form(s3.bucket, {"key": "k", "success_action_redirect": REDIRECT}, [])
    assert post_form(s3, form).error == "AccessDenied"


# --- Authentication -------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("server", [["--distributed"]], indirect=True)
def test_a_post_is_stored_in_a_cluster(s3: Client) -> None:
    form = signed_form(s3.bucket, {"key": "user/a"}, [STARTS, ["content-length-range", 4, 5]])
    assert post_form(s3, form, file_part(b"old")).error == "EntityTooSmall"
    assert outcome(s3, post_form(s3, form)) == ""


@pytest.mark.parametrize("v4", [False, True])
def test_a_posted_file_can_contain_any_bytes(s3: Client, v4: bool) -> None:
    data = random.Random(1).randbytes(300_000) + f"\r\n--{BOUNDARY[:-1]}\r\n".encode()
    for content in (data, b"", b"\r\n", b"\r\n--"):
        answer = post_form(s3, signed_form(s3.bucket, {"key": "k"}, v4=v4), file_part(content))
        assert answer.status == 204 and s3.get("k").ok().body == content


def test_a_post_without_a_valid_signature_is_rejected(s3: Client) -> None:
    fields = {"key": "k"}
    good, v4 = signed_form(s3.bucket, fields), signed_form(s3.bucket, fields, v4=True)
    soon = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() - 2))
    for code, form in (
        ("AccessDenied", fields),  # would need a bucket that is writable without a signature
        ("AccessDenied", fields | {"policy": good["policy"]}),
        ("AccessDenied", signed_form(s3.bucket, fields, until=soon)),
        ("AccessDenied", signed_form("another", fields)),
        ("AccessDenied", signed_form(s3.bucket, fields, credential=READER)),
        ("SignatureDoesNotMatch", {**good, "signature": "AAAA"}),
        ("SignatureDoesNotMatch", {**good, "policy": good["policy"][:-4] + "AAAA"}),
        ("InvalidAccessKeyId", {**good, "AWSAccessKeyId": "AKIASTRANGER"}),
        ("InvalidArgument", {**v4, "x-amz-algorithm": "AWS4-HMAC-SHA1"}),
        ("InvalidArgument", {**v4, "x-amz-credential": "nonsense"}),
    ):
        assert post_form(s3, form).error == code, form
    assert s3.keys() == []


@pytest.mark.parametrize("v4", [False, True])
def test_a_missing_field_is_InvalidArgument_with_its_name(s3: Client, v4: bool) -> None:
    form = signed_form(s3.bucket, {"key": "k"}, v4=v4)
    assert len(form) == (6 if v4 else 4)
    for name in form:
        answer = post_form(s3, {field: form[field] for field in form.keys() - {name}})
        assert answer.error == "InvalidArgument"
        assert (answer.text("ArgumentName") or "").lower() == name.lower()
    assert s3.keys() == []


def test_a_field_does_not_replace_a_header_of_the_request(s3: Client) -> None:
    form = signed_form(s3.bucket, {"key": "k", "Origin": "https://evil.example"})
    answer = post_form(s3, form, origin="https://app.example").ok()
    assert answer.headers["access-control-allow-origin"] == "https://app.example"
    post_form(s3, signed_form(s3.bucket, {"key": "k", "x-amz-acl": "public-read"})).ok()
    assert s3.unsigned("GET", f"/{s3.bucket}/k").error == "AccessDenied"  # the field is `acl`


# --- multipart/form-data --------------------------------------------------------------------------

TYPE = "multipart/form-data; boundary="
TOKENS = ("--{0}\r\nContent-Type: text/plain\r\n"
          "Content-Disposition: form-data; name={1}\r\n\r\n{2}\r\n")  # fmt: skip


def written(form: Mapping[str, str], boundary: str, template: str, file: str = "file") -> bytes:
    """A body with the fields of a form and a file. `template` has the encoding of a client."""
    fields = [*form.items(), (file, "data")]
    text = "".join(template.format(boundary, name, value) for name, value in fields)
    return f"{text}--{boundary}--\r\n".encode()


BODIES = [  # client, boundary, Content-Type, template of a field
    (".NET", "b-1", f'{TYPE}"b-1"', TOKENS),
    ("curl", "----1", f"{TYPE}----1", TOKENS.replace("{1}", '"{1}"')),
    ("RFC 2046, 5.1.1: a preamble, and blanks after a boundary", "1", f"{TYPE}1",
     "ignored\r\n" + TOKENS.replace("{0}", "{0} \t")),
    ("RFC 2045, 5.1: a quoted boundary, names in any case", "a;b c", 'Multipart/Form-Data;'
     ' charset=utf-8; Boundary="a;b c"', TOKENS.replace("form-data; name", "Form-Data ;Name")),
]  # fmt: skip


@pytest.mark.parametrize(("client", "boundary", "kind", "template"), BODIES)
def test_a_post_in_each_clients_encoding_is_stored(
    s3: Client, client: str, boundary: str, kind: str, template: str
) -> None:
    body = written(signed_form(s3.bucket, {"key": "user/a"}), boundary, template)
    if "ignored" in template:  # the template has added it to each field
        body = b"ignored\r\n" + body.replace(b"ignored\r\n", b"")
    assert outcome(s3, post(s3, body, kind)) == "", client


def test_a_malformed_post_is_rejected(s3: Client) -> None:
    form = signed_form(s3.bucket, {"key": "k"})
    fields = b"".join(part(name, value) for name, value in form.items())
    end = f"--{BOUNDARY}--\r\n".encode()
    one_file = "POST requires exactly one file upload per request."
    order = "Bucket POST must contain a field named 'key'.  If it is specified, please check the"
    for body, code, message in (
        (b"", "MalformedPOSTRequest", "not well-formed"),
        (b"key=k&file=a.txt", "MalformedPOSTRequest", "not well-formed"),
        (fields, "MalformedPOSTRequest", "not well-formed"),
        (fields + end, "InvalidArgument", one_file),
        (fields + part("upload", "data") + end, "InvalidArgument", one_file),
        (fields + file_part() + part("a", "b") + file_part() + end, "InvalidArgument", one_file),
        (file_part() + fields + end, "InvalidArgument", order),
        (fields + file_part()[:-2], "IncompleteBody", ""),
        (part("key", b"\xe9") + fields + file_part() + end, "MalformedPOSTRequest", "UTF-8"),
        (f"--{BOUNDARY}\r\n\r\n".encode() + fields, "MalformedPOSTRequest", "not well-formed"),
    ):
        answer = post(s3, body)
        assert answer.error == code and message in (answer.text("Message") or ""), body
    assert post(s3, fields + end, "multipart/form-data").error == "MalformedPOSTRequest"
    # Browsers use this encoding if the form has no `enctype`.
    answer = post(s3, b"key=k&file=a.txt", "application/x-www-form-urlencoded")
    assert answer.error == "PreconditionFailed"
    needed = "Bucket POST must be of the enclosure-type multipart/form-data"
    assert answer.text("Condition") == needed and s3.keys() == []


def test_fields_after_the_file_are_ignored(s3: Client) -> None:
    form = signed_form(s3.bucket, {"key": "user/a"})
    after = file_part() + part("submit", 'name="file"') + part("key", "b")
    assert outcome(s3, post_form(s3, form, after)) == ""


def test_fields_of_more_than_20_KB_are_MaxPostPreDataLengthExceeded(s3: Client) -> None:
    form = signed_form(s3.bucket, {"key": "user/a"})
    used = sum(len(part(name, value)) for name, value in {**form, "x-ignore-a": ""}.items())
    room = 20 * 1024 - used - len(file_part(b"")[:-2])
    answer = post_form(s3, {**form, "x-ignore-a": "a" * (room + 1)})
    assert outcome(s3, answer) == "MaxPostPreDataLengthExceeded"
    assert answer.text("MaxPostPreDataLengthBytes") == "20480"
    assert outcome(s3, post_form(s3, {**form, "x-ignore-a": "a" * room})) == ""


def test_a_presigned_post_from_boto3_is_stored(s3: Client) -> None:
    for version in ("s3", "s3v4"):
        client = boto3.client(
            "s3", endpoint_url=f"http://{s3.host}", region_name="us-east-1",
            aws_access_key_id=ADMIN[1], aws_secret_access_key=ADMIN[2],
            config=Config(signature_version=version),
        )  # fmt: skip
        made = client.generate_presigned_post(
            s3.bucket, "up/${filename}", {"acl": "private", "Content-Type": "text/plain"},
            [{"acl": "private"}, ["starts-with", "$Content-Type", "text/"], PARTIAL],
        )  # fmt: skip
        assert post_form(s3, made["fields"], file_part(b"12345", f"{version}.txt")).status == 204
        assert post_form(s3, made["fields"]).error == "EntityTooSmall"
    assert s3.keys() == ["up/s3.txt", "up/s3v4.txt"]


@pytest.mark.parametrize(("length", "status"), [(1024, 204), (1025, 400)])
def test_file_names_may_add_20_kib_to_a_form(s3: Client, length: int, status: int) -> None:
    fields = signed_form(s3.bucket, {"key": "k"}) | {"x-ignore-a": "${filename}" * 20}
    assert post_form(s3, fields, file_part(name="a" * length)).status == status
