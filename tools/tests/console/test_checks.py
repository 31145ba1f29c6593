"""The POST that carries the console's checks, and what a check may reveal."""

import contextlib
import json

import pytest

import zs3
from support.boto import raw_client
from support.servers import ACL, Server
from support.signatures import ADMIN, READER
from support.users import deny
from tools.tests.console import situations
from tools.tests.console.situations import (
    set_policy,
)
from tools.tests.console.visits import Visit, is_public
from zs3_tools.testing import start

ASKING = {"x-zs3-permissions": ""}
ANYONE = {"Principal": "*"}
STRANGER = ("writer@other+merger", "stranger", "stranger-secret")
READS = [
    ("HEAD", "/docs"),
    ("HEAD", "/missing/a"),
    ("HEAD", "/minio/a"),
    *(("HEAD", f"/docs/{key}") for key in ("open", "private", "denied", "missing", "a%20%C3%A9")),
    ("HEAD", "/docs/open?versionId=null"),
    ("GET", "/docs/private?tagging="),
    ("GET", "/docs?policy="),
    ("GET", "/docs?encoding-type=url&max-keys=10&prefix=open&versions="),
    ("GET", "/docs?delimiter=&encoding-type=url&list-type=2&max-keys=1&prefix=open"),
]


@pytest.fixture(scope="module")
def site():
    """A server whose bucket docs is public, but cannot be listed."""
    acl = ",".join(map(":".join, (ADMIN, READER, STRANGER)))
    options = {"extension": "usage", "quota": "other=1M", "bucket": "docs,minio,other"}
    with start(aws=False, acl=acl, **options) as server:
        with contextlib.closing(raw_client(server, "docs", ADMIN)) as root:
            situations.publish(root)
            root.put("open", b"x").ok()
            root.put("private", b"x", x_amz_acl="private", x_amz_tagging="a=b").ok()
            elsewhere = deny("*", "docs/denied", StringNotEquals={"aws:Referer": "blog"})
            set_policy(root, deny("ListBucket", "docs") | ANYONE, elsewhere | ANYONE)
        yield server


@pytest.fixture
def connect(site):
    with contextlib.ExitStack() as clients:
        yield lambda user: clients.enter_context(contextlib.closing(raw_client(site, "docs", user)))


def post(client, *lines, **headers):
    return client.request("POST", "/", "x-zs3-ask=1", "\n".join(lines).encode(), ASKING | headers)


def facts(headers):
    varying = ("date", "server", "x-amz-request-id", "x-amz-id-2")
    return {name.lower(): text for name, text in headers.items() if name.lower() not in varying}


@pytest.mark.parametrize("referer", ["blog", "elsewhere"])
@pytest.mark.parametrize("user", [ADMIN, READER, STRANGER], ids=lambda user: user[0])
def test_a_check_gets_the_response_of_the_users_own_request(connect, user, referer):
    client, plan = connect(user), "actions=PutObject"
    response = post(client, *(f"{target} {plan}" for _, target in READS), referer=referer).ok()
    for (method, target), answer in zip(READS, json.loads(response.body), strict=True):
        headers = ASKING | {"x-zs3-plan": plan, "referer": referer}
        alone = client.request(method, *target.split("?"), headers=headers)
        assert (answer["status"], facts(answer["headers"])) == (alone.status, facts(alone.headers))
        assert answer["text"].split("<RequestId>")[0] == alone.body.decode().split("<RequestId>")[0]
        assert alone.headers["vary"] == "*"


@pytest.mark.parametrize(
    "line",
    [
        "", "/docs/open", "docs/open ", "/ ", "/?x-zs3-ask=1 ", "/docs?x-zs3-ask=1 ", "/docs/é ",
        "DELETE /docs/open ", "/docs?delete= ", "/docs/open?policy= ", "/_zs3/status ",
        "/docs/open?versionId=null&acl= ", "/docs/open a\rb", "/docs/open a b",
        "/docs?encoding-type=url&max-keys=1000&prefix=&versions= ",
        pytest.param("/docs/open " + "a" * 2**14, id="long"),
    ],
)  # fmt: skip
def test_a_malformed_check_is_rejected_before_any_check_is_served(site, connect, line):
    before = len(site.requests())
    assert post(connect(ADMIN), "/docs/open ", line).error == "InvalidRequest"
    assert len(site.requests()) == before + 1


def test_a_post_has_at_most_100_checks(connect):
    assert len(json.loads(post(connect(ADMIN), *["/docs/open "] * 100).body)) == 100
    assert b"at most 100 checks" in post(connect(ADMIN), *["/docs/open "] * 101).body
    assert post(connect(ADMIN), "a" * (100 * 2**14 + 1)).error == "EntityTooLarge"


def test_checks_need_a_valid_signature(connect):
    assert post(connect((*ADMIN[:2], "wrong")), "/docs/open ").error == "SignatureDoesNotMatch"
    assert connect(ADMIN).unsigned("POST", "/?x-zs3-ask=1", ASKING, b"/docs/open ").status >= 400


def test_checks_see_the_latest_write(service):
    with contextlib.closing(service.client("checked")) as client:
        client.on_bucket("PUT").ok()
        for content in (b"old", b"new"):
            etag = client.put("a", content).ok().headers["etag"]
            answers = json.loads(post(client, "/checked/a ", "/checked/b ").body)
            assert [each["headers"].get("x-zs3-etag") for each in answers] == [etag, None]


@pytest.mark.slow
def test_each_check_has_its_own_line_in_the_log(tmp_path):
    with (
        Server(
            ACL, "--bucket=docs", "--workers=1", "--log-format=json", data=tmp_path / "data"
        ) as server,
        contextlib.closing(server.client("docs")) as client,
    ):
        set_policy(client, deny("GetObject", "docs/pay") | ANYONE | {"Sid": "Payroll"})
        client.head("pay")
        post(client, "/docs/pay ", "/docs/pay ").ok()
    lines = [json.loads(line) for line in server.log.splitlines() if "Payroll" in line]
    assert len({line["request_id"] for line in lines}) == 3
    differing = {name for line in lines for name in line if line[name] != lines[0][name]}
    assert differing <= {"request_id", "time", "seconds"}


@pytest.mark.slow
def test_a_busy_server_is_asked_again_about_the_remaining_files(browser, first_tab):
    with (
        start(aws=False, acl=":".join(ADMIN), bucket="docs") as server,
        contextlib.closing(raw_client(server, "docs", ADMIN)) as root,
    ):
        situations.publish(root)
        root.put("b", x_amz_acl="private").ok()
        user = Visit(first_tab, root, "docs/")
        server.fail("HeadObject", "SlowDown", key="b", times=1)
        user.upload("a", "b", "c")
        user.agree()
        assert [is_public(root, key) for key in "abc"] == [True, False, True]
        assert root.get("b").body == b"new" and "cannot read" not in user.said[0]


def test_a_check_that_stays_busy_does_not_pass_for_an_unreadable_file(browser, first_tab):
    with (
        start(aws=False, acl=":".join(ADMIN), bucket="docs") as server,
        contextlib.closing(raw_client(server, "docs", ADMIN)) as root,
    ):
        situations.set_versioning(root, "Enabled")
        root.put("a").ok()
        root.delete("a").ok()
        user = Visit(first_tab, root, "docs/?deleted")
        server.fail("HeadObject", "SlowDown", times=10)
        user.act_on("a", "Restore")
        assert "Nothing was changed" in user.dialog() and root.keys() == []


@pytest.mark.parametrize("user", [ADMIN, READER], ids=lambda user: user[0])
def test_only_a_user_who_may_delete_versions_learns_what_becomes_current(connect, user):
    [answer] = json.loads(post(connect(user), "/docs/open?versionId=null current=").body)
    assert answer["status"] == 200
    assert ("public=" in answer["headers"]["x-zs3-forecast"]) == (user == ADMIN)


def test_no_forecast_tells_a_private_file_from_a_missing_file(connect):
    client = connect(STRANGER)
    for action in sorted(each for each in zs3.API.actions if "Object" in each):
        lines = [f"/docs/{key} actions={action}&current=" for key in ("private", "missing")]
        private, missing = json.loads(post(client, *lines).body.replace(b"private", b"missing"))
        assert facts(private["headers"]) == facts(missing["headers"]), action


@pytest.mark.parametrize("operation", ["head_object", "get_object"])
def test_a_shared_link_reveals_nothing_about_its_signer(site, connect, operation):
    s3 = site.client()
    s3.put_object(Bucket="other", Key="a")
    link = s3.generate_presigned_url(operation, {"Bucket": "other", "Key": "a"})
    headers = ASKING | {"x-zs3-plan": "actions=PutObject", "authorization": ""}
    method = {"head_object": "HEAD", "get_object": "GET"}[operation]
    response = connect(ADMIN).unsigned(method, link.removeprefix(site.url), headers).ok()
    assert not [name for name in response.headers if name.startswith("x-zs3")]
