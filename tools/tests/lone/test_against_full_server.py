"""The lone file responds as the full server does, or refuses and names the feature that it lacks.

The operations come from the lone file's routes, and their members from botocore's model of S3."""

import random
import re

import pytest

from support.docs import read
from support.servers import ACL, Server, lone_server
from tools.tests.lone.calls import ORIGIN, ROUTED, UNROUTED, WAYS, ways_of
from tools.tests.lone.differences import CONFLICT, MISSING
from tools.tests.lone.generated_calls import (
    ETAG,
    calls_with_each_member,
    calls_with_each_value,
    calls_with_stray_headers,
    random_call,
    usual_call,
)
from tools.tests.lone.pair import Pair

OPTIONS = ACL, "--min-part-size=5", "--quiet"
# With the web console, the full server would put HTML objects into a sandbox.
FULL_OPTIONS = "--workers=1", "--no-page", "--extension=object-lock"
LONG = "CompleteMultipartUpload", "CopyObject", "CreateMultipartUpload", "PutObject"  # many members


@pytest.fixture(scope="module")
def servers(request, tmp_path_factory):
    options = *OPTIONS, *getattr(request, "param", ())
    first, second = (tmp_path_factory.mktemp(name) / "data" for name in ("lone", "full"))
    with (
        lone_server(*options, data=first) as lone,
        Server(*options, *FULL_OPTIONS, data=second) as full,
    ):
        yield lone, full


@pytest.fixture
def pair(servers, closing):
    return Pair(*(closing(server.client()) for server in servers))


def assert_alike(pair, calls, is_history=False):
    for call in calls:
        pair.compare(call)
        if not is_history:
            pair.clear_the_way()
    if pair.faults:
        pytest.fail("\n".join(pair.faults), pytrace=False)


@pytest.mark.parametrize(
    "operation",
    [pytest.param(name, marks=[pytest.mark.slow] * (name in LONG)) for name in ROUTED],
)
def test_each_member_has_the_same_effect(pair, operation):
    assert_alike(pair, calls_with_each_member(operation))


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
def test_each_way_to_send_a_request_has_the_same_effect(pair, way):
    assert_alike(pair, (usual_call(name, way) for name in ROUTED if way in ways_of(name)))


@pytest.mark.slow
def test_each_other_operation_is_refused_by_name(pair):
    assert_alike(pair, map(usual_call, UNROUTED))


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("operation", "way"), [(operation, way) for operation in ROUTED for way in ways_of(operation)]
)
def test_each_value_has_the_same_effect(pair, operation, way):
    assert_alike(pair, calls_with_each_value(operation, way))


@pytest.mark.heavy
@pytest.mark.parametrize("operation", ROUTED)
def test_the_headers_of_other_operations_have_the_same_effect(pair, operation):
    assert_alike(pair, calls_with_stray_headers(operation))


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize("seed", range(40))
def test_a_history_has_the_same_effects(pair, seed):
    rng = random.Random(seed)
    assert_alike(pair, (random_call(rng, pair.uploads()) for _ in range(150)), is_history=True)


def test_a_bad_header_in_a_missing_bucket_gets_the_same_error(pair):
    assert_alike(pair, [usual_call("PutObject", Bucket="missing", ChecksumXXHASH64="text")])


def test_a_write_during_a_conditional_upload_causes_no_other_difference(pair):
    calls = usual_call("PutObject"), usual_call("CompleteMultipartUpload", IfMatch=ETAG)
    assert_alike(pair, calls, is_history=True)


@pytest.mark.parametrize("row", MISSING, ids=lambda row: row.feature)
def test_only_the_full_server_has_each_missing_feature(pair, row):
    assert (pair.compare(row.example), pair.faults) == (row, [])


def test_the_manual_lists_exactly_the_missing_features():
    text = re.sub(r"\[(.*?)\]\(.*?\)", r"\1", read("docs/guides/appliances.md")).replace("`", "")
    rows = re.findall(r"(?m)^\| (?!Web console)(.*) \| No \|", text)  # that row has no S3 feature
    listed = [feature.lower() for row in rows for feature in row.split(", ")]
    assert sorted(listed) == sorted([CONFLICT.lower(), *(row.feature.lower() for row in MISSING)])


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize(
    "servers",
    [[f"--cors-origin={origin}"] for origin in (ORIGIN, "*", "https://other.example")],
    ids="".join,
    indirect=True,
)
def test_a_page_gets_the_same_responses_with_cors_origin(pair):
    assert pair.compare(usual_call("PutObject", "preflight")) is None  # it needs no CORS rules
    ways = "page", "preflight"
    assert_alike(pair, (usual_call(operation, way) for operation in ROUTED for way in ways))
