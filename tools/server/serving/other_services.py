"""Rejects requests for other AWS services and for MinIO's admin API, in their own formats."""

import json
import re

from zs3 import HOST_ID, Request, Response, S3Error, Service, Traits, document, visible, when, xml


def other_error(request: Request, code: str, message: str = "") -> Response:
    """Return an error in the XML format of other AWS services: S3 Control, STS and EC2.

    EC2 clients look for the `Errors` element.
    """
    error = S3Error(code, message)
    fields = xml(Code=error.code, Message=visible(error.message))
    response = document(
        "ErrorResponse",
        Error=fields,
        Errors=xml(Error=fields),
        RequestId=request.id,
        HostId=HOST_ID,
    )
    return Response(error.status, response.headers, response.body, error.code)


@when(lambda t: "x-amz-account-id" in t.headers)
def answer_control(service: Service, request: Request) -> Response | None:
    """Reject a request to S3 Control, so that clients fall back to the S3 operation."""
    is_control = request.path.startswith("/v20180820/")  # the path prefix of the S3 Control API
    return other_error(request, "MethodNotAllowed") if is_control else None


def refuse_minio_admin(service: Service, request: Request) -> None:
    """Reject `mc admin`, whose requests look like uploads to a bucket named minio."""
    if "quota" in request.path:
        hint = "Use `zs3 quota`, or start zs3 with --extension=users,usage."
    elif re.search("user|polic|account|group|idp|key", request.path):
        user = request.query.get("accessKey") or "ACCESS_KEY"
        hint = (
            f"To add a user, add an entry to --acl, such as writer:{user}:SECRET_KEY, or"
            f" reader@BUCKET:{user}:SECRET_KEY for read-only access to one bucket. For finer"
            " permissions, use a bucket policy. Or start zs3 with --extension=users."
        )
    else:
        hint = "Use `zs3 status` to see the server's state."
    raise S3Error("NotImplemented", f"zs3 does not support MinIO's admin API. {hint}")


def may_be_other_service(traits: Traits) -> bool:
    """Return whether a request could be meant for another AWS service."""
    has_hash = "x-amz-content-sha256" in traits.headers  # as a signed S3 request always does
    return traits.method == "POST" or ("authorization" in traits.headers and not has_hash)


@when(may_be_other_service)
def refuse_service(service: Service, request: Request, response: Response) -> None:
    """Reject a request for another AWS service, in an error format that its SDK can show.

    AWS_ENDPOINT_URL sends the requests of every service to this server. The signature's scope names
    the service, but STS also receives unsigned form posts.
    """
    scope = re.search(r"/([\w-]+)/aws4_request", request.header("authorization"))
    is_form = request.header("content-type").startswith("application/x-www-form-urlencoded")
    unsigned_name = "sts" if is_form and not request.bucket else "s3"
    name = scope[1] if scope else unsigned_name
    if not response.error or name.startswith("s3"):
        return
    hint = " For AssumeRole, use --extension=temporary-keys." if name == "sts" else ""
    text = (
        f"This server implements only S3, not {name}. Set AWS_ENDPOINT_URL_S3 instead of"
        " AWS_ENDPOINT_URL, so that other services keep their endpoints."
        + request.settings.api.add_advice(hint)
    )
    error = other_error(request, "NotImplemented", text)
    response.status = error.status
    response.error = error.error
    response.body = error.body
    if not is_form:
        response.headers |= {"Content-Type": "application/json", "x-amzn-errortype": error.error}
        response.body = json.dumps({"__type": error.error, "message": text}).encode()
