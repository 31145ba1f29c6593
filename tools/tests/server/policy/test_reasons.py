"""A refusal says why: always to the log, and to a client that may know that the bucket exists."""

import contextlib
import json
import re
import ssl
import time
import xml.etree.ElementTree as ET
from types import SimpleNamespace

import pytest

import zs3
from support.boto import raw_client
from support.client import head_bytes
from support.presets import add_key
from support.servers import Server
from support.sessions import assume_role
from support.signatures import ADMIN, presign, presign_v2
from support.uploads import CHUNK_SIGNED, upload
from support.users import Admin, allow, deny, policy
from zs3_tools.server.accounts import changing_accounts

READER = ("reader", "frame", "frame-secret")
CAMERA = ("writer@photos", "camera", "camera-secret")
GUEST = ("anyone", "guest", "guest-secret")
ACL = "--acl=" + ",".join(map(":".join, (ADMIN, READER, CAMERA, GUEST)))
ORIGIN = {"origin": "https://app.example.com"}
RESTRICTED = (
    b"<PublicAccessBlockConfiguration><RestrictPublicBuckets>true</RestrictPublicBuckets>"
    b"</PublicAccessBlockConfiguration>"
)
LOG_LINE = re.compile(r'\S+ - (\S+) \[.*?\] ".*?" (\d+) \d+ "-" ".*?" \S+ \w+ (\S+) (".*")')


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    options = ACL, "--bucket=photos,other", "--extension=users,temporary-keys", "--workers=1"
    with Server(*options, data=tmp_path_factory.mktemp("reasons") / "data") as server:
        yield server


@pytest.fixture
def site(server):
    with contextlib.ExitStack() as stack:

        def closed_later(client):
            return stack.enter_context(contextlib.closing(client))

        root = closed_later(server.client("photos"))
        root.on_bucket("DELETE", "policy").ok()
        root.on_bucket("DELETE", "publicAccessBlock").ok()
        root.put("cat", b"meow").ok()
        admin = Admin(root)

        def with_policy(*statements):
            text = json.dumps(policy(*({"Principal": "*"} | each for each in statements)))
            root.on_bucket("PUT", "policy", text.encode()).ok()
            return root

        yield SimpleNamespace(
            data=server.data,
            root=root,
            admin=admin,
            with_policy=with_policy,
            client=lambda credential: closed_later(root.using(credential)),
            user=lambda *given: closed_later(admin.add_user(*given)),
            account=lambda name, **more: closed_later(admin.add_service_account(name, **more)),
            session=lambda *given: closed_later(assume_role(root, policy(*given))),
        )


def logged(server, answer):
    """Return the user, the status, the error code and the reason in a request's log line."""
    *fields, reason = LOG_LINE.fullmatch(line_of(server, answer)).groups()
    return *fields, json.loads(reason)


def line_of(server, answer):
    return server.wait_for_line(answer.headers["x-amz-request-id"])


def disabled_user(site):
    user = site.user("former", allow("*"))
    site.admin.call("set-user-status", accessKey="former", status="disabled").ok()
    return user.get("cat")


def expired_account(site):
    account = site.account("job", expiration=zs3.iso_date(time.time() + 3600))
    account.get("cat").ok()
    with changing_accounts(str(site.data)) as accounts:  # the API accepts only future dates
        accounts.service_accounts["job"].expires -= 7200
    return account.get("cat")


def through_proxy(site, path, host):
    """Sign a request for one path and host, and send it with those of the server."""
    headers = site.root.signed_head("GET", path, headers={"host": host})
    return site.root.exchange(
        "GET", head_bytes("GET", "/photos/cat", headers | {"host": site.root.host})
    )


def restricted_read(site):
    site.with_policy(allow("GetObject", "photos/*"))
    site.root.on_bucket("PUT", "publicAccessBlock", RESTRICTED).ok()
    return site.root.unsigned("GET", "/photos/cat")


def under_policy(site, statement, credential):
    site.with_policy(statement)
    return site.client(credential)


def expired_url(site):
    url = presign("GET", site.root.host, "/photos/cat", credential=READER, when=time.time() - 1000)
    return site.root.unsigned("GET", url)


OFFICE = {"IpAddress": {"aws:SourceIp": "192.0.2.0/24"}}
KEEP = deny("GetObject", "photos/*") | {"Sid": "KeepOut"}
# A mistake -> the refused request, and a pattern for the reason in the log.
MISTAKES = {
    "wrong secret key": (
        lambda site: site.client((*CAMERA[:2], "outdated")).get("cat"),
        "signature of camera does not match.*wrong secret key",
    ),
    "mistyped access key": (
        lambda site: site.client(("", "kamera", CAMERA[2])).get("cat"),
        "access key is unknown",
    ),
    "swapped keys": (
        lambda site: site.client(("", CAMERA[2], CAMERA[1])).get("cat"),
        "is the secret key of camera",
    ),
    "disabled user": (disabled_user, "user former is disabled"),
    "expired service account": (expired_account, "service account job has expired"),
    "no session token": (
        lambda site: site.client(site.session(allow("*")).credential).get("cat"),
        "need their session token",
    ),
    "no policy": (
        lambda site: site.user("new").get("cat"),
        r"s3:GetObject on photos/cat.*user new \(no policy is attached\)",
    ),
    "bucket policy lacks the bucket": (
        lambda site: under_policy(site, allow("*", "photos/*"), GUEST).on_bucket("GET"),
        r"s3:ListBucket on photos\..*statement 1, but only for the resources photos/\*",
    ),
    "user's policy lacks the objects": (
        lambda site: site.user("narrow", allow("GetObject", "photos")).get("cat"),
        r"statement 1 of the policy narrow, but only for the resources photos\.",
    ),
    "Deny in a user's policy": (
        lambda site: site.user("denied", allow("*"), KEEP).get("cat"),
        r"denies s3:GetObject. See statement 2 \(KeepOut\) of the policy denied",
    ),
    "Deny in the bucket policy": (
        lambda site: under_policy(site, KEEP, READER).get("cat"),
        r"bucket policy denies s3:GetObject. See statement 1 \(KeepOut\)",
    ),
    "Deny for an anonymous client": (
        lambda site: site.with_policy(KEEP).unsigned("GET", "/photos/cat"),
        "bucket policy denies s3:GetObject",
    ),
    "address": (
        lambda site: under_policy(site, allow("*", "photos/*", **OFFICE), GUEST).get("cat"),
        "condition IpAddress aws:sourceip of statement 1 is not met for 127.0.0.1",
    ),
    "narrow session policy": (
        lambda site: site.session(allow("GetObject")).put("dog"),
        "session policy does not allow s3:PutObject",
    ),
    "narrow service account": (
        lambda site: site.account("viewer", policy=policy(allow("GetObject"))).put("dog"),
        "service account viewer does not allow s3:PutObject",
    ),
    "a reader writes": (
        lambda site: site.client(READER).put("dog"),
        "s3:PutObject on photos/dog. The role reader does not allow it",
    ),
    "a reader deletes in a batch": (
        lambda site: site.client(READER).delete_objects(["cat"]),
        "s3:DeleteObject on photos/cat. The role reader",
    ),
    "another bucket": (
        lambda site: site.client(CAMERA).request("GET", "/other"),
        "s3:ListBucket on other. The role writer@photos",
    ),
    "source of a copy": (
        lambda site: site.client(CAMERA).put("dog", x_amz_copy_source="other/cat"),
        "s3:GetObject on other/cat",
    ),
    "missing object": (
        lambda site: under_policy(site, allow("GetObject", "photos/*"), GUEST).get("dog"),
        "object is missing.*s3:ListBucket",
    ),
    "RestrictPublicBuckets": (restricted_read, "RestrictPublicBuckets"),
    "expired URL": (expired_url, "presigned URL of frame expired at"),
    "proxy changes the host": (
        lambda site: through_proxy(site, "/photos/cat", "s3.example.com"),
        "proxy has changed the path or the Host header, which arrived as 127.0.0.1",
    ),
    "proxy changes the path": (
        lambda site: through_proxy(site, "/s3/photos/cat", site.root.host),
        "proxy has changed the path",
    ),
    "CORS preflight": (
        lambda site: site.root.unsigned(
            "OPTIONS", "/photos/cat", ORIGIN | {"access-control-request-method": "PUT"}
        ),
        "origin https://app.example.com.*--cors-origin",
    ),
    "CORS download": (
        lambda site: site.root.get("cat", **ORIGIN),
        "origin https://app.example.com.*--cors-origin",
    ),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_the_log_names_the_cause_of_an_ordinary_mistake(server, site, mistake):
    send, pattern = MISTAKES[mistake]
    answer = send(site)
    _, status, code, reason = logged(server, answer)
    assert re.search(pattern, reason), reason
    assert (int(status), code) == (answer.status, answer.error if answer.status > 200 else "-")


def test_the_log_says_that_a_client_uses_https(server, site):
    with site.root.connect() as connection, pytest.raises(ssl.SSLError):
        ssl.create_default_context().wrap_socket(connection.socket, server_hostname="localhost")
    assert server.wait_for_line("The client uses HTTPS, but this port serves plain HTTP")


def test_an_allowed_request_has_no_reason(server, site):
    answer = site.root.get("cat", origin=f"http://{site.root.host}").ok()
    assert line_of(server, answer).endswith(answer.headers["x-amz-request-id"])


def test_only_a_client_that_may_know_the_bucket_gets_the_reason(site):
    assert "The role reader does not allow it" in site.client(READER).put("dog").text("Message")
    site.with_policy(KEEP)
    for answer in (
        site.client(CAMERA).request("GET", "/other"),
        site.client(GUEST).get("cat"),
        site.root.unsigned("GET", "/photos/cat"),
    ):
        assert answer.text("Message") == "Access Denied"


def test_only_a_test_server_gives_anonymous_clients_no_reason(disk):
    assert "The request is anonymous" in disk.unsigned("GET", f"/{disk.bucket}").text("Message")
    with zs3.start(bucket="photos") as server, contextlib.closing(raw_client(server)) as s3:
        assert s3.unsigned("GET", "/photos").text("Message") == "Access Denied"


def test_a_client_does_not_learn_what_would_have_been_allowed(site):
    referred = allow("PutObject", "photos/*", StringEquals={"aws:Referer": "password"})
    answer = under_policy(site, referred, READER).put("dog")
    assert "bucket policy does not allow" in answer.text("Message")
    assert not re.search(b"(?i)referer|password", answer.body)


def test_a_reason_does_not_tell_a_private_object_from_a_missing_object(site):
    site.root.put("diary", x_amz_tagging="private=yes").ok()
    untagged = {"StringNotEquals": {"s3:ExistingObjectTag/private": "yes"}}
    session = site.session(allow("GetObject", **untagged))
    session.get("cat").ok()
    assert session.get("diary").text("Message") == session.get("missing").text("Message")


def test_an_unknown_access_key_stays_out_of_the_log(server, site):
    swapped = ("", CAMERA[2], CAMERA[1])
    for answer in (
        site.client(swapped).get("cat"),
        site.root.unsigned("GET", presign("GET", site.root.host, "/photos", credential=swapped)),
        site.root.unsigned("GET", presign_v2("GET", "/photos", credential=swapped)),
        site.root.unsigned("GET", presign_v2("GET", "/photos", credential=swapped, expires=1)),
    ):
        assert answer.status == 403 and CAMERA[2] not in line_of(server, answer)


def test_a_reason_is_escaped_and_bounded(server, site):
    user, _, _, reason = logged(server, site.client(READER).put('a"\n\x1b\u2028' + "b" * 900))
    assert user == "frame" and 'photos/a"\n\x1b\u2028b' in reason and "The role reader" in reason
    assert len(reason) < 600


def test_the_json_log_has_the_reason_of_an_extensions_boolean_decision(tmp_path):
    extension = tmp_path / "no_dogs.py"
    extension.write_text(
        "from zs3 import DECIDED, step\n"
        "step(DECIDED)(lambda store, request, action: request.key != 'dog')\n"
    )
    options = ACL, "--bucket=photos", "--log-format=json", f"--extension={extension}", "--workers=1"
    with (
        Server(*options, data=tmp_path / "data") as server,
        contextlib.closing(server.client("photos")) as s3,
    ):
        assert json.loads(line_of(server, s3.put("cat").ok()))["reason"] is None
        refused = json.loads(line_of(server, s3.put("dog")))
    assert refused["error"] == "AccessDenied"
    assert re.search("s3:PutObject on photos/dog. An extension", refused["reason"])


def with_host(site, url, host):
    return site.root.unsigned("GET", url, {"host": host})


def presigned(site, method, **headers):
    return presign(method, site.root.host, "/photos/cat", headers=headers)


# A request whose secret key is right -> the request, and words of the reason.
CHANGED_REQUESTS = {
    "another method": (
        lambda site: site.root.unsigned("HEAD", presign_v2("GET", "/photos/cat")),
        "Check the method",
    ),
    "a cache turns HEAD into GET": (
        lambda site: site.root.exchange(
            "GET", head_bytes("GET", "/photos/cat", site.root.signed_head("HEAD", "/photos/cat"))
        ),
        "caches turn HEAD into GET",
    ),
    "an unsigned Content-Type": (
        lambda site: site.root.unsigned(
            "PUT", presign_v2("PUT", "/photos/cat"), {"content-type": "image/png"}
        ),
        "Content-Type",
    ),
    "a cache asks for gzip": (
        lambda site: site.root.unsigned(
            "GET",
            presigned(site, "GET", **{"accept-encoding": "identity"}),
            {"accept-encoding": "gzip"},
        ),
        "Accept-Encoding",
    ),
    "a bucket in the endpoint's path": (
        lambda site: site.root.unsigned("GET", "/photos" + presign_v2("GET", "/photos/cat")),
        "endpoint does not include the bucket",
    ),
    "a bucket in the endpoint's host": (
        lambda site: with_host(site, presign_v2("GET", "/photos/cat"), "photos.localhost"),
        "endpoint does not include the bucket",
    ),
}


@pytest.mark.parametrize("change", CHANGED_REQUESTS)
def test_the_reason_for_a_changed_request_includes_the_change(server, site, change):
    send, words = CHANGED_REQUESTS[change]
    _, status, code, reason = logged(server, send(site))
    assert (status, code) == ("403", "SignatureDoesNotMatch")
    assert words in reason, reason


def test_a_changed_chunk_is_not_blamed_on_the_secret_key(server, site):
    answer = upload(site.root, "dog", b"woof", CHUNK_SIGNED, wrong="a flipped bit in chunk 0")
    assert "The secret key is right, but a chunk" in logged(server, answer)[-1]


def test_a_deny_does_not_reveal_a_hidden_object_or_its_tag(server, site):
    site.root.put("plan", x_amz_tagging="kind=layoffs").ok()
    hidden = {"StringEquals": {"s3:ExistingObjectTag/kind": "layoffs"}}
    statements = [allow("GetObject", "photos/*"), deny("GetObject", "photos/*", **hidden)]
    statements[1]["Sid"] = "HideLayoffs"
    session = site.session(*statements)
    assert session.get("plan").text("Message") == session.get("missing").text("Message")
    assert "HideLayoffs" in logged(server, session.get("plan"))[-1]
    # The bucket policy refuses the hidden object, and the session policy the missing object.
    site.with_policy(statements[1])
    session = site.session(allow("PutObject"))
    assert session.get("plan").text("Message") == session.get("missing").text("Message")


@pytest.mark.parametrize(
    ("method", "path", "query", "action"),
    [
        ("GET", "/photos/cat", "acl", "GetObjectAcl"),
        ("PUT", "/photos/cat", "acl", "PutObjectAcl"),
        ("PUT", "/photos", "website", "PutBucketWebsite"),
    ],
)
def test_a_refusal_never_suggests_the_bucket_policys_actions(
    server, site, method, path, query, action
):
    narrow = site.user("uploader", allow("GetObject PutObject ListBucket", "photos/*"))
    denied = site.user("no-policies", allow("*"), deny("*BucketPolicy"))
    session = assume_role(site.user("owner", allow("*")), policy(allow("*Object*")))
    with contextlib.closing(session):
        for client in narrow, denied, session:
            answer = client.request(method, path, query)
            for text in answer.text("Message"), logged(server, answer)[-1]:
                assert f"s3:{action} on" in text and "BucketPolicy" not in text, text


def test_a_refused_listing_names_the_clients_own_prefixes(server, site):
    home = allow("ListBucket", "photos", StringLike={"s3:prefix": ["${aws:username}/*", "all/"]})
    user = site.user("ann", home, allow("GetBucketLocation", "photos"))
    for query in "prefix=ann", "versions":
        message = user.on_bucket("GET", query).text("Message")
        assert message.endswith('needs a prefix that matches "ann/*", "all/".'), message
    assert "prefix" not in user.get("cat").text("Message")
    assert '"all/' in logged(server, site.session(home).on_bucket("GET"))[-1]


def test_the_log_fills_in_the_variables_of_a_bucket_policys_prefixes(server, site):
    site.with_policy(allow("ListBucket", "photos", StringLike={"s3:prefix": "${aws:username}/*"}))
    assert 'matches "guest/*"' in logged(server, site.client(GUEST).on_bucket("GET"))[-1]


def test_narrowed_credentials_do_not_learn_the_prefixes_of_their_parent(server, site):
    def listing(*prefixes):
        limited = allow("ListBucket", "photos", StringLike={"s3:prefix": prefixes})
        return limited, allow("GetBucketLocation", "photos")

    backend = site.user("backend", *listing("acme/*", "rival/*"))
    narrow = policy(*listing("acme/*"))
    wide = policy(*listing("acme/*", "rival/*"))
    with (
        contextlib.closing(assume_role(backend, narrow)) as session,
        contextlib.closing(assume_role(backend, wide)) as parent,
        contextlib.closing(assume_role(parent, narrow)) as chained,
    ):
        for client in session, chained, site.account("acme", targetUser="backend", policy=narrow):
            answer = client.on_bucket("GET")
            assert "does not allow" in answer.text("Message") and b"rival" not in answer.body
            assert "rival/*" in logged(server, answer)[-1]


def test_the_console_of_a_service_account_does_not_learn_its_users_folders(server, site):
    with contextlib.closing(server.client()) as root:
        user = add_key(root, "team", buckets=["payroll", "photos"], prefix="x")
    account = site.account("team-job", targetUser="team", policy=policy(allow("*", "photos")))
    with contextlib.closing(user):
        answers = [
            client.request("GET", "/", headers={"x-zs3-permissions": ""}).ok()
            for client in (user, account)
        ]
    assert [each.headers.get("x-zs3-folders") for each in answers] == ["payroll/x/,photos/x/", None]


def test_only_the_log_names_a_prefix_that_is_open_to_everyone(tmp_path):
    unlisted = allow("ListBucket", "photos", StringLike={"s3:prefix": "8f3a61/*"})
    text = json.dumps(policy(unlisted | {"Principal": "*"}))
    with (
        Server("--bucket=photos", "--workers=1", data=tmp_path / "data") as server,
        contextlib.closing(server.client("photos", ("", "minioadmin", "minioadmin"))) as s3,
    ):
        s3.on_bucket("PUT", "policy", text.encode()).ok()
        answer = s3.unsigned("GET", "/photos")
        assert "does not allow" in answer.text("Message") and b"8f3a61" not in answer.body
        assert "8f3a61/*" in logged(server, answer)[-1]


def test_an_error_that_quotes_a_control_character_is_valid_xml(site):
    site.with_policy(deny("DeleteObject", "photos/*") | {"Sid": "bell\a"})
    for answer, code in (
        (site.client(READER).put("escape\x1b"), "AccessDenied"),
        (site.root.get("escape\x1b\uffff"), "NoSuchKey"),
        (site.root.delete("cat"), "AccessDenied"),
        (site.root.delete_objects(["cat"]), "AccessDenied"),
    ):
        assert ET.fromstring(answer.body).findtext(".//{*}Code") == code
        assert re.search(rb"\\x1b|\\x07", answer.body)
