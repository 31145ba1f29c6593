"""Valid requests, which the fuzzer changes. test_fuzz.py checks that they cover every operation.

The fuzzer replaces BUCKET, UPLOAD, VERSION and ETAG with the names of things that exist."""

import base64
import json
from typing import NamedTuple

from support.checksums import checksum, md5_base64
from support.signatures import READER
from support.users import MC_HEADERS, allow, deny, policy


class Example(NamedTuple):
    line: str  # such as PUT /BUCKET/k?tagging
    body: str = ""  # JSON, XML or plain text
    headers: dict[str, str] = {}


def element(name: str, *children: str, **fields: object) -> str:
    """Return an XML element with a child for each field, followed by `children`."""
    content = [*(f"<{tag}>{text}</{tag}>" for tag, text in fields.items()), *children]
    return f"<{name}>{''.join(content)}</{name}>"


# --- JSON documents ---

CONDITIONS = {
    "IpAddress": {"aws:SourceIp": ["127.0.0.0/8", "::1/128"]},
    "DateLessThan": {"aws:CurrentTime": "2133-01-01T00:00:00.5Z"},
    "NumericLessThanIfExists": {"s3:max-keys": "5000", "s3:signatureAge": 600_000},
    "StringLikeIfExists": {"s3:prefix": ["${aws:username, 'k'}/*", "*"], "aws:Referer": "http*"},
    "StringNotEqualsIgnoreCase": {"s3:ExistingObjectTag/a": "c", "s3:x-amz-copy-source": "b/k"},
    "ArnNotLike": {"aws:PrincipalArn": "arn:aws:iam::1:user/b*"},
    "Bool": {"aws:SecureTransport": True},
    "Null": {"s3:RequestObjectTag/z": "true"},
}
RESOURCES = ["arn:aws:s3:::BUCKET", "arn:aws:s3:::BUCKET/*", "arn:aws:s3:::BUCKET/${aws:userid}"]
ALLOW = {"Effect": "Allow", "Action": ["s3:*"], "Resource": RESOURCES, "Condition": CONDITIONS}
DENY = {"Sid": "no", "Effect": "Deny", "NotAction": "s3:Get*", "NotResource": RESOURCES[:2]}
SESSION_POLICY = json.dumps({"Version": "2012-10-17", "Statement": [ALLOW, DENY]})
BUCKET_POLICY = json.dumps({
    "Version": "2012-10-17",
    "Id": "id",
    "Statement": [ALLOW | {"Principal": "*"}, DENY | {"Principal": {"AWS": [READER[1]]}}],
})  # fmt: skip

# --- XML documents ---

TAG = element("Tag", Key="a", Value="b")
TAGGING = element("Tagging", TagSet=TAG)
FILTER = element("Filter", element("And", TAG, Prefix="k"))
GRANTEE = element("Grantee", URI="http://acs.amazonaws.com/groups/global/AllUsers")
GRANT = element("Grant", GRANTEE, Permission="READ")
ACL = element("AccessControlPolicy", element("Owner", ID="id"), AccessControlList=GRANT)
TARGET_ARN = "arn:aws:s3:::target"
DESTINATION = element(
    "Destination", element("S3BucketDestination", Bucket=TARGET_ARN, Format="CSV")
)
CORS_RULE = element(
    "CORSRule", ID="id", AllowedOrigin="https://*.example", AllowedMethod="GET",
    AllowedHeader="x-*", ExposeHeader="ETag", MaxAgeSeconds=60,
)  # fmt: skip
EVENT_RULE = element(
    "QueueConfiguration", Id="id", Queue="arn:minio:sqs::hook:webhook", Event="s3:ObjectCreated:*",
    Filter=element("S3Key", element("FilterRule", Name="prefix", Value="k")),
)  # fmt: skip
ROUTING_RULE = element(
    "RoutingRule",
    element("Condition", KeyPrefixEquals="k", HttpErrorCodeReturnedEquals=404),
    element("Redirect", HostName="a.example", HttpRedirectCode=302, ReplaceKeyPrefixWith="b"),
)
WEBSITE = element("IndexDocument", Suffix="k") + element("ErrorDocument", Key="k")
LIFECYCLE_RULES = [
    element(
        "Rule", FILTER, ID="id", Status="Enabled", Expiration=element("Days", "400"),
        Transition=element("Days", "30") + element("StorageClass", "GLACIER"),
    ),
    element(
        "Rule", element("Filter", ObjectSizeGreaterThan=1), Status="Enabled",
        Expiration=element("Date", "2133-01-01T00:00:00.000Z"),
    ),
    element(
        "Rule",
        element("AbortIncompleteMultipartUpload", DaysAfterInitiation=7),
        element("NoncurrentVersionExpiration", NoncurrentDays=1),
        Filter="", Status="Enabled",
    ),
]  # fmt: skip
REPLICATION_RULE = element(
    "Rule", FILTER,
    element("Destination", Bucket=TARGET_ARN),
    element("DeleteMarkerReplication", Status="Disabled"),
    Status="Enabled", Priority=1,
)  # fmt: skip

# A bucket's sub-resource -> a document to put there.
CONFIGURATIONS = {
    "accelerate": element("AccelerateConfiguration", Status="Suspended"),
    "acl": ACL,
    "analytics&id=id": element("AnalyticsConfiguration", FILTER, Id="id", StorageClassAnalysis=""),
    "cors": element("CORSConfiguration", CORS_RULE),
    "encryption": element(
        "ServerSideEncryptionConfiguration",
        Rule=element("ApplyServerSideEncryptionByDefault", SSEAlgorithm="AES256"),
    ),
    "intelligent-tiering&id=id": element(
        "IntelligentTieringConfiguration", element("Tiering", Days=90, AccessTier="ARCHIVE_ACCESS"),
        Id="id", Status="Enabled",
    ),
    "inventory&id=id": element(
        "InventoryConfiguration", DESTINATION, element("Schedule", Frequency="Daily"),
        Id="id", IsEnabled="true", IncludedObjectVersions="All",
    ),
    "lifecycle": element("LifecycleConfiguration", *LIFECYCLE_RULES),
    "logging": element(
        "BucketLoggingStatus", element("LoggingEnabled", TargetBucket="target", TargetPrefix="k")
    ),
    "metrics&id=id": element("MetricsConfiguration", FILTER, Id="id"),
    "notification": element("NotificationConfiguration", EVENT_RULE),
    "object-lock": element(
        "ObjectLockConfiguration", ObjectLockEnabled="Enabled",
        Rule=element("DefaultRetention", Mode="GOVERNANCE", Days=1),
    ),
    "ownershipControls": element(
        "OwnershipControls", element("Rule", ObjectOwnership="ObjectWriter")
    ),
    "publicAccessBlock": element("PublicAccessBlockConfiguration", RestrictPublicBuckets="true"),
    "replication": element("ReplicationConfiguration", REPLICATION_RULE, Role="role"),
    "requestPayment": element("RequestPaymentConfiguration", Payer="BucketOwner"),
    "tagging": TAGGING,
    "versioning": element("VersioningConfiguration", Status="Enabled"),
    "website": element("WebsiteConfiguration", WEBSITE),
    "policy": BUCKET_POLICY,
}  # fmt: skip

# --- Headers ---

DATA = "some data"
DATE = "Sun, 06 Nov 1994 08:49:37 GMT"
CUSTOMER_KEY = b"k" * 32
SSE = "x-amz-server-side-encryption"
SSE_C = {
    f"{SSE}-customer-algorithm": "AES256",
    f"{SSE}-customer-key": base64.b64encode(CUSTOMER_KEY).decode(),
    f"{SSE}-customer-key-md5": md5_base64(CUSTOMER_KEY),
}
KMS = {SSE: "aws:kms", f"{SSE}-aws-kms-key-id": "id", f"{SSE}-context": "eyJhIjogImIifQ=="}
METADATA = {
    "content-type": "text/html; charset=utf-8",
    "content-disposition": 'attachment; filename="a"',
    "content-encoding": "gzip",
    "expires": DATE,
    "x-amz-meta-a": "=?UTF-8?B?w6k=?=",
    "x-amz-tagging": "a=b&c=%C3%A9",
}
REDIRECT = {"x-amz-website-redirect-location": "/k"}
LOCK = {
    "x-amz-object-lock-mode": "GOVERNANCE",
    "x-amz-object-lock-retain-until-date": "2133-01-01T00:00:00.000Z",
    "x-amz-object-lock-legal-hold": "OFF",
}
READ = {
    "range": "bytes=1-3",
    "if-range": '"ETAG"',
    "if-none-match": 'W/"a", "b"',
    "if-modified-since": DATE,
    "x-amz-checksum-mode": "ENABLED",
}
COPY = {"x-amz-copy-source": "/BUCKET/k", "x-amz-copy-source-if-modified-since": DATE}
BROWSER = {
    "accept": "text/html,*/*;q=0.8",
    "accept-encoding": "gzip",
    "origin": "https://app.example",
    "referer": "https://app.example/",
    "sec-fetch-dest": "document",
    "user-agent": "Mozilla/5.0 madmin",
    "x-forwarded-for": "192.0.2.1:80, [::1]:80",
    "x-forwarded-proto": "https",
    "x-forwarded-host": "s3.test",
}
PREFLIGHT = {
    "origin": "https://app.example",
    "access-control-request-method": "GET",
    "access-control-request-headers": "x-a, x-b",
}
# Headers that the fuzzer may add to any request.
HEADERS = METADATA | SSE_C | KMS | REDIRECT | LOCK | READ | COPY | BROWSER | PREFLIGHT | {
    "host": "BUCKET.s3.test:9000",
    "connection": "keep-alive",
    "content-md5": md5_base64(DATA.encode()),
    "date": DATE,
    "expect": "100-continue",
    "if-match": '"ETAG"',
    "if-unmodified-since": DATE,
    "x-amz-account-id": "000000000000",
    "x-amz-acl": "public-read",
    "x-amz-bypass-governance-retention": "true",
    "x-amz-checksum-algorithm": "CRC32",
    "x-amz-checksum-crc64nvme": "AAAAAAAAAAA=",
    "x-amz-checksum-type": "FULL_OBJECT",
    "x-amz-decoded-content-length": "9",
    "x-amz-expected-bucket-owner": "000000000000",
    "x-amz-grant-read": 'uri="http://acs.amazonaws.com/groups/global/AllUsers"',
    "x-amz-if-match-size": "9",
    "x-amz-metadata-directive": "REPLACE",
    "x-amz-mp-object-size": "9",
    "x-amz-object-ownership": "ObjectWriter",
    "x-amz-optional-object-attributes": "RestoreStatus",
    "x-amz-sdk-checksum-algorithm": "CRC32",
    "x-amz-security-token": "YQoxCmIK.00",
    "x-amz-storage-class": "GLACIER",
    "x-amz-tagging-directive": "REPLACE",
    "x-amz-trailer": "x-amz-checksum-crc32",
    "x-amz-transition-default-minimum-object-size": "varies_by_storage_class",
}  # fmt: skip
# Query parameters that the fuzzer may add to any request.
PARAMETERS = {
    **dict.fromkeys(["acl", "delete", "policy", "tagging", "uploads", "versions", "torrent"], ""),
    **dict.fromkeys(["prefix", "marker", "start-after", "key-marker", "suffix"], "k"),
    **dict.fromkeys(["max-keys", "max-parts", "partNumber", "part-number-marker", "ping"], "1"),
    "continuation-token": "aw==",
    "delimiter": "/",
    "encoding-type": "url",
    "maintenance": "true",
    "response-content-disposition": "inline",
    "uploadId": "UPLOAD",
    "versionId": "VERSION",
    "x-amz-meta-a": "b",
    "X-Amz-Security-Token": "YQoxCmIK.00",
}

# --- Requests ---

PART = element("Part", PartNumber=1, ETag='"ETAG"')
RETENTION = element("Retention", Mode="GOVERNANCE", RetainUntilDate="2133-01-01T00:00:00Z")
RESTORE = element("RestoreRequest", element("GlacierJobParameters", Tier="Bulk"), Days=1)
DELETIONS = element("Object", Key="copy", ETag="ETAG") + element(
    "Object", Key="gone", VersionId="VERSION"
)
REDIRECTS = element("WebsiteConfiguration", WEBSITE, RoutingRules=ROUTING_RULE)
NEW_BUCKET = element("CreateBucketConfiguration", LocationConstraint="eu-west-1", Tags=TAG)
ATTRIBUTES = {"x-amz-object-attributes": "ETag,ObjectParts,Checksum", "x-amz-max-parts": "1"}
CHECKSUM = {"x-amz-checksum-crc32": checksum("CRC32", DATA.encode())}

# In this order, they all succeed on a server with all extensions.
WRITES = [
    Example("PUT /BUCKET-new", NEW_BUCKET, {"x-amz-object-ownership": "ObjectWriter"}),
    Example("PUT /BUCKET/k", DATA, METADATA | CHECKSUM),
    Example("PUT /BUCKET/a/b/", DATA, KMS | REDIRECT | {"if-none-match": "*"}),
    Example("PUT /BUCKET/secret", DATA, SSE_C),
    Example("PUT /BUCKET/locked", DATA, LOCK),
    Example("PUT /BUCKET/cold", DATA, {"x-amz-storage-class": "GLACIER"}),
    Example("PUT /BUCKET/copy", "", COPY),
    Example("PUT /BUCKET/k?acl", ACL),
    Example("PUT /BUCKET/k?tagging", TAGGING),
    Example("PUT /BUCKET/k?retention", RETENTION),
    Example("PUT /BUCKET/k?legal-hold", element("LegalHold", Status="ON")),
    Example("POST /BUCKET/cold?restore", RESTORE),
    Example("POST /BUCKET/parts?uploads", "", METADATA | {"x-amz-checksum-algorithm": "CRC32"}),
    Example("PUT /BUCKET/parts?partNumber=1&uploadId=UPLOAD", DATA),
    Example(
        "PUT /BUCKET/parts?partNumber=2&uploadId=UPLOAD",
        headers={"x-amz-copy-source": "BUCKET/k", "x-amz-copy-source-range": "bytes=0-8"},
    ),
    Example("POST /BUCKET/parts?uploadId=UPLOAD", element("CompleteMultipartUpload", PART)),
    Example("POST /BUCKET?delete", element("Delete", DELETIONS, Quiet="false")),
    *(Example(f"PUT /BUCKET?{name}", body) for name, body in CONFIGURATIONS.items()),
    Example("PUT /BUCKET?website", REDIRECTS),
]
# The writes that the lone file accepts. It would refuse most others before it parses them.
PLAIN_METADATA = {"content-type": "text/html", "cache-control": "no-cache", "x-amz-meta-a": "b"}
PLAIN_WRITES = [
    Example("PUT /BUCKET-new"),
    Example("PUT /BUCKET/k", DATA, PLAIN_METADATA | CHECKSUM),
    Example("PUT /BUCKET/a/b/", DATA, {"if-none-match": "*"}),
    Example("PUT /BUCKET/copy", "", {"x-amz-copy-source": "BUCKET/k"}),
    Example("POST /BUCKET/parts?uploads", "", {"x-amz-checksum-algorithm": "CRC32"}),
    *(each for each in WRITES if "uploadId" in each.line or "?delete" in each.line),
]
OBJECT_READS = [
    Example("GET /BUCKET/k", headers=BROWSER),
    Example("GET /BUCKET/k?response-content-type=a/b&versionId=VERSION", headers=READ),
    Example("HEAD /BUCKET/k", headers=READ),
    Example("GET /BUCKET/", headers=BROWSER),
    Example("GET /BUCKET/k/missing", headers=BROWSER),
    Example("OPTIONS /BUCKET/k", headers=PREFLIGHT),
    Example("GET /BUCKET?list-type=2&prefix=&delimiter=/&max-keys=2&encoding-type=url"),
]
OTHERS = [
    Example("GET /?max-buckets=1&prefix=f&bucket-region=us-east-1", headers=BROWSER),
    Example("GET /BUCKET?marker=a&max-keys=10"),
    Example("GET /BUCKET?zs3-usage&prefix=dir/"),
    Example("GET /BUCKET?versions&key-marker=k&version-id-marker=VERSION"),
    Example("GET /BUCKET?uploads&key-marker=a&upload-id-marker=UPLOAD&max-uploads=1"),
    Example("GET /BUCKET?events=s3:ObjectCreated:*&prefix=k&suffix=&ping=10"),
    Example("GET /BUCKET/parts?uploadId=UPLOAD&max-parts=1&part-number-marker=0"),
    Example("GET /BUCKET/parts?partNumber=1"),
    Example("GET /BUCKET/parts?attributes", headers=ATTRIBUTES),
    Example("GET /BUCKET/secret", headers=SSE_C),
    Example("HEAD /BUCKET"),
    Example("DELETE /BUCKET-new"),
    Example("DELETE /BUCKET/copy", headers={"if-match": '"ETAG"'}),
    Example("DELETE /BUCKET/k?versionId=VERSION"),
    Example("DELETE /BUCKET/k?tagging"),
    Example("DELETE /BUCKET/parts?uploadId=UPLOAD"),
    *(Example(f"GET /BUCKET/k?{name}") for name in ("acl", "tagging", "retention", "legal-hold")),
    *(Example(f"GET /BUCKET?{name}") for name in ("location", "policyStatus", "metrics")),
    *(Example(f"DELETE /BUCKET?{name}") for name in ("cors", "lifecycle", "policy", "website")),
]
METRICS_PATHS = ["/_zs3/usage", "/_zs3/metrics", "/minio/v2/metrics/cluster"]
OWN_PATHS = [
    *METRICS_PATHS, "/", "/_zs3/status", "/_zs3/ready", "/_zs3/ping", "/_zs3/peers", "/_zs3/lost",
    f"/_zs3/providers/{'0' * 64}", "/minio/health/live", "/minio/health/cluster",
    "/minio/admin/v3/add-user", "/v20180820/tags", "/_zs3/quota?bucket=BUCKET",
]  # fmt: skip
DOCUMENTS = [example.body for example in WRITES if example.body.startswith("<")]


def admin(line: str, **fields: object) -> Example:
    """Return a request of `mc admin`. Its body is not encrypted yet."""
    body = json.dumps(fields) if fields else ""
    return Example(line.replace(" ", " /minio/admin/v3/"), body, MC_HEADERS)


USER = ("user", "app", "app-secret-key")
USER_POLICY = policy(
    allow(
        "*", "BUCKET BUCKET/*", IpAddress=CONDITIONS["IpAddress"],
        DateLessThan=CONDITIONS["DateLessThan"],
        NumericLessThanIfExists=CONDITIONS["NumericLessThanIfExists"],
        StringNotLike={"s3:prefix": "${aws:username}/*", "aws:Referer": "ftp*"},
    ),
    deny("GetObject", "!BUCKET/${aws:userid}", StringEquals={"s3:ExistingObjectTag/a": "c"}),
    deny("!Get*", "BUCKET/?", Bool={"aws:SecureTransport": True}),
)  # fmt: skip
EXPIRATION = "2133-01-01T00:00:00Z"
ADMIN_SETUP = [
    admin("PUT add-user?accessKey=app", secretKey=USER[2], status="enabled"),
    admin("PUT add-canned-policy?name=own", **USER_POLICY),
    admin("PUT set-user-or-group-policy?policyName=own&userOrGroup=app&isGroup=false"),
    admin("PUT update-group-members", group="staff", members=["app"], isRemove=False),
    admin(
        "PUT add-service-account", accessKey="job", secretKey=USER[2], targetUser="app",
        policy=USER_POLICY, name="a", description="b", expiration=EXPIRATION,
    ),
]  # fmt: skip
NEW_KEY = {"access_key": "laptop", "buckets": ["BUCKET"], "prefix": "a/b", "preset": "append-only"}
USERS_REQUESTS = [  # of `zs3 users` and the web console
    Example("POST /_zs3/users", json.dumps(NEW_KEY)),
    Example("GET /_zs3/users"),
    Example("PUT /_zs3/users?accessKey=laptop&status=disabled"),
    Example("DELETE /_zs3/users?accessKey=laptop"),
]
# In this order, they all succeed. test_access_matrix.py checks that they cover every route.
ADMIN_REQUESTS = [
    *ADMIN_SETUP,
    admin("POST idp/builtin/policy/attach", policies=["readonly"], group="staff"),
    admin("POST idp/builtin/policy/detach", policies=["readonly"], group="staff"),
    admin(
        "POST update-service-account?accessKey=job", newPolicy=USER_POLICY, newStatus="on",
        newSecretKey=USER[2], newName="c", newDescription="d", newExpiration=EXPIRATION,
    ),
    admin("PUT set-bucket-quota?bucket=BUCKET", size=2**30, quotatype="hard"),
    Example("PUT /minio/admin/v3/set-config-kv", 'site region="us-east-1"', MC_HEADERS),
    *map(admin, (
        "GET datausageinfo", "GET get-bucket-quota?bucket=BUCKET", "POST service?action=restart",
        "GET group?group=staff", "GET groups", "GET info", "GET info-access-key?accessKey=job",
        "GET idp/builtin/policy-entities?user=app&group=staff&policy=own",
        "GET info-canned-policy?name=own&v=2", "GET info-service-account?accessKey=job",
        "GET list-access-keys-bulk?listType=all&users=app", "GET list-canned-policies",
        "GET list-service-accounts?user=app", "GET list-users", "GET user-info?accessKey=app",
        "POST revoke-tokens/builtin?user=app&fullRevoke=true",
        "PUT set-group-status?group=staff&status=enabled",
        "PUT set-user-status?accessKey=app&status=enabled",
        "DELETE delete-service-account?accessKey=job", "DELETE remove-user?accessKey=app",
        "DELETE remove-canned-policy?name=own",
    )),
    *USERS_REQUESTS,
]  # fmt: skip

# The fields of a presigned POST, other than its policy and signature.
FORM_FIELDS = {
    "key": "forms/${filename}",
    "acl": "private",
    "content-type": "text/plain",
    "success_action_redirect": "https://app.example/done?a=b",
    "success_action_status": "201",
    "tagging": TAGGING,
    "x-amz-meta-a": "b",
}
STS_FIELDS = {
    "Action": "AssumeRole",
    "DurationSeconds": "3600",
    "RoleArn": "arn:aws:iam::000000000000:role/path/name",
    "RoleSessionName": "name",
    "Policy": SESSION_POLICY,
}

# The messages of a node that has not joined the cluster. A member could legitimately disrupt it.
HASH = "0" * 64
PLACE = [0, "0"]
TERM = "0" * 56
PEER_MESSAGES = {
    "append": {"term": TERM, "before": PLACE, "entry": "[]"},
    "check": {"hashes": [HASH]},
    "check_files": {},
    "copy": {},
    "find": {"hash": HASH},
    "forget": {"nodes": ["0" * 40]},
    "hand_over": {"is_wanted": False},
    "have": {"hashes": [HASH], "touch": True, "verify": True},
    "hello": {"cluster": "", "done": PLACE, "fingerprint": ""},
    "look": {"after": PLACE},
    "lost": {},
    "pinned": {"hashes": [HASH]},
    "pull": {"blocks": [[HASH, ["0" * 40]]]},
    "propose": {"cluster": "", "leader": "0" * 40, "after": PLACE, "commands": [{"do": "none"}]},
    "reconfigure": {},
    "abilities": {},
    "remains": {},
    "vote": {"term": TERM, "after": PLACE},
    f"fetch/{HASH}": {},
    f"store/{HASH}": {},
}
