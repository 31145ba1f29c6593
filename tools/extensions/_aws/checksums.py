"""Amazon S3's checksums of multipart uploads and presigned POSTs, for test servers.

An upload that began without a checksum algorithm keeps no checksums of its parts, and its object
gets a CRC64NVME checksum (S3 "Checking object integrity for data uploads").
"""

from zs3 import (
    COMPOSITE,
    FULL_OBJECT,
    OWN_DIGESTS,
    ListedPart,
    ObjectInfo,
    Operation,
    PartInfo,
    Places,
    Request,
    Response,
    S3Error,
    Store,
    Upload,
    checksum_header,
    checksum_headers,
    declared_checksums,
    existing,
    parse_part_list,
    parse_range,
    read_checksum,
    requested_upload,
    when,
)

from .common import edit_document, is_test_server, on_test_servers, peek_body

DEFAULT_ALGORITHM = "CRC64NVME"

# --- Writes ---


@on_test_servers
def post_object(operation: Operation, store: Store, request: Request) -> Response:
    """Wrap PostObject to give the object the default checksum."""
    if request.body.wanted <= OWN_DIGESTS.keys():
        request.body.wanted.add(DEFAULT_ALGORITHM)
    return operation(store, request)


@on_test_servers
def upload_part(operation: Operation, store: Store, request: Request) -> Response:
    """Wrap UploadPart to name both algorithms if the part has another checksum than its upload."""
    expected = requested_upload(store, request).algorithm
    if expected and (others := request.body.wanted - OWN_DIGESTS.keys() - {expected}):
        raise S3Error(
            "InvalidRequest",
            f"Checksum Type mismatch occurred, expected checksum Type: {expected.lower()}, actual"
            f" checksum Type: {min(others).lower()}",
        )
    return operation(store, request)


def check_listed_checksums(upload: Upload, listed: list[ListedPart]) -> None:
    """Raise InvalidPart or BadDigest for the checksum of a part that the upload does not keep."""
    for number, etag, checksums in listed:
        algorithms = checksums.keys() - {"MD5"}  # every part has its MD5, as its ETag
        if algorithms and not upload.algorithm:
            hint = "To list the checksums of parts, create the upload with a checksum algorithm."
            names = {"UploadId": upload.id, "PartNumber": number, "ETag": etag}
            raise S3Error("InvalidPart", **names, Hint=hint)
        if upload.checksum_type == COMPOSITE and (others := algorithms - {upload.algorithm}):
            name = min(others).lower()
            text = f"The {name} you specified for part {number} did not match what we received."
            raise S3Error("BadDigest", text)


def check_declared_checksum(upload: Upload, request: Request) -> None:
    """Raise InvalidRequest or BadDigest unless a request's checksum headers suit its upload."""
    kind = request.header("x-amz-checksum-type").upper()
    if kind and kind != upload.checksum_type:
        raise S3Error(
            "InvalidRequest",
            f"The upload was created using the {upload.checksum_type or 'null'} checksum mode. The"
            " complete request must use the same checksum mode.",
        )
    for name, value in declared_checksums(request.headers).items():
        if not upload.checksum_type and "-" in value:  # S3 ignores it, having none for the parts
            del request.headers[checksum_header(name)]
        # Without a type, S3 takes the value for a composite checksum, if the algorithm has that.
        is_whole = kind or name == DEFAULT_ALGORITHM
        if upload.checksum_type == FULL_OBJECT and not (name == upload.algorithm and is_whole):
            raise S3Error(
                "BadDigest",
                f"The {upload.algorithm.lower()} you specified did not match the calculated"
                " checksum.",
                Hint=f"Send the {upload.algorithm} checksum with the checksum type {FULL_OBJECT}.",
            )


@on_test_servers
def complete_upload(operation: Operation, store: Store, request: Request) -> Response:
    """Wrap CompleteMultipartUpload to check its checksums against the upload's algorithm."""
    listed = parse_part_list(peek_body(request))
    if upload := existing(requested_upload, store, request):  # or it was completed before
        check_declared_checksum(upload, request)
        check_listed_checksums(upload, listed)
    return operation(store, request)


@when(is_test_server)
def add_default_checksum(store: Store, request: Request, info: ObjectInfo, parts: Places) -> None:
    """Give the object of a multipart upload the default checksum, if it has no other."""
    if info.checksums:
        return
    checksum = read_checksum(store, DEFAULT_ALGORITHM, parts)
    info.checksums = {DEFAULT_ALGORITHM: checksum}
    info.checksum_type = FULL_OBJECT
    if len(info.parts) == 1:  # reading the only part returns the object's checksum
        info.parts = (PartInfo(info.size, checksum),)


# --- Reads ---


@on_test_servers
def list_parts(operation: Operation, store: Store, request: Request) -> Response:
    """Wrap ListParts to omit the checksums of an upload without an algorithm."""
    has_algorithm = requested_upload(store, request).algorithm
    response = operation(store, request)
    return response if has_algorithm else edit_document(response, r"<(Checksum\w+)>[^<]*</\1>", "")


@on_test_servers
def get_attributes(operation: Operation, store: Store, request: Request) -> Response:
    """Wrap GetObjectAttributes to list parts only for a composite checksum."""
    response = operation(store, request)
    if store.stat_object(request.bucket, request.key).checksum_type != COMPOSITE:
        return edit_document(response, "(?<=</PartsCount>).*(?=</ObjectParts>)", "")
    return edit_document(response, "(?<=<NextPartNumberMarker>)[0-9]+(?!.*<Part>)", "0")


@when(lambda t: is_test_server(t) and {"range", "x-amz-checksum-mode"} <= {*t.headers})
def show_checksum(request: Request, info: ObjectInfo, headers: dict[str, str]) -> None:
    """Return the checksum for a range that covers the whole object."""
    is_asked = request.headers["x-amz-checksum-mode"].upper() == "ENABLED"
    if is_asked and parse_range(request.headers["range"], info.size) == (0, info.size):
        headers |= checksum_headers(info)
