"""Website redirects with the aws extension."""

import contextlib
import json

import pytest

from support.boto import error_of, raw_client

PHOTOS = {"Bucket": "photos"}
INDEX = {"IndexDocument": {"Suffix": "index.html"}}


@pytest.fixture
def visit(server, s3):
    """A function that returns the status and the Location that a browser gets for a path."""
    statement = {"Effect": "Allow", "Principal": "*", "Action": ["s3:GetObject", "s3:ListBucket"]}
    statement["Resource"] = ["arn:aws:s3:::photos", "arn:aws:s3:::photos/*"]
    s3.put_bucket_policy(**PHOTOS, Policy=json.dumps({"Statement": statement}))
    with contextlib.closing(raw_client(server)) as raw:

        def visit(path, **headers):
            answer = raw.unsigned("GET", path, headers)
            return answer.status, answer.headers.get("location")

        yield visit


def configure(s3, configuration):
    s3.put_bucket_website(**PHOTOS, WebsiteConfiguration=configuration)
    stored = s3.get_bucket_website(**PHOTOS)
    del stored["ResponseMetadata"]
    assert stored == configuration


def test_an_object_redirects_visitors_of_a_website_but_not_sdks(s3, visit):
    s3.put_object(**PHOTOS, Key="old", Body=b"meow", WebsiteRedirectLocation="/new page")
    s3.put_object(**PHOTOS, Key="away", WebsiteRedirectLocation="https://example.com/a?b=c")
    assert visit("/photos/old") == (200, None)
    configure(s3, INDEX)
    assert visit("/photos/old") == (301, "/photos/new%20page")
    assert visit("/old", host="photos.localhost") == (301, "/new%20page")
    assert visit("/photos/away") == (301, "https://example.com/a?b=c")
    response = s3.get_object(**PHOTOS, Key="old")
    assert (response["Body"].read(), response["WebsiteRedirectLocation"]) == (b"meow", "/new page")


def test_a_copy_does_not_inherit_the_redirect(s3):
    s3.put_object(**PHOTOS, Key="old", WebsiteRedirectLocation="/new")
    s3.copy_object(**PHOTOS, Key="copy", CopySource="photos/old")
    assert "WebsiteRedirectLocation" not in s3.head_object(**PHOTOS, Key="copy")


@pytest.mark.parametrize(
    ("location", "code"),
    [("new", "InvalidArgument"), ("/" * 2048, ""), ("/" * 2049, "InvalidArgument")],
    ids=["relative", "longest", "too long"],
)
def test_a_redirect_is_a_path_or_url_of_up_to_2_kib(s3, location, code):
    assert error_of(s3.put_object, **PHOTOS, Key="k", WebsiteRedirectLocation=location) == code


def test_all_requests_can_be_redirected_until_the_website_is_deleted(s3, visit):
    configure(s3, {"RedirectAllRequestsTo": {"HostName": "example.com", "Protocol": "https"}})
    assert visit("/photos/a/b%20c%3F%0D%0A") == (301, "https://example.com/a/b%20c%3F%0D%0A")
    assert visit("/photos/") == (301, "https://example.com/")
    s3.delete_bucket_website(**PHOTOS)
    assert visit("/photos/a") == (404, None)
    assert error_of(s3.get_bucket_website, **PHOTOS) == "NoSuchWebsiteConfiguration"


def test_the_first_matching_routing_rule_applies(server, s3, visit):
    rules = [
        {"Condition": {"KeyPrefixEquals": "docs/"}, "Redirect": {"ReplaceKeyPrefixWith": "help/"}},
        {
            "Condition": {"HttpErrorCodeReturnedEquals": "404"},
            "Redirect": {"HostName": "app.test", "HttpRedirectCode": "302", "ReplaceKeyWith": "#/"},
        },
    ]
    configure(s3, INDEX | {"RoutingRules": rules})
    s3.put_object(**PHOTOS, Key="index.html")
    assert visit("/photos/docs/") == (301, f"{server.url}/photos/help/")
    assert visit("/photos/missing") == (302, "http://app.test/#/")
    assert visit("/photos/") == (200, None)


def routing(redirect, count=1, **rule):
    return INDEX | {"RoutingRules": [{"Redirect": redirect, **rule}] * count}


@pytest.mark.parametrize(
    ("configuration", "code"),
    [
        (INDEX | {"RedirectAllRequestsTo": {"HostName": "a"}}, "InvalidArgument"),
        ({"RoutingRules": [{"Redirect": {"HostName": "a"}}]}, "InvalidArgument"),
        (routing({"Protocol": "ftp"}), "InvalidRequest"),
        (routing({"HttpRedirectCode": "200"}), "InvalidRequest"),
        (routing({"ReplaceKeyWith": "a", "ReplaceKeyPrefixWith": "b"}), "InvalidRequest"),
        (routing({"HostName": "a"}, Condition={}), "InvalidRequest"),
        (routing({"HostName": "a"}, 50), ""),
        (routing({"HostName": "a"}, 51), "InvalidRequest"),
    ],
)
def test_an_invalid_website_configuration_is_rejected(s3, configuration, code):
    assert error_of(s3.put_bucket_website, **PHOTOS, WebsiteConfiguration=configuration) == code


def test_an_error_document_with_an_invalid_key_is_InvalidArgument(s3):
    pages = INDEX | {"ErrorDocument": {"Key": "../other/404.html"}}
    error = error_of(s3.put_bucket_website, **PHOTOS, WebsiteConfiguration=pages)
    assert error == "InvalidArgument"
    assert error_of(s3.get_bucket_website, **PHOTOS) == "NoSuchWebsiteConfiguration"
