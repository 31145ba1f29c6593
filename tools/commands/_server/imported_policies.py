"""Keep two habits of MinIO's policies that no statement of zs3 can express."""

from __future__ import annotations

import re

import zs3
from zs3 import Request, Service, Store, Traits

from .._import_minio.transfer import IMPORTED_POLICY, fingerprint

# An action on versions -> the action that allowed it in MinIO. The import cannot add the former to
# a policy, because `mc anonymous set none` would leave them there.
COVERING_ACTIONS = {
    "DeleteObject": "DeleteObject",
    "GetObject": "GetObject",
    "ListBucketVersions": "ListBucket",
}


def decide_with_versions(store: Store, request: Request, action: str) -> bool:
    """Like zs3.decide, but until an imported policy is replaced, it also covers versions."""
    if zs3.decide(store, request, action):
        return True
    if request.credential is not zs3.ANYONE or action not in COVERING_ACTIONS:
        return False
    settings = request.bucket_info.settings if request.bucket_info else {}
    text = settings.get(zs3.POLICY, "")
    if settings.get(IMPORTED_POLICY) != fingerprint(text) or zs3.BLOCK in settings:
        return False
    context = zs3.PolicyContext(store, request, COVERING_ACTIONS[action], settings)

    def is_allowed() -> bool:
        return {each.effect for each in context.applicable(text, request.bucket)} == {"Allow"}

    result = is_allowed()
    context.check_again(is_allowed)
    return result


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
    zs3.API.step(zs3.RECEIVED, has_other_address, first=True)(use_other_address)
