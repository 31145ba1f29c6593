"""Index and error documents, as S3 documents them in "Configuring an index document" and
"Configuring a custom error document"."""

import contextlib
import json
from collections.abc import Iterator
from typing import Any

import pytest

import zs3
from support.boto import raw_client
from support.client import Client
from support.servers import ACL, single_server, without_tracebacks

STATEMENT = (
    '{"Effect": "%s", "Principal": "*", "Action": "s3:GetObject",'
    ' "Resource": "arn:aws:s3:::site/%s"}'
)
INDEX = "<IndexDocument><Suffix>index.html</Suffix></IndexDocument>"
ERROR = "<ErrorDocument><Key>oops.html</Key></ErrorDocument>"


def put_policy(s3: Client, *statements: tuple[str, str]) -> None:
    policy = ", ".join(STATEMENT % statement for statement in statements)
    s3.on_bucket("PUT", "policy", f'{{"Statement": [{policy}]}}'.encode()).ok()


def put_website(s3: Client, elements: str) -> Any:
    document = f"<WebsiteConfiguration>{elements}</WebsiteConfiguration>"
    return s3.on_bucket("PUT", "website", document.encode())


@pytest.fixture(scope="module", params=["folder", "cluster"])
def s3(request: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    data = tmp_path_factory.mktemp("site") / "data"
    with single_server(request.param, ACL, "--trusted-proxy=127.0.0.1", data=data) as server:
        client = server.client("site")
        client.on_bucket("PUT").ok()
        for key in ("index.html", "docs/index.html", "docs/a", "oops.html"):
            client.put(key, key.encode(), **{"content-type": "text/html"}).ok()
        put_policy(client, ("Allow", "*"))
        put_website(client, INDEX + ERROR).ok()
        with without_tracebacks(server):
            yield client
        client.close()


PAGES = {  # request of a browser -> status, and the content or the location
    "/site/": (200, "index.html"), "/site/docs/": (200, "docs/index.html"),
    "/site/docs/a": (200, "docs/a"), "/site/docs/?utm_source=x&v": (200, "docs/index.html"),
    "/site/docs": (302, "/site/docs/"), "/site/none": (404, "oops.html"),
    "/site/none/": (404, "oops.html"), "/site/docs/a/": (404, "oops.html"),
    "/site/none?response-id=1": (404, "oops.html"),
}  # fmt: skip


@pytest.mark.parametrize("target", PAGES)
def test_a_browser_gets_index_and_error_documents(s3: Client, target: str) -> None:
    status, expected = PAGES[target]
    ignored = {"if-none-match": "*", "range": "bytes=0-1"}  # they are meant for the missing page
    for method in ("GET", "HEAD"):
        answer = s3.unsigned(method, target, ignored if status == 404 else {})
        assert answer.status == status
        if status == 302:
            assert answer.headers["location"] == expected
        else:
            assert answer.headers["content-type"] == "text/html"
            assert answer.headers["content-length"] == str(len(expected))
            assert answer.body == (expected.encode() if method == "GET" else b"")


VISITS = [{"upgrade-insecure-requests": "1"}, {"sec-fetch-mode": "navigate"}]
LINKS = {
    "/site/?location=paris": "index.html", "/site/?q=a&location=": "index.html",
    "/site/?Expires=1": "index.html", "/site/docs/?range=7d&marker=b": "docs/index.html",
    "/site/docs/?location=": "docs/index.html", "/site/docs/a?part=2": "docs/a",
    "/site/checkout?session=abc": "oops.html",
}  # fmt: skip


@pytest.mark.parametrize("target", LINKS)
def test_the_everyday_parameters_of_a_link_belong_to_the_page(s3: Client, target: str) -> None:
    for visit in VISITS:
        answer = s3.unsigned("GET", target, visit)
        assert answer.body.decode() == LINKS[target]
        assert "Sec-Fetch-Mode, Upgrade-Insecure-Requests" in answer.headers["vary"]
    for script in ({}, {"sec-fetch-mode": "cors"}):
        assert s3.unsigned("GET", target, script).error == "AccessDenied"


@pytest.mark.parametrize(
    "target",
    ["/?location", "/?versions=", "/?delimiter=/", "/?versions&prefix=a", "/?list-type=2&part=1",
     "/docs/a?acl", "?location=paris"],
)  # fmt: skip
def test_the_urls_of_s3_clients_are_never_pages(s3: Client, target: str) -> None:
    assert s3.unsigned("GET", f"/site{target}", VISITS[0]).error == "AccessDenied"


def test_vary_names_only_the_headers_that_decide_the_response(s3: Client) -> None:
    assert "vary" not in s3.unsigned("GET", "/site/docs/?q=a", VISITS[0]).ok().headers
    assert "Sec-Fetch-Mode" in s3.unsigned("GET", "/site/docs/a?expires=1").ok().headers["vary"]
    for accept in ("*/*", "text/html"):
        assert s3.unsigned("GET", "/site/docs", {"accept": accept}).headers["vary"] == "Accept"


@pytest.mark.slow
def test_a_redirect_of_the_aws_extension_keeps_vary(tmp_path) -> None:
    options = ACL, "--extension=aws", "--bucket=site", "--public-read=site"
    with (
        single_server("standalone", *options, data=tmp_path / "data") as server,
        contextlib.closing(server.client("site")) as s3,
    ):
        put_website(s3, INDEX).ok()
        s3.put("old", x_amz_website_redirect_location="/new").ok()
        answer = s3.unsigned("GET", "/site/old?range=7d", VISITS[0])
    assert answer.status == 301
    assert "Sec-Fetch-Mode" in answer.headers["vary"]


def test_a_link_reveals_a_website_only_if_its_page_is_public(tmp_path) -> None:
    options = f"{ACL},reader@other:limited:limited-secret", "--bucket=site"
    with (
        single_server("standalone", *options, data=tmp_path / "data") as server,
        contextlib.closing(server.client("site")) as s3,
    ):
        put_website(s3, INDEX + ERROR).ok()
        for target in LINKS:
            private, missing = (
                s3.unsigned("GET", target.replace("site", name), VISITS[0])
                for name in ("site", "none")
            )
            assert private.text("Message") == missing.text("Message")
            assert private.headers.keys() == missing.headers.keys()
        s3.put("index.html", b"home", x_amz_acl="public-read").ok()
        assert s3.unsigned("GET", "/site/").body == b"home"


def test_with_default_credentials_a_foreign_host_gets_no_error_document() -> None:
    with (
        zs3.start(bucket="site", public_read="site") as server,
        contextlib.closing(raw_client(server, "site")) as s3,
    ):
        put_website(s3, INDEX + ERROR).ok()
        s3.put("oops.html", b"oops").ok()
        assert s3.unsigned("GET", "/site/none").body == b"oops"
        answer = s3.unsigned("GET", "/site/none", {"host": "www.example.com"})
    assert answer.status == 403 and answer.error == "AccessDenied"


def test_the_error_for_a_redirect_names_the_extension(s3: Client) -> None:
    redirect = "<RedirectAllRequestsTo><HostName>a</HostName></RedirectAllRequestsTo>"
    assert "--extension=aws" in put_website(s3, redirect).text("Message")


# Headers of anonymous clients
SDKS = {
    "boto3": {"amz-sdk-request": "attempt=1", "x-amz-checksum-mode": "ENABLED"},
    "JavaScript": {"x-amz-user-agent": "aws-sdk-js/3", "accept": "*/*"},
}


@pytest.mark.parametrize("sdk", SDKS)
def test_an_anonymous_sdk_gets_no_website_documents(s3: Client, sdk: str) -> None:
    for target, code in (
        ("/site/docs/", "AccessDenied"),
        ("/site/docs", "AccessDenied"),
        ("/site/none", "AccessDenied"),
        ("/site/", "AccessDenied"),
    ):
        answer = s3.unsigned("GET", target, SDKS[sdk])
        assert (answer.error, "location" in answer.headers) == (code, False)
    assert s3.unsigned("GET", "/site/docs/a", SDKS[sdk]).ok().body == b"docs/a"


def test_redirects_and_error_documents_are_for_clients_that_read_html(s3: Client) -> None:
    """obstore sends no header of its own, and would take a redirect for an object `docs`. Every
    client gets index documents, because monitoring tools read a site's home page."""
    html = {"accept": "text/html,application/xhtml+xml,*/*;q=0.8"}
    cache = {"x-amz-cf-id": "a"}  # sent by CloudFront, which omits Accept
    for headers, missing, folder in (
        (html, b"oops.html", 302),
        (cache, b"oops.html", 302),
        ({"accept": "*/*"}, b"", 403),
    ):
        answer = s3.unsigned("GET", "/site/none", headers)
        assert answer.body == missing or answer.error == "AccessDenied"
        assert s3.unsigned("GET", "/site/docs", headers).status == folder
        assert s3.unsigned("GET", "/site/docs/", headers).ok().body == b"docs/index.html"


def test_without_an_index_document_the_key_that_ends_in_a_slash_is_served(s3: Client) -> None:
    """s3pypi stores the list of a package as `package/`. Consoles create empty objects."""
    s3.put("package/", b"<a>", **{"content-type": "text/html"}).ok()
    s3.put("empty/", b"").ok()
    assert s3.unsigned("GET", "/site/package/").ok().body == b"<a>"
    assert s3.unsigned("GET", "/site/empty/").body == b"oops.html"
    s3.put("package/index.html", b"index").ok()
    assert s3.unsigned("GET", "/site/package/").ok().body == b"index"
    for key in ("package/", "empty/", "package/index.html"):
        s3.delete(key).ok()


def test_a_redirect_that_adds_a_slash_never_leads_to_another_host(s3: Client) -> None:
    """Browsers take //host/ and /\\host/ for https://host/."""
    for name in ("/evil.example", "\\evil.example"):
        s3.put(f"{name}/index.html", b"x").ok()
        answer = s3.unsigned("GET", f"/{name}", {"host": "site.localhost"})
        assert answer.headers["location"] == f"http://site.localhost/{name}/"
        s3.delete(f"{name}/index.html").ok()


def test_behind_a_tls_proxy_the_error_document_satisfies_SecureTransport(s3: Client) -> None:
    allow, deny = (json.loads(STATEMENT % (effect, "*")) for effect in ("Allow", "Deny"))
    deny["Condition"] = {"Bool": {"aws:SecureTransport": "false"}}
    s3.on_bucket("PUT", "policy", json.dumps({"Statement": [allow, deny]}).encode()).ok()
    answer = s3.unsigned("GET", "/site/none", {"x-forwarded-proto": "https"})
    put_policy(s3, ("Allow", "*"))
    assert (answer.status, answer.body) == (404, b"oops.html")


def test_the_error_document_alone_can_be_public(s3: Client) -> None:
    put_policy(s3, ("Allow", "oops.html"))
    answer = s3.unsigned("GET", "/site/docs/a")
    put_policy(s3, ("Allow", "*"))
    assert (answer.status, answer.body) == (403, b"oops.html")


def test_a_folder_is_redirected_only_if_its_index_document_is_public(s3: Client) -> None:
    put_policy(s3, ("Allow", "docs/*"))
    public = s3.unsigned("GET", "/site/docs")
    put_policy(s3, ("Allow", "*"), ("Deny", "docs/*"))
    private = s3.unsigned("GET", "/site/docs")
    put_policy(s3, ("Allow", "*"))
    assert (public.status, private.status) == (302, 404)


def test_signed_and_other_requests_get_no_documents(s3: Client) -> None:
    assert s3.keys() == ["docs/a", "docs/index.html", "index.html", "oops.html"]
    assert s3.get("none").error == "NoSuchKey"
    assert s3.request("GET", "/site/").ok().xml.tag == "ListBucketResult"
    assert s3.unsigned("GET", "/site/?list-type=2").error == "AccessDenied"
    assert s3.unsigned("GET", "/site").error == "AccessDenied"
    assert s3.unsigned("PUT", "/site/docs/").error == "AccessDenied"


def test_without_an_error_document_a_browser_gets_the_error_of_s3(s3: Client) -> None:
    put_policy(s3, ("Allow", "*"), ("Deny", "docs/a"))
    answer = s3.unsigned("GET", "/site/docs/a")
    assert (answer.status, answer.body) == (403, b"oops.html")
    put_website(s3, INDEX).ok()
    assert s3.unsigned("GET", "/site/docs/a").error == "AccessDenied"
    assert s3.unsigned("GET", "/site/none").error == "NoSuchKey"
    put_policy(s3, ("Allow", "*"))
    put_website(s3, INDEX + ERROR).ok()


def test_a_website_configuration_needs_an_index_document(s3: Client) -> None:
    found = s3.on_bucket("GET", "website").ok()
    assert found.text("IndexDocument/Suffix") == "index.html"
    assert found.text("ErrorDocument/Key") == "oops.html"
    for elements, code in {
        "": "InvalidArgument", ERROR: "InvalidArgument",
        INDEX.replace("index.html", "a/b"): "InvalidArgument",
        "<RedirectAllRequestsTo><HostName>a</HostName></RedirectAllRequestsTo>": "NotImplemented",
        f"{INDEX}<RoutingRules><RoutingRule/></RoutingRules>": "NotImplemented",
    }.items():  # fmt: skip
        assert put_website(s3, elements).error == code
    s3.on_bucket("DELETE", "website").ok()
    assert s3.on_bucket("GET", "website").error == "NoSuchWebsiteConfiguration"
    assert s3.unsigned("GET", "/site/").error == "AccessDenied"
    put_website(s3, INDEX + ERROR).ok()


@pytest.mark.parametrize("grant", ["acl", "policy"])
@pytest.mark.parametrize("users", ["", ",reader@other:limited:limited-secret"])
def test_a_missing_page_is_404_for_whoever_may_list_the_bucket(tmp_path, grant, users) -> None:
    listing = {"Effect": "Allow", "Principal": "*", "Action": "s3:ListBucket"}
    statements = [json.loads(STATEMENT % ("Deny", "denied"))]
    with (
        single_server("standalone", ACL + users, "--bucket=site", data=tmp_path / "data") as server,
        contextlib.closing(server.client("site")) as s3,
    ):
        put_website(s3, INDEX + ERROR).ok()
        s3.put("oops.html", b"oops", x_amz_acl="public-read").ok()
        s3.put("draft", b"draft").ok()
        assert s3.unsigned("GET", "/site/none").status == 403
        if grant == "acl":
            s3.on_bucket("PUT", "acl", headers={"x-amz-acl": "public-read"}).ok()
        else:
            statements.append(listing | {"Resource": "arn:aws:s3:::site"})
        s3.on_bucket("PUT", "policy", json.dumps({"Statement": statements}).encode()).ok()
        for headers in ({}, {"accept": "*/*"}, SDKS["boto3"]):
            for method in ("GET", "HEAD"):
                paths = "/site/none", "/site/none/", "/site/draft", "/site/denied"
                statuses = [s3.unsigned(method, path, headers).status for path in paths]
                assert statuses == [404, 404, 403, 403]
        assert s3.unsigned("GET", "/site/none").body == b"oops"
