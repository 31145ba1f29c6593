"""Recognizes and routes requests for the server's own paths, such as /_zs3/status."""

import re

from zs3 import Request, Response, S3Error, Service, Traits, host_bucket, is_anonymous_read, when

from ..api import api_of
from ..storage.guards import check_data_directory
from ..storage.nodes import node_of

STATUS_PATH = "/_zs3/status"  # see status_report.py


# MinIO's admin API has these query parameters, and no S3 request for an object does.
_ADMIN_PARAMETERS = frozenset(
    ("accessKey", "action", "bucket", "group", "listType", "name", "policy", "policyName", "user")
)


def _is_minio_admin(request: Request) -> bool:
    """Return whether a request below /minio/admin/ cannot be meant for an object.

    MinIO's admin clients sign without a region by default, which S3 clients never do. The extension
    users recognizes the remaining requests by their routes.
    """
    signature = request.header("authorization")
    is_foreign = "//s3/aws4_request" in signature or not _ADMIN_PARAMETERS.isdisjoint(request.query)
    if signature and is_foreign and re.match(r"/minio/admin/v\d+/", request.path):
        return True
    return "madmin" in request.header("user-agent")  # the library of mc, which has no S3 requests


def is_own_path(request: Request) -> bool:
    """Return whether a request is a health check, an admin request, or for a path such as /_zs3/.

    The same paths can name objects: in the bucket minio, or in the bucket that the host names.
    """
    names = tuple(request.headers), tuple(request.query)
    traits = Traits(request.settings, request.method, request.header("host"), False, *names)
    if request.path in request.settings.api.health_paths and is_anonymous_read(traits):
        return True
    if request.path.startswith("/minio/admin/"):
        return _is_minio_admin(request)
    return request.path.startswith("/_") and not host_bucket(request)


def claim_own_path(request: Request) -> None:
    """Decide, before any step runs, whether a request is for the server instead of a bucket."""
    request.is_own = any(is_own(request) for is_own in api_of(request.settings).own_paths)
    if request.is_own and request.bucket == "minio":  # no step may look it up as a bucket
        request.bucket = ""
        request.key = ""


@when(lambda t: t.is_own)
def answer_own_path(service: Service, request: Request) -> Response | None:
    """Find a request's row in Api.own_routes, check who may use it, and respond."""
    routes = api_of(request.settings).own_routes
    path = request.path
    while path and path not in routes:
        path = path[: path.rfind("/", 0, -1) + 1]  # its parent, with the slash
    if not path:
        return None  # an extension may serve it with a step
    admit, respond = routes[path]
    admit(service, request)
    return respond(service, request)


def admit_anyone(service: Service, request: Request) -> None:
    """Admit clients without credentials."""


def admit_nodes(service: Service, request: Request) -> None:
    """Admit only messages of other nodes, which Store.internal verifies with the cluster's key."""
    if request.method != "POST" and not service.store.local_files:  # a page needs its own row
        raise S3Error("NoSuchKey", Key=request.path)


def answer_node(service: Service, request: Request) -> Response | None:
    """Pass a request to the cluster's store. A standalone server rejects it."""
    request.is_logged = False
    check_data_directory(request.settings)
    return node_of(service.store).internal(request)
