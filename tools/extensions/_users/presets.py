"""The presets of `zs3 users add`, and the ordinary policies that they stand for."""

from __future__ import annotations

from typing import Any, NamedTuple

from zs3 import ARN, BUCKET_RULE, MAX_KEY_BYTES, is_bucket_name

from ..._minio.policy.policies import VERSION, Document, statements_of
from .operations import check


class Preset(NamedTuple):
    """What an access key may do with its objects. The actions have MinIO's meaning."""

    words: str
    object_actions: tuple[str, ...]
    list_actions: tuple[str, ...]


BUCKET_ACTIONS = ("GetBucketLocation", "GetBucketVersioning")
READS = ("GetObject", "GetObjectAttributes", "GetObjectTagging")
# In a versioned bucket, DeleteObject only adds a delete marker. restic needs it for its lock files.
WRITES = ("PutObject", "DeleteObject", "AbortMultipartUpload", "ListMultipartUploadParts")
# A new tag could make a lifecycle rule expire a backup, so an append-only key cannot change tags.
TAGGING = ("PutObjectTagging", "DeleteObjectTagging")
LISTS = ("ListBucket", "ListBucketMultipartUploads")
# For MinIO, an Allow for objects includes their versions.
VERSION_CHANGES = ("DeleteObjectVersion", "PutObjectVersionTagging", "DeleteObjectVersionTagging")

APPEND_ONLY = "append-only"
PRESETS = {
    "read-write": Preset("read and write", READS + WRITES + TAGGING, LISTS),
    "read-only": Preset("read", READS, ("ListBucket",)),
    APPEND_ONLY: Preset("read and append to", READS + WRITES, LISTS),
}


def statement(effect: str, actions: tuple[str, ...], resources: list[str]) -> dict[str, Any]:
    """Return the JSON of a statement."""
    return {
        "Effect": effect,
        "Action": [f"s3:{action}" for action in actions],
        "Resource": [ARN + resource for resource in resources],
    }


class Scope(NamedTuple):
    """A preset, and the objects to which it applies."""

    preset: str
    buckets: list[str]
    prefix: str = ""  # it ends with a slash

    def describe(self) -> str:
        """Say what an access key may do, such as "read and write photos/2026/"."""
        places = [f"{bucket}/{self.prefix}" if self.prefix else bucket for bucket in self.buckets]
        return f"{PRESETS[self.preset].words} {', '.join(places)}"

    def policy(self) -> Document:
        """Return the policy. Stored policies are recognized by being equal to it."""
        preset = PRESETS[self.preset]
        objects = [f"{bucket}/{self.prefix}*" for bucket in self.buckets]
        listing = statement("Allow", preset.list_actions, self.buckets)
        if self.prefix:
            listing["Condition"] = {"StringLike": {"s3:prefix": [f"{self.prefix}*"]}}
        statements = [
            statement("Allow", preset.object_actions, objects),
            listing,
            statement("Allow", BUCKET_ACTIONS, self.buckets),
        ]
        if "DeleteObject" in preset.object_actions:
            statements.append(statement("Deny", VERSION_CHANGES, objects))
        return {"Version": VERSION, "Statement": statements}


def scope_of(document: Document) -> Scope | None:
    """Return the scope whose policy this is, or None for any other policy."""
    try:
        resources = statements_of(document)[0]["Resource"]
        places = [each.removeprefix(ARN).removesuffix("*").partition("/") for each in resources]
        buckets = [bucket for bucket, _, _ in places]
        prefix = places[0][2]
    except (LookupError, TypeError, AttributeError):  # an imported policy can have any shape
        return None
    if has_wildcard(prefix) or not all(map(is_bucket_name, buckets)):
        return None
    scopes = (Scope(preset, buckets, prefix) for preset in PRESETS)
    return next((scope for scope in scopes if scope.policy() == document), None)


def has_wildcard(text: str) -> bool:
    """Return whether a policy would read part of a text as a wildcard or a variable."""
    return any(special in text for special in ("*", "?", "${"))


def checked_prefix(text: str) -> str:
    """Return a prefix with a slash at its end, so that `team` does not cover `team-b`."""
    prefix = text if text.endswith("/") else f"{text}/"
    check(text, "The prefix is empty. To give access to whole buckets, leave it out.")
    check(
        not has_wildcard(prefix),
        "A prefix cannot contain *, ? or ${. Name a folder, such as photos/2026/.",
    )
    check(prefix.isprintable(), "A prefix cannot contain control characters.")
    check(
        {"", ".", ".."}.isdisjoint(prefix.split("/")[:-1]),
        "A prefix cannot begin with a slash, or contain // or the folders . and ..",
    )
    is_short = len(prefix.encode()) < MAX_KEY_BYTES
    check(is_short, f"A prefix must be shorter than {MAX_KEY_BYTES} bytes.")
    return prefix


def checked_scope(preset: str, buckets: set[str], prefix: str | None) -> Scope:
    """Return the scope that a request asks for. Raises InvalidArgument."""
    check(preset in PRESETS, f"The preset must be one of {', '.join(PRESETS)}.")
    check(buckets, "Name at least one bucket.")
    for bucket in sorted(buckets):
        check(is_bucket_name(bucket), f"{bucket[:80]!r} is not a bucket name: use {BUCKET_RULE}.")
    return Scope(preset, sorted(buckets), "" if prefix is None else checked_prefix(prefix))
