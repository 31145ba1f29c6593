"""No route, own path or step gives a client more than its rights. See support/access_matrix.py."""

import re
import sys

import pytest

import zs3
from fuzz.examples import ADMIN_REQUESTS, PEER_MESSAGES, Example
from support.access_matrix import (
    EXTENSIONS,
    OUTSIDERS,
    SERVERS,
    access_matrix,
    is_denied,
    samples_of,
    tables_of,
)
from support.signatures import basic_authorization

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="it includes a cluster node")

ANYONE = None
SCRAPERS = {"root", "writer", "reader", "tenant"}  # with basic authentication
METRICS = [f"/minio/v2/metrics/{name}" for name in ("bucket", "cluster", "node")]
HEALTH = [f"/minio/health/{name}" for name in ("live", "ready", "cluster", "cluster/read")]
UNSUPPORTED = {"/minio/admin/": 501, "/minio/admin/v3/": 501, "/minio/admin/v4/": 426}
FOR_ONE_SERVER = re.compile(r"/(datausageinfo|info|service|set-config-kv)(\?|$)")
ADMIN_PATHS = {sample.line.split()[1].partition("?")[0] for sample in ADMIN_REQUESTS}
# Any other row of Api.own_routes or Api.health_paths -> who may use it.
BACKUP_PATHS = ("/_zs3/blocks/", "/_zs3/key-fingerprint")
# For those who may ask. No node has that block, and that removal names no node.
STATUSES = UNSUPPORTED | {"/_zs3/blocks/": 503, "/_zs3/removal": 400}
OWN_PATHS = {
    **dict.fromkeys([*HEALTH, "/_zs3/health", "/_zs3/ready", "/_localstack/health"], ANYONE),
    **dict.fromkeys(["/_localstack/init", "/_localstack/init/ready"], ANYONE),
    **dict.fromkeys(["/_zs3/ping", "/_zs3/peers", *UNSUPPORTED], ANYONE),
    **dict.fromkeys([*METRICS, "/_zs3/metrics", "/_zs3/usage"], SCRAPERS),
    **dict.fromkeys(["/_zs3/status", "/_zs3/lost", *BACKUP_PATHS], frozenset(["root"])),
    "/_zs3/removal": frozenset(["root"]),
    "/_zs3/quota": frozenset(["root"]),
    "/_zs3/providers/": frozenset(["root"]),  # anyone, with the default credentials
    "/_zs3/": set(),  # only nodes
}
# The other paths need only a GET.
OWN_SAMPLES = {
    "/_zs3/": Example("POST /_zs3/hello", "{}"),
    "/_zs3/removal": Example("PUT /_zs3/removal"),
    "/_zs3/quota": Example("PUT /_zs3/quota?bucket=site&size=1G"),
    "/_zs3/providers/": Example(f"GET /_zs3/providers/{'0' * 64}"),
    "/_zs3/blocks/": Example(f"GET /_zs3/blocks/{'0' * 64}"),
    **{path: Example(f"GET {path}heal", "", {"user-agent": "madmin"}) for path in UNSUPPORTED},
}
CLUSTER_PATHS = {"/_zs3/", "/_zs3/lost", "/_zs3/peers", "/_zs3/ping", "/_zs3/providers/"}
CLUSTER_PATHS.update(BACKUP_PATHS, ["/_zs3/removal"])
# These steps run before authentication. A new step could serve a path that is in no table.
EARLY_STEPS = {
    "answer_checks",  # see console/test_checks.py
    "trim_url",  # it never responds
    "answer_control", "answer_form", "answer_health", "answer_own_path", "answer_sts",
    "check_readiness",
    "authenticate_query", "check_host", "find_index", "find_origin", "require_signed_headers",
    "show_page", "use_host", "use_other_address", "accept_empty_parameters", "follow_link",
}  # fmt: skip


def test_every_route_and_own_path_has_a_sample():
    api = tables_of(*EXTENSIONS)
    assert {route for route, _ in samples_of(api)} == set(api.routes.values())
    assert {*api.own_routes, *api.health_paths} == OWN_PATHS.keys() | ADMIN_PATHS
    assert {step.__name__ for step in api.steps_of(zs3.RECEIVED)} <= EARLY_STEPS


def test_a_new_route_without_a_sample_fails():
    api = zs3.API.copy()
    api.add_routes(zs3.Route.of("PutBucketNews", "PUT /bucket?news", zs3.create_bucket))
    with pytest.raises(AssertionError, match="PutBucketNews has no sample"):
        list(samples_of(api))


def check_admin_api(matrix, is_cluster: bool) -> None:
    for sample in ADMIN_REQUESTS:
        is_served = not (is_cluster and FOR_ONE_SERVER.search(sample.line))
        for user in matrix.users.keys() - {"root"}:
            assert matrix.send(user, sample, "site").error == "AccessDenied", (sample.line, user)
        answer = matrix.send("root", sample, "site")
        assert answer.status in ((200, 204) if is_served else (501,)), (sample.line, answer)


def check_own_path(matrix, path: str, is_served: bool) -> None:
    sample = OWN_SAMPLES.get(path, Example(f"GET {path}"))
    admitted = OWN_PATHS[path]
    for user in ["anonymous"] if admitted is ANYONE else matrix.users:
        if admitted is SCRAPERS and user != "anonymous":
            headers = basic_authorization(matrix.users[user])
            answer = matrix.send("anonymous", sample._replace(headers=headers))
        else:
            answer = matrix.send(user, sample)
        if not is_served:
            assert answer.status in (403, 404), (path, user)
        elif admitted is ANYONE or user in admitted:
            assert answer.status == STATUSES.get(path, 200), (path, user)
        else:
            assert is_denied(answer), (path, user)
        assert user not in OUTSIDERS or b"payroll" not in answer.body, (path, user)


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize("kind", SERVERS)
@pytest.mark.timeout(600)
def test_nobody_gets_more_than_their_rights(kind, tmp_path):
    with access_matrix(kind, tmp_path) as matrix:
        if "users" in SERVERS[kind]:
            check_admin_api(matrix, is_cluster=kind == "cluster")
        for path in sorted({*matrix.api.own_routes, *matrix.api.health_paths} - ADMIN_PATHS):
            check_own_path(matrix, path, is_served=kind == "cluster" or path not in CLUSTER_PATHS)
        matrix.check_decisions()
        matrix.check_secrecy()
        matrix.check_bucket_names()
        matrix.check_other_names()
    assert not matrix.findings, "\n".join(matrix.findings)


@pytest.mark.slow
def test_the_cluster_checks_the_signature_of_every_message_between_nodes(tmp_path):
    """A page's row must not intercept a message of the same name, such as `lost`."""
    with access_matrix("cluster", tmp_path) as matrix:
        for name in PEER_MESSAGES:
            answer = matrix.send("root", Example(f"POST /_zs3/{name}", "{}"))
            assert answer.status == 403 and b"cluster secret" in answer.body, name


# Source that makes functions of zs3 accept any name, but only when certain functions call them.
UNCHECKED = """
import traceback
def unchecked(check):
    callers = lambda: {{frame.f_code.co_name for frame, _ in traceback.walk_stack(sys._getframe())}}
    return lambda name: (".." in name and {callers!r} & callers()) or check(name)
for name in {names!r}:
    setattr(zs3, name, unchecked(getattr(zs3, name)))
"""
WRONG_ACTION = """
key = "PUT", zs3.BUCKET, frozenset(["cors"])
zs3.API.routes[key] = zs3.API.routes[key]._replace(action="PutObject")
"""
# A bug -> the source that plants it, the check that must find it, and the finding.
BUGS = {
    "an error document names any file": (
        UNCHECKED.format(
            callers={"requested_website", "show_error_document"}, names=["check_key", "is_path"]
        ),
        "check_other_names",
        "private text: anonymous",
    ),
    "a rejected bucket name is looked up": (
        UNCHECKED.format(callers={"show_permissions"}, names=["is_bucket_name"]),
        "check_bucket_names",
        "a path left its bucket",
    ),
    "a route has the wrong action": (WRONG_ACTION, "check_decisions", "wrong decision: writer"),
    "a step runs for rejected requests": (
        "zs3.API.add_steps(zs3.ANSWERED, find_name('show_version'))",
        "check_secrecy",
        "revealed bucket",
    ),
}


@pytest.mark.heavy
@pytest.mark.parametrize("bug", BUGS)
def test_the_matrix_finds_a_planted_bug(bug, tmp_path):
    change, check, expected = BUGS[bug]
    with access_matrix("built-in", tmp_path, change) as matrix:
        getattr(matrix, check)()
    assert expected in "\n".join(matrix.findings)
