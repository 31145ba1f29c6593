"""The answers to requests for bucket features that are always off."""

from __future__ import annotations

from zs3 import (
    ANY_ELEMENTS,
    BUCKET_CONFIGURATIONS,
    EMPTY_LIST,
    Request,
    Response,
    S3Error,
    Store,
    configuration_name,
    parse_xml,
)


def put_default_configuration(store: Store, request: Request) -> Response:
    """Accept a configuration that leaves an unsupported feature off. Raises NotImplemented."""
    store.stat_bucket(request.bucket)
    name = configuration_name(request)
    root, content, _ = BUCKET_CONFIGURATIONS[name]
    tree = parse_xml(request.body.read_all(), root, ANY_ELEMENTS)
    sent = "".join(f"<{node.tag}>{node.text}</{node.tag}>" for node in tree)
    is_off = sent == content or (name, sent) == ("accelerate", "<Status>Suspended</Status>")
    if is_off and tree.find("*/*") is None:
        return Response(200)
    if name == "notification":
        raise S3Error("NotImplemented", "Event notifications need --extension=events.")
    raise S3Error("NotImplemented", f"This ?{name} configuration is not supported.")


def delete_missing_configuration(store: Store, request: Request) -> Response:
    """Answer, as S3 does, a request to delete a configuration that no bucket can have."""
    store.stat_bucket(request.bucket)
    if BUCKET_CONFIGURATIONS[configuration_name(request)][1] == EMPTY_LIST:
        raise S3Error("NoSuchConfiguration")
    return Response(204)


def get_missing_object_lock(store: Store, request: Request) -> Response:
    """Raise the error that S3 returns for ?retention and ?legal-hold without Object Lock."""
    store.stat_object(request.bucket, request.key)
    raise S3Error("InvalidRequest", "Bucket is missing Object Lock Configuration")
