"""Record what an admin, a limited key and an anonymous client get from a server."""

import contextlib
import re

from support.client import Client
from support.signatures import ADMIN, key_path, query_string
from tools.tests.commands.convert.moving import LIMITED, versions_of

BUCKET_QUERIES = (
    "", "list-type=2", "delimiter=%2F", "versions", "versioning", "acl", "policy", "tagging",
    "cors", "website", "lifecycle", "object-lock", "location",
)  # fmt: skip
OBJECT_QUERIES = ("", "partNumber=2", "tagging", "acl", "attributes", "retention", "legal-hold")
HEADERS = {
    "x-amz-checksum-mode": "ENABLED",
    "x-amz-object-attributes": "ETag,Checksum,ObjectParts,ObjectSize",
}
OF_THE_REQUEST = ("date", "x-amz-request-id", "x-amz-id-2", "connection")


def essence(answer):
    """Return a response without what differs between any two requests."""
    headers = {name: text for name, text in answer.headers.items() if name not in OF_THE_REQUEST}
    return answer.status, headers, re.sub(rb"<(RequestId|HostId)>.*?</\1>", b"", answer.body)


def requests_for(admin, missing_keys):
    """Yield (bucket, key, version, query) for everything that a server has."""
    yield "", "", "", ""
    for bucket in admin.service().ok().texts("Buckets/Bucket/Name"):
        admin.bucket = bucket
        yield from ((bucket, "", "", query) for query in BUCKET_QUERIES)
        versions = [(key, version) for key, version, _ in versions_of(admin)]
        keys = sorted({*missing_keys, *(key for key, _ in versions)})
        for key, version in [*((key, "") for key in keys), *versions]:
            yield from ((bucket, key, version, query) for query in OBJECT_QUERIES)


def answers(port, missing_keys=(), credentials=(ADMIN, LIMITED, None)):
    """Return each response by (access key, bucket, key, version, query). None is anonymous."""
    with contextlib.closing(Client([port])) as admin:
        requests = list(requests_for(admin, missing_keys))
    seen = {}
    for credential in credentials:
        with contextlib.closing(Client([port], "", credential or ADMIN)) as s3:
            for bucket, key, version, query in requests:
                path = key_path(bucket, key) if key else f"/{bucket}"
                names = [query, version and query_string({"versionId": version})]
                text = "&".join(filter(None, names))
                if credential:
                    answer = s3.request("GET", path, text, headers=HEADERS)
                else:
                    answer = s3.unsigned("GET", f"{path}?{text}" if text else path, HEADERS)
                seen[credential and credential[1], bucket, key, version, query] = essence(answer)
    return seen


def differences(before, after):
    """Return the requests with different responses, and both responses."""
    requests = sorted(before.keys() | after.keys(), key=repr)
    pairs = {request: (before.get(request), after.get(request)) for request in requests}
    return {request: pair for request, pair in pairs.items() if pair[0] != pair[1]}
