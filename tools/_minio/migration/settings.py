"""Translate a bucket's settings from the form that MinIO stores to the form that zs3 accepts.

A translation never allows or deletes more than the original did."""

import io
import json
import re
from typing import Any, NamedTuple
from xml.etree.ElementTree import Element

import zs3

from ...program import current
from ...server.documents import shallow
from ...server.features.lifecycle_rules import (
    NEW_LIFECYCLE_ELEMENTS,
    check_transitions,
    parse_lifecycle,
    render_element,
)
from ...server.policy.parser import actions_matching, validate_policy
from ...server.policy.statements import ARN
from ..policy.dialect import without_wider_access
from ..policy.statements import as_list, covers_objects, describe, is_match
from ..volume.errors import Loss

SETTINGS = {  # a field of .metadata.bin -> its file before May 2020, sub-resource, setting of zs3
    "VersioningConfigXML": ("", "versioning", zs3.VERSIONING),
    "PolicyConfigJSON": ("policy.json", "policy", "policy"),
    "TaggingConfigXML": ("tagging.xml", "tagging", zs3.TAGS),
    "LifecycleConfigXML": ("lifecycle.xml", "lifecycle", "lifecycle"),
    "CorsConfigXML": ("", "cors", "cors"),
    "EncryptionConfigXML": ("bucket-encryption.xml", "encryption", "encryption"),
    "NotificationConfigXML": ("notification.xml", "notification", ""),
    "ObjectLockConfigXML": ("object-lock.xml", "object-lock", ""),
    "ReplicationConfigXML": ("replication.xml", "replication", ""),
    "QuotaConfigJSON": ("quota.json", "quota", ""),
}
# A sub-resource -> what may be lost if none of it can be copied.
AT_STAKE = {"object-lock": Loss.LOCKS, "policy": Loss.DENY, "versioning": Loss.OBJECTS}
# What is left of a removed policy, and a date that MinIO adds to lifecycle rules.
NO_SETTING = re.compile(rb'.*"Statement":\[\].*|<ExpiryUpdatedAt>[^<]*</ExpiryUpdatedAt>', re.S)

# An anonymous request has no value for these condition keys, but a signed request to zs3 has.
USER_KEYS = re.compile("aws:(username|userid|principal)", re.IGNORECASE)
# The import does not know the server's users, so it accepts every name in a Deny.
ANY_USERS = zs3.Settings({}, current.API, any_credentials=True)


class Translation(NamedTuple):
    """A setting as zs3 accepts it. Without `text`, the bucket does not get the setting."""

    text: bytes
    losses: list[str]  # what had an effect in MinIO, and could not be copied
    changes: list[str]  # other differences that the operator should know about
    kind: Loss = Loss.SETTINGS  # of the losses


def translate(bucket: str, subresource: str, text: bytes) -> Translation:
    """Translate the setting for PUT /bucket?subresource. Raises S3Error or ValueError."""
    if text and subresource == "policy":
        return translate_policy(bucket, text)
    if text and subresource == "lifecycle":
        return translate_lifecycle(text)
    if text and subresource == "versioning":
        return translate_versioning(text)
    return Translation(text, [], [])


def put_setting(store: zs3.FileStore, bucket: str, subresource: str, text: bytes) -> None:
    """PUT /bucket?subresource, or DELETE if the text is empty. Raises S3Error."""
    request = zs3.Request(
        "PUT" if text else "DELETE",
        f"/{bucket}",
        subresource,
        {},
        ANY_USERS,
        query={subresource: ""},
        bucket=bucket,
        credential=zs3.Credential("admin", "", ""),
        wire=zs3.WireBody(io.BytesIO(text), len(text)),
    )
    request.body = zs3.open_body(request)
    zs3.find_route(request).operation(store, request)


# --- Bucket policies ---


def translate_policy(bucket: str, text: bytes) -> Translation:
    """Leave out each Allow that zs3 cannot evaluate, and the whole policy for such a Deny."""
    original = json.loads(shallow(text.decode()))
    policy = {"Version": original.get("Version"), "Id": original.get("ID", original.get("Id"))}
    policy = {name: value for name, value in policy.items() if value}
    statements = []
    losses = []
    changes: list[str] = []
    for statement in as_list(original.get("Statement")):
        try:
            if translated := translate_statement(bucket, statement, changes):
                single = json.dumps(policy | {"Statement": translated})
                validate_policy(single, bucket, ANY_USERS)
                statements += translated
        except zs3.S3Error as error:
            losses.append(f"{describe(statement)}: {error.message}")
            if statement.get("Effect") != "Allow":
                reason = f"the bucket stays private because of {losses[-1]}"
                return Translation(b"", [reason], [], Loss.DENY)
    policy["Statement"] = statements
    text = json.dumps(policy, separators=(",", ":")).encode() if statements else b""
    return Translation(text, losses, changes)


def translate_statement(
    bucket: str, original: dict[str, Any], changes: list[str]
) -> list[dict[str, Any]]:
    """Return the statements that replace a statement. Adds to `changes`. Raises S3Error."""
    statement = {name: value for name, value in original.items() if value}
    principal = statement.get("Principal")
    is_public = "*" in as_list(principal.get("AWS") if isinstance(principal, dict) else principal)
    if statement.get("Effect") != "Allow":
        changes.append(
            f"{describe(original)} now applies to signed requests too (on a volume that"
            " `zs3 server` imported, only once you set the policy again)"
        )
    elif not is_public or USER_KEYS.search(json.dumps(statement)):
        reason = "it is about users, and MinIO applies bucket policies only to anonymous requests"
        changes.append(f"left out {describe(original)}, because {reason}")
        return []
    elif principal != {"AWS": ["*"]}:
        statement["Principal"] = "*"
    if unknown := [name for name in as_list(statement.get("Action")) if not is_action(name)]:
        changes.append(f"left out {', '.join(unknown)}, which zs3 does not have")
        statement["Action"] = [name for name in as_list(statement["Action"]) if is_action(name)]
        if not statement["Action"]:
            return []
    resources = as_list(statement.get("Resource"))
    own = [each for resource in resources for each in within_bucket(bucket, resource, statement)]
    if own != resources:
        statement["Resource"] = [*dict.fromkeys(own)]
    if "aws:sourceip" in json.dumps(statement).lower():
        changes.append("behind a reverse proxy, aws:SourceIp needs --trusted-proxy")
    rewritten = without_wider_access(statement)
    if rewritten != [statement]:
        changes.append(f"rewrote {describe(original)}, which means something else in zs3")
    return rewritten


def is_action(pattern: str) -> bool:
    """Return whether a pattern matches any action that zs3 knows."""
    return bool(actions_matching(pattern.lower(), current.API.actions))


def within_bucket(bucket: str, resource: str, statement: dict[str, Any]) -> list[str]:
    """Replace a resource such as `photos*`, which MinIO accepts, with resources in the bucket."""
    pattern = resource.removeprefix(ARN)
    name, slash, rest = pattern.partition("/")
    if name == bucket or not is_match(bucket, name):
        return [resource]
    if not slash and covers_objects(pattern, bucket):
        return [f"{ARN}{bucket}", f"{ARN}{bucket}/*"]
    if statement.get("Effect") == "Allow" or covers_objects(pattern, bucket):
        return [f"{ARN}{bucket}{slash}{rest}"]
    return [resource]  # the wildcard can also match a part of a key, so this Deny would shrink


# --- Lifecycle rules and versioning ---


def translate_lifecycle(text: bytes) -> Translation:
    """Give each lifecycle rule a Filter, and leave out the lifecycle rules that zs3 rejects."""
    tree = zs3.parse_xml(text, "LifecycleConfiguration")
    losses = []
    for number, rule in enumerate(list(tree), 1):
        if rule.find("Filter") is None and rule.find("Prefix") is None:
            rule.append(Element("Filter"))
        single = Element(tree.tag)
        single.append(rule)
        try:
            check_transitions(single, is_accepted=False)
            parse_lifecycle(render_element(single))
            zs3.check_schema(single, NEW_LIFECYCLE_ELEMENTS)
        except zs3.S3Error as error:
            losses.append(f"rule {rule.findtext('ID') or number}: {error.message}")
            tree.remove(rule)
    return Translation(render_element(tree).encode() if len(tree) else b"", losses, [])


def translate_versioning(text: bytes) -> Translation:
    """Remove MinIO's exceptions from versioning. Keeping more versions loses nothing."""
    tree = zs3.parse_xml(text, "VersioningConfiguration")
    exceptions = [node for node in tree if node.tag in ("ExcludedPrefixes", "ExcludeFolders")]
    if not exceptions:
        return Translation(text, [], [])
    for node in exceptions:
        tree.remove(node)
    change = "zs3 also keeps the versions of the prefixes and folders that MinIO excluded"
    return Translation(render_element(tree).encode(), [], [change])
