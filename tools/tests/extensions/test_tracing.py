"""--extension=tracing shows what a client sends and receives, but no secret and no object."""

import base64
import contextlib
import json
import re
import subprocess
import sys
from urllib.parse import quote

import pytest

from support import forms
from support.checksums import md5_base64
from support.client import Client, preflight, race, tagging
from support.commands import ZS3
from support.servers import ACL, Server, single_server
from support.sessions import SessionClient, assume_role, request_session
from support.signatures import ADMIN, basic_authorization, percent, presign, presign_v2

TRACING = "--extension=tracing", "--bucket=photos", "--quiet", ACL
OWN_RESPONSE = """
import zs3

def respond(get_object, store, request):
    headers = {"Set-Cookie": "id=PRIVATE", "Location": "/PRIVATE"}
    return zs3.Response(200, headers, b"<p>PRIVATE</p>")

zs3.API.wrap("GetObject", respond)
"""


@contextlib.contextmanager
def traced(tmp_path, *options, kind="standalone"):
    """Yield a server and its client. The server's log is complete after the block."""
    with (
        single_server(kind, *TRACING, *options, data=tmp_path / "data") as server,
        contextlib.closing(server.client("photos")) as s3,
    ):
        yield server, s3


def exchanges(server):
    """Return the title and the lines of each exchange."""
    found = re.findall(r"(?m)^(.+)\n((?:> .*\n)+(?:< .*\n)+)\n", server.log)
    return [(title, text.splitlines()) for title, text in found]


@pytest.mark.parametrize("kind", ["standalone", pytest.param("cluster", marks=pytest.mark.slow)])
def test_a_multipart_upload_shows_its_operations_headers_and_xml(tmp_path, kind):
    with traced(tmp_path, kind=kind) as (server, s3):
        etag = s3.multipart("cat", [b"meow"], x_amz_meta_color="black").ok().text("ETag")
        s3.get("missing", range="bytes=1-2")
    created, part, completed, missing = exchanges(server)
    assert created[0].startswith("CreateMultipartUpload (create_multipart_upload")
    assert {"> POST /photos/cat?uploads", "> x-amz-meta-color: black"} <= set(created[1])
    assert "> zs3-" not in server.log
    assert created[1][-1].startswith("< <InitiateMultipartUploadResult")
    scope = rf"Credential={ADMIN[1]}/\d+/us-east-1/s3/aws4_request"
    signature = rf"> authorization: \S+ {scope}, SignedHeaders=host;[\w;-]+, Signature=\.\.\."
    assert any(re.fullmatch(signature, line) for line in part[1])
    assert any(line.startswith("> <CompleteMultipartUpload>") for line in completed[1])
    assert etag.strip('"') in completed[1][-1]
    assert missing[0] == "GetObject (get_object)"
    assert {"< 404 Not Found", "> range: bytes=1-2"} <= set(missing[1])
    assert missing[1][-1].startswith("< NoSuchKey: ")


def test_a_rejected_request_shows_its_operation_and_the_reason(tmp_path):
    with traced(tmp_path) as (server, s3):
        with contextlib.closing(s3.using(("admin", ADMIN[1], "wrong"))) as stranger:
            stranger.put("cat")
        server.wait_for_line("^< SignatureDoesNotMatch")  # it is logged after the response
        s3.request("PUT", "/photos", "unknown")
    (title, lines), unknown = exchanges(server)
    assert title == "PutObject (put_object)"
    assert lines[-1].startswith(f"< SignatureDoesNotMatch: The signature of {ADMIN[1]} does not")
    assert unknown[0] == "Unknown operation"


def test_the_xml_of_an_error_is_hidden_because_it_can_repeat_the_request(tmp_path):
    with traced(tmp_path) as (server, s3):
        responses = [s3.put("cat", content_md5="invalid"), s3.get("missing")]
    assert [response.status for response in responses] == [400, 404]
    assert len(exchanges(server)) == 2 and "<Error>" not in server.log


def test_a_preflight_shows_its_cors_headers_or_why_it_was_rejected(tmp_path):
    with traced(tmp_path, "--cors-origin=http://app.test") as (server, s3):
        headers = preflight(s3, "http://app.test").ok().headers
        preflight(s3, "http://other.test")
    allowed, rejected = exchanges(server)
    assert allowed[0] == rejected[0] == "CORS preflight (find_origin)"
    assert "> access-control-request-method: PUT" in allowed[1]
    cors = {f"< {name.title()}: {headers[name]}" for name in headers if "access-control" in name}
    assert cors and cors <= set(allowed[1])
    assert "No CORS rule allows" in rejected[1][-1]


def test_each_response_shows_the_size_and_request_id_that_the_client_got(tmp_path):
    with traced(tmp_path) as (server, s3):
        responses = [s3.put("cat", b"meow"), s3.head("cat"), s3.get("dog"), s3.delete("cat")]
    for response, (_, lines) in zip(responses, exchanges(server), strict=True):
        shown = dict(line.split(": ", 1) for line in lines if ": " in line)
        assert shown.get("< Content-Length") == response.headers.get("content-length")
        assert shown["< x-amz-request-id"] == response.headers["x-amz-request-id"]


def test_a_title_names_the_function_that_an_extension_has_wrapped(tmp_path):
    with traced(tmp_path, "--extension=aws") as (server, s3):
        s3.copy("cat", "copy")
    assert exchanges(server)[0][0] == "CopyObject (copy_object)"


def test_a_quiet_json_log_has_only_the_trace_as_json(tmp_path):
    with traced(tmp_path, "--log-format=json") as (server, s3):
        s3.put("cat").ok()
    [line] = [line for line in server.lines if "/photos/cat" in line]
    assert json.loads(line)["trace"] == "PutObject (put_object)"


def test_a_header_that_only_resembles_a_known_header_is_hidden(tmp_path):
    names = [
        "origin-verify",
        "x-origin",
        "access-control-pass",
        "x-amz-server-side-encryption-context",
    ]
    with traced(tmp_path) as (server, s3):
        s3.unsigned("GET", "/photos/cat", dict.fromkeys(names, "private"))
    assert {f"> {name}: ..." for name in names} <= set(exchanges(server)[0][1])


def test_a_response_from_an_extension_shows_neither_its_secrets_nor_its_object(tmp_path):
    (tmp_path / "own.py").write_text(OWN_RESPONSE)
    with traced(tmp_path, f"--extension={tmp_path}/own.py") as (server, s3):
        assert s3.get("cat").ok().body == b"<p>PRIVATE</p>"
    assert "< Set-Cookie: ..." in exchanges(server)[0][1]
    assert "PRIVATE" not in server.log


def send_every_kind_of_secret(s3):
    """Send requests that are accepted and rejected. Return the texts that no log may have."""
    content = b'<?xml version="1.0"?><ListBucketResult>private-content</ListBucketResult>'
    s3.put("cat", content, content_type="application/xml").ok()
    s3.get("cat").ok()
    s3.get("cat", range="bytes=21-").ok()
    s3.copy("cat", "copy").ok()
    s3.multipart("parts", [content]).ok()
    s3.put("cat", content, content_md5=md5_base64(b"other"))
    s3.request("PUT", "/cat.xml", body=content)  # an upload without its bucket is a CreateBucket
    site = "<IndexDocument><Suffix>cat</Suffix></IndexDocument><ErrorDocument><Key>cat</Key>"
    site = f"<WebsiteConfiguration>{site}</ErrorDocument></WebsiteConfiguration>"
    s3.on_bucket("PUT", "website", site.encode()).ok()
    for path in ("/photos/", "/photos/missing"):
        assert b"private-content" in s3.unsigned("GET", path).body

    session = assume_role(s3)
    token, access, secret = session.credential
    with contextlib.closing(session):
        session.get("cat").ok()
    with contextlib.closing(
        SessionClient(s3.ports, "photos", (f"{token}x", access, secret))
    ) as bad:
        assert bad.get("cat").status >= 400
    swapped = ("admin", ADMIN[2].replace("/", ""), ADMIN[1])
    for credential in swapped, ("admin", ADMIN[2], ADMIN[1]):
        with contextlib.closing(s3.using(credential)) as client:
            assert client.get("cat").status >= 400
    assert request_session(s3.ports[0], swapped, None).status == 403
    web = b"Action=AssumeRoleWithWebIdentity&WebIdentityToken=web-token"
    s3.unsigned("POST", "/", {"content-type": "application/x-www-form-urlencoded"}, web)

    key = b"k" * 32
    customer_key = base64.b64encode(key).decode()
    encryption = {
        "x-amz-server-side-encryption-customer-algorithm": "AES256",
        "x-amz-server-side-encryption-customer-key": customer_key,
        "x-amz-server-side-encryption-customer-key-md5": md5_base64(key),
    }
    s3.on_key("PUT", "sealed", "", content, encryption).ok()
    source = {
        name.replace("x-amz-", "x-amz-copy-source-"): text for name, text in encryption.items()
    }
    s3.on_key("PUT", "copy", "", b"", source | {"x-amz-copy-source": "photos/sealed"}).ok()

    path = "/photos/cat"
    urls = [
        presign("GET", s3.host, path),
        presign(
            "GET", s3.host, path, {"X-Amz-Security-Token": token}, credential=session.credential
        ),
        presign("GET", s3.host, path, encryption),
        presign("GET", s3.host, path, credential=swapped),
        presign_v2("GET", path),
    ]
    for url in urls:
        for method in ("GET", "DELETE"):
            s3.unsigned(method, url)
    signatures = [re.search(r"Signature=([^&]+)", url)[1] for url in urls]
    s3.unsigned("GET", path, {"referer": f"http://{s3.host}{urls[0]}"})
    for name in ("x-amz-copy-source", "x-amz-meta-source"):
        s3.on_key("PUT", "copy", "", b"", {name: urls[0]})
    head = s3.signed_head("GET", path)
    for target in (path, "/photos/other"):
        s3.unsigned("GET", target, head)
    signatures.append(head["authorization"].rpartition("=")[2])

    form = forms.signed_form("photos", {"key": "posted"}, v4=True)
    forms.post_form(s3, form, forms.file_part(content)).ok()
    forms.post_form(s3, form | {"key": "other"}, forms.file_part(content))
    basic = basic_authorization(ADMIN)
    s3.unsigned("GET", path, basic)
    names = "cookie", "authorization", "x-api-key", "x-amz-mfa", "x-amz-proxy", "content-key"
    for name in (*names, "x-amz-meta-password", "x-amz-s3session-token"):
        s3.unsigned("GET", path, {name: "Bearer added-by-proxy"})
    user = {"access_key": "app", "buckets": ["photos"], "preset": "read-write"}
    added = json.loads(s3.request("POST", "/_zs3/users", body=json.dumps(user).encode()).ok().body)
    return [
        "private-content", "added-by-proxy", "web-token", ADMIN[2], swapped[1], token[:40], secret,
        customer_key[:40], form["x-amz-signature"], added["secret_key"], *signatures,
        *(text.split()[1] for text in basic.values()),
    ]  # fmt: skip


@pytest.mark.parametrize(
    "options", [[], pytest.param(["--log-format=json"], marks=pytest.mark.slow)]
)
def test_no_secret_and_no_content_reaches_the_log(tmp_path, options):
    flags = ACL, "--extension=tracing,aws,temporary-keys,users", "--public-read=photos", *options
    with (
        Server(*flags, "--bucket=photos", "--workers=1", data=tmp_path / "data") as server,
        contextlib.closing(server.client("photos")) as s3,
    ):
        secrets = send_every_kind_of_secret(s3)
    assert [text for text in secrets if text in server.log or percent(text) in server.log] == []
    assert "STS AssumeRole" in server.log and "STS request" in server.log
    assert "InvalidClientTokenId: " in server.log


def test_a_client_cannot_forge_a_line(tmp_path):
    forged = "a\n< 200 Forged\r\x1b[2J\u2028\x85"
    with traced(tmp_path) as (server, s3):
        s3.put(forged).ok()
        s3.unsigned("GET", "/photos", {"x-amz-meta-note": "\x85\x9b" + "x" * 1000})
        s3.list()
        s3.on_key("PUT", forged, "tagging", b"\xff\n< 200 Forged\n" + tagging({}))
    assert len(exchanges(server)) == 4
    assert "\n< 200 Forged" not in server.log
    assert all(line.isascii() and line.isprintable() and len(line) < 700 for line in server.lines)


@pytest.mark.parametrize(
    "header", [{"x-amz-trailer": "x-amz-checksum-crc32"}, {"x-amz-decoded-content-length": "1"}]
)
def test_a_traced_body_is_checked_like_any_other_body(tmp_path, header):
    with traced(tmp_path) as (_, s3):
        assert s3.on_bucket("PUT", "tagging", tagging({}), header).text("Code") == "InvalidRequest"


def test_parallel_requests_do_not_mix(tmp_path):
    def upload(number):
        with contextlib.closing(Client([server.port], "photos")) as client:
            return client.put(str(number), bytes(number), x_amz_meta_number=str(number)).ok()

    with traced(tmp_path, "--workers=2") as (server, _):
        etags = [answer.etag for answer in race(20, upload)]
    found = {int(lines[0].rpartition("/")[2]): lines for _, lines in exchanges(server)}
    assert sorted(found) == [*range(20)]
    for number, lines in found.items():
        assert {f"> x-amz-meta-number: {number}", f"< ETag: {etags[number]}"} <= set(lines)


def test_a_presigned_url_that_is_still_escaped_logs_no_secret(tmp_path):
    queries = [
        "X-Amz-Expires=60&X-Amz-Security-Token=PRIVATE&X-Amz-Signature=PRIVATE",
        "AWSAccessKeyId=alice&Signature=PRIVATE&Expires=1",
    ]
    ordinary = "/photos/Signature%3D1/R%26D?prefix=signature%3D2"
    with traced(tmp_path) as (server, s3):
        s3.unsigned("GET", ordinary)
        for query in queries:
            s3.unsigned("GET", f"/photos/cat?{quote(query)}")
            s3.unsigned("GET", f"/photos/cat?{quote(query, safe='=')}")
            s3.unsigned("GET", "/photos/cat?" + query.replace("&", r"\u0026"))
    assert len(exchanges(server)) == 7
    assert "PRIVATE" not in server.log and ordinary in server.log


def test_a_json_log_stays_json(tmp_path):
    flags = ACL, "--extension=tracing", "--bucket=photos", "--log-format=json"
    with (
        Server(*flags, data=tmp_path / "data") as server,
        contextlib.closing(server.client("photos")) as s3,
    ):
        s3.put("cat").ok()
    first = next(at for at, line in enumerate(server.lines) if line.startswith("{"))
    logged, trace = [json.loads(line) for line in server.lines[first:] if line[:4] != "zs3:"]
    assert trace["request_id"] == logged["request_id"] and "200 OK" in trace["response"]


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--extension=tracing"]])
def test_zs3_run_traces_only_on_request(options):
    get = "import os, urllib.request as u; u.urlopen(os.environ['AWS_ENDPOINT_URL_S3'] + '/a-b/c')"
    command = [*ZS3, "run", *options, "--", sys.executable, "-c", get]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ("\n> GET /a-b/c\n" in done.stderr) == bool(options)
