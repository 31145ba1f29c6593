"""What a preset allows beyond its policy: requests that grant nothing, and reveal nothing new.

Ordinary clients send these requests on their way to something else. A policy in MinIO's dialect
cannot allow them alone: reading an object's ACL, for example, takes s3:GetBucketPolicy. So stored
policies stay as they are, and only the policies that scope_of() recognizes get these rights.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from zs3 import ACL, Policy, Request, Statement, evaluate, find_bucket

from ..._minio.policy.decisions import minio_names
from .identities import Identity

PRIVATE_ACLS = ("", "private", "bucket-owner-full-control", "bucket-owner-read")
ALLOW = Statement("Allow", ["*"], ["*"], ["*"], [])


class ImpliedRight(NamedTuple):
    """When a preset allows an action that its policy lacks."""

    source: str  # the action that the preset must allow on the same bucket or object
    applies: Callable[[Request], bool] = lambda request: True


def is_private(request: Request) -> bool:
    """Return whether the request's headers grant nothing. See also users.check_acl_document."""
    has_grants = any(name.startswith("x-amz-grant-") for name in request.headers)
    return request.header(ACL) in PRIVATE_ACLS and not has_grants


def is_head_bucket(request: Request) -> bool:
    """Return whether a request for ListBucket only asks if the bucket exists."""
    return request.method == "HEAD" and not request.key


def bucket_exists(request: Request) -> bool:
    """Return whether CreateBucket can only fail with BucketAlreadyOwnedByYou."""
    return find_bucket(request.store, request.bucket) is not None


IMPLIED_RIGHTS = {
    # s3cmd and Flysystem read an object's ACL, to give the same ACL to its copy.
    "GetObjectAcl": ImpliedRight("GetObject"),
    "PutObjectAcl": ImpliedRight("PutObject", is_private),
    # With a version ID, MinIO requires further actions.
    "GetObjectAttributes": ImpliedRight("GetObject"),
    # Gitea and PyArrow check their bucket, which a key with a prefix may not list.
    "ListBucket": ImpliedRight("GetBucketLocation", is_head_bucket),
    # rclone creates its bucket before it uploads.
    "CreateBucket": ImpliedRight("GetBucketLocation", bucket_exists),
}


def policies_for(identity: Identity, request: Request, action: str) -> list[Policy]:
    """Return an identity's policies, with an Allow for this request if a preset implies it.

    Every Deny still counts, and a service account's own policy still has to allow the action.
    """
    right = IMPLIED_RIGHTS.get(action)
    if not (right and identity.presets.statements):
        return identity.policies
    source = minio_names(request.store, request, right.source)
    if evaluate([identity.presets, *identity.policies], source) or not right.applies(request):
        return identity.policies
    of_user, *others = identity.policies
    return [of_user._replace(statements=[*of_user.statements, ALLOW]), *others]
