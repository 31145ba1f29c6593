"""Generate policies for MinIO, and the requests that show what they allow."""

from typing import NamedTuple

OBJECT_ACTIONS = """GetObject GetObject PutObject PutObject DeleteObject GetObjectVersion
    DeleteObjectVersion GetObjectTagging PutObjectTagging DeleteObjectTagging
    GetObjectVersionTagging PutObjectVersionTagging GetObjectAttributes GetObjectVersionAttributes
    AbortMultipartUpload ListMultipartUploadParts GetObjectRetention PutObjectLegalHold"""
BUCKET_ACTIONS = """ListBucket ListBucket ListBucketVersions ListBucketMultipartUploads DeleteBucket
    GetBucketLocation GetBucketPolicy PutBucketPolicy DeleteBucketPolicy GetBucketTagging
    PutBucketTagging PutBucketVersioning PutLifecycleConfiguration CreateBucket ListAllMyBuckets"""
WILDCARD_ACTIONS = "* * * Get* Put* List* Delete* *Object GetObject* *Tagging GetBucket* *Version"
# @ stands for the setup's bucket.
RESOURCES = "@ @/* @/* @* @/a/* @/a/doc @/*/doc @/?/* @/*new @/doc @/new @/${aws:username}/* *"
CONDITIONS = {  # a key -> its operators, its values, and the actions for which MinIO accepts it
    "aws:SourceIp": ("IpAddress NotIpAddress", ["127.0.0.0/8", "10.0.0.0/8", "203.0.113.0/24"], ""),
    "aws:Referer": ("", ["http://app.test/*", "http://app.test/", "*", ""], ""),
    "aws:UserAgent": ("", ["backup", "Backup", "b*", "*"], ""),
    "aws:username": ("", ["@-user", "*", ""], ""),
    "aws:userid": ("", ["@-user", "anonymous"], ""),
    "aws:CurrentTime": ("DateLessThan DateGreaterThan", ["2020-01-01T00:00:00Z"], ""),
    "s3:authType": ("", ["REST-HEADER"], ""),
    "s3:prefix": ("", ["", "a/", "a/*", "*", "${aws:username}/*"], "ListBucket"),
    "s3:delimiter": ("", ["/", ""], "ListBucket"),
    "s3:max-keys": ("NumericLessThan NumericNotEquals NumericGreaterThan", [5, 2000], "ListBucket"),
    "s3:ExistingObjectTag/open": ("", ["yes", "no"], "GetObject GetObjectTagging PutObjectTagging"),
    "s3:RequestObjectTag/open": ("", ["yes", "no"], "PutObject PutObjectTagging"),
    "s3:x-amz-copy-source": ("", ["@/a/*", "*"], "PutObject"),
}
TEXT_OPERATORS = "StringEquals StringNotEquals StringLike StringNotLike StringEqualsIgnoreCase Null"
KEYS = ("doc", "a/doc", "@-user/doc")  # these objects exist, and a/doc has the tag open=yes
TAGS = b"<Tagging><TagSet><Tag><Key>open</Key><Value>yes</Value></Tag></TagSet></Tagging>"
VERSIONING = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"


def statement(effect, actions, resources, **more):
    """Return a statement, for lists that are separated by spaces."""
    return {
        "Effect": effect,
        "Action": [f"s3:{name}" for name in actions.split()],
        "Resource": [f"arn:aws:s3:::{name}" for name in resources.split()],
        **more,
    }


def policy_of(statements):
    return {"Version": "2012-10-17", "Statement": statements}


def random_test(rng, row):
    """Return an operator and a value for a row of CONDITIONS."""
    operators, values, _ = row
    operator = rng.choice((operators or TEXT_OPERATORS).split())
    return operator, rng.choice([True, False] if operator == "Null" else values)


def random_statement(rng, effect, conditions=CONDITIONS):
    def some(words):
        return " ".join(rng.sample(words.split(), min(rng.randint(1, 3), len(words.split()))))

    actions = some(rng.choice([OBJECT_ACTIONS, BUCKET_ACTIONS, WILDCARD_ACTIONS]))
    condition = {}
    for key in rng.sample(sorted(conditions), rng.choice([0, 0, 1, 1, 2])):
        operator, value = random_test(rng, conditions[key])
        condition.setdefault(operator, {})[key] = [value]
        if own_actions := conditions[key][2]:
            actions = some(own_actions) if rng.random() < 0.8 else "*"
    result = statement(effect, actions, rng.choice(["@ @/*", some(RESOURCES)]))
    for name in ("Action", "Resource"):
        if rng.random() < 0.1:
            result[f"Not{name}"] = result.pop(name)
    return result | ({"Condition": condition} if condition else {})


def random_statements(rng, conditions=CONDITIONS):
    """Return statements. A Deny shows its effect best next to a generous Allow."""
    if rng.random() < 0.4:
        return [statement("Allow", "*", "@ @/*"), random_statement(rng, "Deny", conditions)]
    effects = ["Allow", *rng.choices(["Allow", "Allow", "Deny"], k=rng.randint(0, 2))]
    return [random_statement(rng, effect, conditions) for effect in effects]


class Probe(NamedTuple):
    """A request that changes nothing that a policy tests, apart from the policy itself."""

    method: str
    target: str
    body: bytes = b""
    headers: tuple[tuple[str, str], ...] = ()


def object_probes(folder):
    old = f"/@/{folder}doc"
    new = f"/@/{folder}new"
    attributes = (("x-amz-object-attributes", "ETag"),)
    for version in ("", "&versionId=null"):
        yield Probe("GET", f"{old}?x-id=GetObject{version}")
        yield Probe("GET", f"{old}?tagging={version}")
        yield Probe("GET", f"{old}?attributes={version}", headers=attributes)
        yield Probe("DELETE", f"{new}?x-id=DeleteObject{version}")
    yield Probe("HEAD", old)
    yield Probe("GET", f"{old}?acl=")
    yield Probe("PUT", f"{old}?acl=", headers=(("x-amz-acl", "private"),))
    yield Probe("PUT", new)
    deletion = f"<Delete><Object><Key>{folder}new</Key></Object></Delete>"
    yield Probe("POST", "/@?delete=", deletion.encode())


READ_SETTINGS = """location versions uploads policy policyStatus acl tagging versioning lifecycle
    notification object-lock encryption website logging"""
PROBES = [
    *object_probes(""),
    *object_probes("a/"),
    Probe("GET", "/@/@-user/doc"),
    Probe("PUT", "/@/@-user/new"),
    Probe("PUT", "/@/new/"),
    Probe("PUT", "/@/a/new", headers=(("x-amz-acl", "public-read"),)),
    Probe("PUT", "/@/new", headers=(("x-amz-tagging", "open=yes"),)),
    Probe("PUT", "/@/new", headers=(("x-amz-copy-source", "@/doc"),)),
    Probe("PUT", "/@/new", headers=(("x-amz-copy-source", "@/a/doc"),)),
    Probe("PUT", "/@/a/doc?tagging=", TAGS),
    Probe("PUT", "/@/a/doc?tagging=&versionId=null", TAGS),
    Probe("DELETE", "/@/doc?tagging="),
    Probe("GET", "/@/doc?retention="),
    Probe("GET", "/@/doc?legal-hold="),
    Probe("PUT", "/@/doc?legal-hold=", b"<LegalHold><Status>ON</Status></LegalHold>"),
    Probe("POST", "/@/new?uploads="),
    Probe("PUT", "/@/new?partNumber=1&uploadId=none"),
    Probe("GET", "/@/new?uploadId=none"),
    Probe("DELETE", "/@/new?uploadId=none"),
    Probe("GET", "/other/doc"),
    Probe("HEAD", "/@"),
    Probe("GET", "/@"),
    Probe("GET", "/@?list-type=2&prefix=&delimiter=%2F"),
    Probe("GET", "/@?list-type=2&prefix=a%2F&max-keys=3"),
    Probe("GET", "/@?list-type=2&prefix=@-user%2F"),
    *(Probe("GET", f"/@?{name}=") for name in READ_SETTINGS.split()),
    *(Probe("PUT", f"/@?{name}=", b"malformed") for name in ("policy", "tagging")),
    Probe("PUT", "/@?versioning=", b"<VersioningConfiguration/>"),
    Probe("PUT", "/@?lifecycle=", b"<LifecycleConfiguration/>"),
    Probe("PUT", "/@?acl=", headers=(("x-amz-acl", "private"),)),
    Probe("PUT", "/@"),
    Probe("DELETE", "/@"),
    Probe("DELETE", "/@?policy="),
]
# The test plays a reverse proxy on 127.0.0.1, with clients inside and outside the network.
CLIENTS = [
    {},
    {"x-forwarded-for": "203.0.113.7", "referer": "http://app.test/"},
    {"x-forwarded-for": "10.1.2.3", "user-agent": "backup"},
    {"x-real-ip": "203.0.113.7", "referer": "http://other.test/", "user-agent": "curl"},
]
