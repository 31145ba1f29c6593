"""Keep the habits of MinIO's policies that no statement of zs3 can express."""

from __future__ import annotations

import re
from collections.abc import Mapping

import zs3
from zs3 import Request, S3Error, Service, Store, Traits

from ..migration.transfer import COPIED, IMPORTED_POLICY, OWN_ACCESS, fingerprint
from .decisions import TAG_ACTIONS, TAGLESS_READS, UPLOADS

# An action on versions -> the action that allowed it in MinIO. The import cannot add the former to
# a policy, because `mc anonymous set none` would leave them there.
COVERING_ACTIONS = {
    "DeleteObject": "DeleteObject",
    "GetObject": "GetObject",
    "ListBucketVersions": "ListBucket",
}


def bucket_settings(request: Request) -> Mapping[str, str]:
    """Return the configuration that zs3.decide has read for a request."""
    return request.bucket_info.settings if request.bucket_info else {}


def unchanged_policy(request: Request) -> str:
    """Return the imported bucket policy, unless a client has since replaced it."""
    settings = bucket_settings(request)
    text = settings.get(zs3.POLICY, "")
    return text if settings.get(IMPORTED_POLICY) == fingerprint(text) else ""


def imported_policy(request: Request) -> str:
    """Return the imported bucket policy for an anonymous request, if the bucket may be public."""
    if request.credential is not zs3.ANYONE or zs3.BLOCK in bucket_settings(request):
        return ""
    return unchanged_policy(request)


def ignore_acl(service: Service, request: Request) -> None:
    """Ignore the ACL that an application sends along to an imported bucket, as MinIO did.

    Buckets that 1.9.0 imported lack OWN_ACCESS, and their owners may rely on ACLs by now."""
    is_imported = bucket_settings(request).keys() >= {COPIED, OWN_ACCESS}
    if request.operation in (*UPLOADS, "CreateBucket") and (
        is_imported or imported_policy(request)
    ):
        request.headers.pop(zs3.ACL, None)


def decide_for_accounts(store: Store, request: Request, action: str) -> bool:
    """Like zs3.decide, but as in MinIO, an imported Deny does not limit admins and users."""
    try:
        return zs3.decide(store, request, action)
    except S3Error as error:
        if error.code != "AccessDenied" or not unchanged_policy(request):
            raise
        if request.credential.role != "admin" and not zs3.policies_allow(store, request, action):
            raise
        return True


def decide_with_versions(store: Store, request: Request, action: str) -> bool:
    """Like zs3.decide, but an imported policy also covers versions and the tags of uploads."""
    earlier_check = request.check_found
    if decide_for_accounts(store, request, action):
        return True
    covering = COVERING_ACTIONS | (TAG_ACTIONS if request.operation in UPLOADS else {})
    if action not in covering or not (text := imported_policy(request)):
        return False
    request.check_found = earlier_check  # or the denial is repeated when the object is opened
    context = zs3.PolicyContext(store, request, covering[action], {})

    def is_allowed() -> bool:
        return {each.effect for each in context.applicable(text, request.bucket)} == {"Allow"}

    result = is_allowed()
    context.check_again(is_allowed)
    return result


def decide_without_tags(store: Store, request: Request, action: str) -> bool:
    """Deny a read that an imported policy allows only because of tags that MinIO did not see."""
    if action != "GetObject" or request.operation not in TAGLESS_READS:
        return True
    text = imported_policy(request)
    if "ExistingObjectTag" not in text:
        return True
    context = zs3.PolicyContext(store, request, action, {})
    context.stored = {}
    return {each.effect for each in context.applicable(text, request.bucket)} == {"Allow"}


def has_other_address(traits: Traits) -> bool:
    """Return whether a proxy has named its client, but not in X-Forwarded-For."""
    names = traits.headers
    return "x-forwarded-for" not in names and ("x-real-ip" in names or "forwarded" in names)


def use_other_address(service: Service, request: Request) -> None:
    """Read the client's address where MinIO would. Only a --trusted-proxy is believed."""
    forwarded = re.findall(r'(?i)\bfor="?([^";, ]+)', request.header("forwarded"))
    request.headers["x-forwarded-for"] = request.header("x-real-ip") or ",".join(forwarded)


def decide_as_minio() -> None:
    """Add this file's functions to the server of this process."""
    decisions = zs3.API.decisions
    decisions[decisions.index(zs3.decide)] = decide_with_versions
    decisions.append(decide_without_tags)
    zs3.API.step(zs3.RECEIVED, has_other_address, first=True)(use_other_address)
    zs3.API.step(zs3.ROUTED, lambda traits: zs3.ACL in traits.headers, first=True)(ignore_acl)
