"""Answers many of the web console's small questions in one request.

A proxy could cache or alter single reads, so they travel in the body of a POST.
"""

import json
import re
import time
from dataclasses import replace
from http.client import responses
from typing import Any, cast

from zs3 import (
    MAX_HEAD_BYTES,
    SENT,
    Connection,
    Request,
    Response,
    S3Error,
    Service,
    WireBody,
    authenticate,
    http_date,
    open_body,
    split_query,
    unix_time,
    when,
)

from ..storage.nodes import node_of
from .own_paths import claim_own_path

MAX_CHECKS = 100  # in one request
# The reads that can be checks, as (method, pattern of the target). None has a large response.
CHECK_TARGETS = (
    ("HEAD", r"/[^?]+(\?versionId=[^&]*)?"),
    ("GET", r"/[^?]+\?tagging=(&versionId=[^&]*)?"),
    ("GET", r"/[^?/]+\?policy="),
    ("GET", r"/[^?/]+\?encoding-type=url&max-keys=10&prefix=[^&]*&versions="),
    ("GET", r"/[^?/]+\?delimiter=&encoding-type=url&list-type=2&max-keys=1&prefix=[^&]*"),
)


@when(lambda t: t.parameters == ("x-zs3-ask",) and "authorization" in t.headers)
def answer_checks(service: Service, request: Request) -> Response | None:
    """POST /?x-zs3-ask=1: serve several of the console's reads, and return the responses as JSON.

    Proxies cache and alter the requests for a file's own URL, but not the body of a POST.
    """
    if (request.method, request.path, request.bucket) != ("POST", "/", ""):
        return None
    authenticate(request, unix_time())
    body = open_body(request).read_all(MAX_CHECKS * MAX_HEAD_BYTES)
    if body.count(b"\n") >= MAX_CHECKS:
        raise S3Error("InvalidRequest", f"A request can have at most {MAX_CHECKS} checks.")
    checks = [parse_check(request, line) for line in body.decode("latin-1").split("\n")]
    answers = []
    for check in checks:
        # They share one quorum read.
        with node_of(service.store).reading(request.began, lambda: None):
            answers.append(serve_check(check))
        if answers[-1]["status"] == 503:
            break  # each of the others might wait just as long, so the console sends them again
    headers = {"Content-Type": "application/json", "Cache-Control": "no-store"}
    return Response(200, headers, json.dumps(answers).encode())


def parse_check(post: Request, line: str) -> Request:
    """Return the read for a line "TARGET PLAN", with the POST's client. Raises InvalidRequest."""
    target, _, plan = line.partition(" ")
    methods = [method for method, pattern in CHECK_TARGETS if re.fullmatch(pattern, target)]
    if methods and len(line) < MAX_HEAD_BYTES and re.fullmatch("[!-~]+ [!-~]*", line):
        path, _, query = target.partition("?")
        headers = post.headers | {"content-length": "0", "x-zs3-plan": plan}
        check = replace(post, method=methods[0], path=path, raw_query=query, headers=headers)
        check.query = dict(split_query(query))
        check.wire = WireBody(post.wire.connection, 0)
        claim_own_path(check)
        if not check.is_own:
            return check
    raise S3Error("InvalidRequest", "Each line must be a check: a read, a space and a plan.")


def serve_check(check: Request) -> dict[str, Any]:
    """Serve, log and count a read as if it had been sent alone, and return its response."""
    connection = cast(Connection, check.wire.connection)
    check = replace(check, id=connection.server.new_id(), began=time.monotonic())
    response = connection.respond(check)
    body = b"" if check.method == "HEAD" else cast(bytes, response.body)
    connection.server.log(check, response, len(body), time.monotonic() - check.began)
    for run in check.steps.get(SENT, ()):
        run(check, response, len(body))
    date = http_date(int(check.settings.now()))
    return {
        "status": response.status,
        "statusText": responses.get(response.status, ""),
        "headers": response.headers | {"Content-Length": str(response.length), "Date": date},
        "text": body.decode(),
    }
