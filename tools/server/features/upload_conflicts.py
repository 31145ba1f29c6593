"""What conditional writes need besides their condition: a permission, and no concurrent change."""

from zs3 import (
    CONDITIONS,
    CONFIGURATIONS,
    ERRORS,
    NO_CONDITION,
    UPLOADS,
    ObjectInfo,
    Places,
    Request,
    S3Error,
    Service,
    Store,
    authorize,
    existing,
    when,
    write_condition,
)

EXISTED = "zs3-existed"  # a stored header of an upload; see note_existing
ERRORS["ConditionalRequestConflict"] = (
    409,
    "The conditional request cannot succeed due to a conflicting operation against this resource.",
)


@when(lambda t: t.method not in ("GET", "HEAD") and "if-match" in t.headers)
def check_condition(service: Service, request: Request) -> None:
    """Raise AccessDenied for If-Match with an ETag if the client may not read the object."""
    if request.key and request.headers["if-match"] != "*":
        authorize(service.store, request, "GetObject")


@when(lambda t: t.method in ("PUT", "DELETE") and not CONDITIONS.isdisjoint(t.headers))
def refuse_condition(service: Service, request: Request) -> None:
    """Raise NotImplemented for a conditional change of an object's tags, ACL or Object Lock.

    minio-go can send such a condition, which must not be ignored (RFC 9110, 13.1.1).
    """
    is_setting = request.key and not CONFIGURATIONS.isdisjoint(request.query)
    if is_setting and write_condition(request) != NO_CONDITION:
        raise S3Error("NotImplemented", f"A condition on {request.operation} is not supported.")


@when(lambda t: t.method == "POST" and "uploads" in t.parameters)
def note_existing(service: Service, request: Request) -> None:
    """Record in a new upload whether its key already has an object, for check_conflict."""
    found = existing(service.store.stat_object, request.bucket, request.key)
    request.headers[EXISTED] = "true" if found else ""


def check_conflict(store: Store, request: Request, info: ObjectInfo, sources: Places) -> None:
    """Raise ConditionalRequestConflict if the object changed during a conditional upload.

    That is the case if, since the upload began, the object was overwritten (for If-Match) or
    deleted (for If-None-Match). Also raises PreconditionFailed or NoSuchKey.
    """
    existed = info.headers.pop(EXISTED, "")
    if sources[0][0] != UPLOADS:  # a repetition: the first request has met the condition
        return
    has_etag = "if-match" in request.headers
    if has_etag or (existed and "if-none-match" in request.headers):
        current = existing(store.stat_object, request.bucket, request.key)
        if has_etag:
            write_condition(request).check(current)
        now = request.settings.now()
        if not current or (has_etag and info.modified < current.modified <= now):
            raise S3Error("ConditionalRequestConflict", Key=request.key)
