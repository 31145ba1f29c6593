"""GetObjectAttributes."""

from dataclasses import replace

from zs3 import (
    STORAGE_CLASS,
    ObjectInfo,
    Request,
    Response,
    S3Error,
    Store,
    Xml,
    authorize,
    checksum_fields,
    document,
    http_date,
    page_limit,
    parse_integer,
    xml,
)


def get_object_attributes(store: Store, request: Request) -> Response:
    """GET /bucket/key?attributes: return the attributes that x-amz-object-attributes names.

    Raises InvalidArgument.
    """
    authorize(store, request, "GetObject")
    wanted = {name.strip() for name in request.header("x-amz-object-attributes").split(",")}
    info = store.stat_object(request.bucket, request.key).as_found()
    has_parts = "ObjectParts" in wanted and info.parts
    bare = {name: value.partition("-")[0] for name, value in info.checksums.items()}
    checksum = xml(**checksum_fields(replace(info, checksums=bare)))  # without the -N suffix
    attributes = {
        "ETag": info.etag,
        "Checksum": checksum or None,
        "ObjectParts": object_parts(request, info) if has_parts else None,
        "StorageClass": info.headers.get(STORAGE_CLASS, "STANDARD"),
        "ObjectSize": info.size,
    }
    if not wanted <= attributes.keys():
        names = ", ".join(attributes)
        raise S3Error("InvalidArgument", f"x-amz-object-attributes must be one or more of {names}.")
    shown = {name: value for name, value in attributes.items() if name in wanted}
    response = document("GetObjectAttributesResponse", **shown)
    response.headers["Last-Modified"] = http_date(int(info.modified))
    return response


def object_parts(request: Request, info: ObjectInfo) -> Xml:
    """Render a page of <ObjectParts>. As in S3, parts without checksums are only counted."""
    limit = page_limit(request.header("x-amz-max-parts"), "x-amz-max-parts")
    marker = request.header("x-amz-part-number-marker") or "0"
    after = parse_integer(marker, "x-amz-part-number-marker", 0, 2**31 - 1)
    if not (algorithm := next(iter(info.checksums), "")):
        return xml(PartsCount=len(info.parts))
    shown = [
        xml(PartNumber=number, Size=part.size, **{f"Checksum{algorithm}": part.checksum})
        for number, part in enumerate(info.parts[after : after + limit], after + 1)
    ]
    return xml(
        PartsCount=len(info.parts),
        PartNumberMarker=after,
        NextPartNumberMarker=min(after + limit, len(info.parts)),
        MaxParts=limit,
        IsTruncated=after + limit < len(info.parts),
        Part=shown,
    )
