"""Generate the policies and requests with which server/policy/comparison.py compares two releases.

Requests are the fuzzer's examples for every route, and the probes of the comparison with MinIO.
Each may get an odd object key, a version ID, further headers, and any kind of signature."""

import json
import re
from random import Random
from typing import NamedTuple
from urllib.parse import quote

import zs3
from fuzz import examples
from fuzz.examples import Example
from support import minio_policies
from support.access_matrix import samples_of, tables_of, with_headers, with_parameter

EXTENSIONS = ("object-lock", "temporary-keys", "users")
ODD_KEYS = (
    "escape\x1b.txt", "bell\x07/k", "tab\tand\nline", "a b+c%2F&<>", "é/日本語", "a//b", "/a",
    "dir/", "*?[a]", "${aws:username}/k", "a/../k", "x" * 300,
)  # fmt: skip
# The objects of each bucket -> their tags.
OBJECTS = {
    "k": "a=b", "doc": "", "a/doc": "open=yes", "a/k": "open=no", "BUCKET-user/doc": "",
    **dict.fromkeys(ODD_KEYS[::3], "open=yes"),
}  # fmt: skip
# As minio_policies.CONDITIONS, with the condition keys that MinIO lacks, and more actions for tags.
CONDITIONS = minio_policies.CONDITIONS | {
    "aws:PrincipalArn": ("ArnLike ArnNotLike", ["arn:aws:iam::1:user/*r"], ""),
    "aws:SecureTransport": ("Bool", [True, False], ""),
    "s3:ExistingObjectTag/a": ("", ["b"], "GetObjectVersion GetObjectAcl DeleteObjectTagging"),
    "s3:RequestObjectTag/a": ("", ["b"], "PutObject PutObjectVersionTagging"),
    "s3:if-none-match": ("Null", [], "PutObject"),
    "s3:signatureAge": ("NumericLessThan NumericGreaterThan", [600_000], ""),
    "s3:x-amz-acl": ("", ["private", "public-read"], "PutObject PutObjectAcl PutBucketAcl"),
}
# Only some actions have these condition keys, so they have more cases than the others.
S3_CONDITIONS = {key: row for key, row in CONDITIONS.items() if row[2]}
SIGNATURES = ("header",) * 7 + ("URL", "Version 2 header", "Version 2 URL")
WEB_PAGES = [
    {"origin": origin} | site
    for origin in ("https://app.example", "https://other.test", "http://localhost")
    for site in ({}, {"sec-fetch-site": "same-origin"}, {"sec-fetch-site": "cross-site"})
]
# A server may respond to these before it has read the body, and then close the connection.
UNFIT_HEADERS = {"expect", "x-amz-decoded-content-length", "x-amz-security-token"}
FURTHER_HEADERS = [
    *({name: text} for name, text in examples.HEADERS.items() if name not in UNFIT_HEADERS),
    {"x-amz-sdk-checksum-algorithm": "MD5"},
    {"x-amz-checksum-algorithm": "MD5"},
    {"x-amz-acl": "private"},
    {"x-zs3-permissions": ""},
]


class Step(NamedTuple):
    """A request. Its names are placeholders, because IDs differ between two servers."""

    client: str
    operation: str
    example: Example
    signature: str = "header"


def operation_of(api: zs3.Api, example: Example) -> str:
    """Return the name of a request's operation, or else its method."""
    method, path, *query = re.split("[ ?&]", example.line)
    names = {*(each.partition("=")[0] for each in query), *example.headers}
    key = path[1:].partition("/")[2]
    resource = zs3.OBJECT if key else zs3.BUCKET if path != "/" else zs3.SERVICE
    route = api.routes.get((method, resource, frozenset(names & {*api.subresources, zs3.COPY})))
    return route.name if route else "PostObject" if method == "FORM" else method


class Generator:
    """Makes the same policies and requests for the same seed."""

    def __init__(self, seed: str) -> None:
        self.rng = Random(seed)
        self.api = tables_of(*EXTENSIONS)
        self.samples = sorted((each for _, each in samples_of(self.api)), key=str)
        self.on_objects = [each for each in self.samples if "/BUCKET/" in each.line]
        self.on_objects += examples.OBJECT_READS
        self.probes = [
            Example(
                f"{probe.method} {probe.target}".replace("@", "BUCKET"),
                probe.body.decode(),
                {name: text.replace("@", "BUCKET") for name, text in probe.headers},
            )
            for probe in minio_policies.PROBES
        ]

    def chance(self, share: float) -> bool:
        return self.rng.random() < share

    def one_condition(self, conditions: dict) -> list[dict]:
        """Return statements in which one condition decides every action."""
        key = self.rng.choice(sorted(conditions))
        operator, value = minio_policies.random_test(self.rng, conditions[key])
        everything = minio_policies.statement("Allow", "*", "@ @/*")
        limited = everything | {"Condition": {operator: {key: [value]}}}
        return self.rng.choice([[limited], [everything, limited | {"Effect": "Deny"}]])

    def policy(self, *principals: object) -> dict:
        """Return a policy. With principals to choose from, it is a bucket policy."""
        conditions = self.rng.choice([CONDITIONS, CONDITIONS, S3_CONDITIONS])
        statements = minio_policies.random_statements(self.rng, conditions)
        if self.chance(0.4):
            statements = self.one_condition(conditions)
        for statement in statements:
            if "Action" in statement and "Condition" not in statement and self.chance(0.3):
                actions = self.rng.sample(sorted(self.api.actions), 8)
                statement["Action"] = [f"s3:{name}" for name in actions]
            if self.chance(0.2):
                statement["Sid"] = self.rng.choice(["Name", *ODD_KEYS])
            if principals:
                statement["Principal"] = self.rng.choice(principals)
        text = json.dumps(minio_policies.policy_of(statements))
        return json.loads(text.replace("@", "BUCKET"))

    def example(self) -> Example:
        example = self.rng.choice(self.rng.choice([self.samples, self.on_objects, self.probes]))
        if self.chance(0.3):
            key = quote(self.rng.choice([*ODD_KEYS, *OBJECTS]), "/")
            example = example._replace(line=re.sub("(?<=BUCKET/)[^?]+", key, example.line))
        if self.chance(0.15) and "versionId" not in example.line:
            version = self.rng.choice(["VERSION", "VERSION", "null", "0" * 24])
            example = with_parameter(example, f"versionId={version}")
        if self.chance(0.03):
            example = example._replace(line=example.line.replace("BUCKET", "BUCKET-missing", 1))
        if self.chance(0.15):
            example = with_headers(example, self.rng.choice(FURTHER_HEADERS))
        if self.chance(0.2):
            example = with_headers(example, self.rng.choice(WEB_PAGES))
        return with_headers(example, self.rng.choice(minio_policies.CLIENTS))

    def step(self, client: str) -> Step:
        example = self.example()
        return Step(client, operation_of(self.api, example), example, self.rng.choice(SIGNATURES))
