"""The presets of `zs3 users add`, and the ordinary policies that they stand for.

A stored policy counts as a preset only while it equals that preset's policy, so never change a
preset's actions. The extension users adds further rights to every preset, in _users/implied.py.
"""

from typing import Any, NamedTuple

from zs3 import is_bucket_name

from ...server.policy.statements import ARN
from .policies import VERSION, Document, statements_of

BUCKET_ACTIONS = ("GetBucketLocation", "GetBucketVersioning")


class Preset(NamedTuple):
    """What an access key may do with its objects. The actions have MinIO's meaning."""

    words: str
    object_actions: tuple[str, ...]
    list_actions: tuple[str, ...]
    bucket_actions: tuple[str, ...] = BUCKET_ACTIONS
    needs_versioning: bool = False
    needs_object_lock: bool = False


READS = ("GetObject", "GetObjectAttributes", "GetObjectTagging")
# In a versioned bucket, DeleteObject only adds a delete marker. restic needs it for its lock files.
WRITES = ("PutObject", "DeleteObject", "AbortMultipartUpload", "ListMultipartUploadParts")
# A new tag could make a lifecycle rule expire a backup, so an append-only key cannot change tags.
TAGGING = ("PutObjectTagging", "DeleteObjectTagging")
# Shortening a retention period would also take BypassGovernanceRetention.
RETENTION = ("GetObjectRetention", "PutObjectRetention")
LISTS = ("ListBucket", "ListBucketMultipartUploads")
# For MinIO, an Allow for objects includes their versions.
VERSION_CHANGES = ("DeleteObjectVersion", "PutObjectVersionTagging", "DeleteObjectVersionTagging")

PRESETS = {
    "read-write": Preset("read and write", READS + WRITES + TAGGING, LISTS),
    "read-only": Preset("read", READS, ("ListBucket",)),
    "append-only": Preset("read and append to", READS + WRITES, LISTS, needs_versioning=True),
    "append-only-object-lock": Preset(
        "read, append to and lock",
        READS + WRITES + RETENTION,
        LISTS,
        (*BUCKET_ACTIONS, "GetBucketObjectLockConfiguration"),
        needs_versioning=True,
        needs_object_lock=True,
    ),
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

    def places(self) -> list[str]:
        """Return each bucket, or BUCKET/PREFIX if there is a prefix."""
        return [f"{bucket}/{self.prefix}" if self.prefix else bucket for bucket in self.buckets]

    def describe(self) -> str:
        """Say what an access key may do, such as "read and write photos/2026/"."""
        return f"{PRESETS[self.preset].words} {', '.join(self.places())}"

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
            statement("Allow", preset.bucket_actions, self.buckets),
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
    except LookupError, TypeError, AttributeError:  # an imported policy can have any shape
        return None
    if has_wildcard(prefix) or not all(map(is_bucket_name, buckets)):
        return None
    scopes = (Scope(preset, buckets, prefix) for preset in PRESETS)
    return next((scope for scope in scopes if scope.policy() == document), None)


def has_wildcard(text: str) -> bool:
    """Return whether a policy would read part of a text as a wildcard or a variable."""
    return any(special in text for special in ("*", "?", "${"))
