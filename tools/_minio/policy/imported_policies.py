"""Keep the habits of MinIO's policies that no statement of zs3 can express."""

import re
from collections.abc import Mapping

import zs3
from zs3 import Request, Response, Service, Traits

from ...program import current
from ...server.features.access_decisions import NAMED, Access
from ...server.features.public_access import BLOCK, POLICY
from ...server.policy.context import PolicyContext
from ...server.policy.evaluation import RequestNames
from ..marks import COPIED, IMPORTED_POLICY, OWN_ACCESS, fingerprint
from .decisions import TAGLESS_READS, UPLOADS, minio_actions, server_action, without_tags

# The actions that also covered versions or the tags of uploads in MinIO. The import cannot add the
# other actions to a policy, because `mc anonymous set none` would leave them there.
COVERING_ACTIONS = {"DeleteObject", "GetObject", "ListBucket", "PutObject"}


def bucket_settings(request: Request) -> Mapping[str, str]:
    """Return the configuration that `decide` in access_decisions.py has read for a request."""
    return request.bucket_info.settings if request.bucket_info else {}


def unchanged_policy(request: Request) -> str:
    """Return the imported bucket policy, unless a client has since replaced it."""
    settings = bucket_settings(request)
    text = settings.get(POLICY, "")
    return text if settings.get(IMPORTED_POLICY) == fingerprint(text) else ""


def imported_policy(request: Request) -> str:
    """Return the imported bucket policy for an anonymous request, if the bucket may be public."""
    if request.credential is not zs3.ANYONE or BLOCK in bucket_settings(request):
        return ""
    return unchanged_policy(request)


def ignore_acl(service: Service, request: Request) -> None:
    """Ignore the ACL that an application sends along to an imported bucket, as MinIO did.

    Buckets that 1.9.0 imported lack OWN_ACCESS, and their owners may rely on ACLs by now."""
    is_imported = bucket_settings(request).keys() >= {COPIED, OWN_ACCESS}
    takes_acl = request.operation in (*UPLOADS, "CreateBucket")
    if takes_acl and (is_imported or imported_policy(request)):
        request.headers.pop(zs3.ACL, None)


def name_for_imported_policy(access: Access, names: RequestNames) -> None:
    """Give a request the names under which MinIO tested the bucket policy.

    MinIO tested it only for anonymous clients, so an imported Deny does not limit admins and users.
    """
    request = access.request
    if request.credential.role in ("admin", zs3.POLICY_ROLE) and unchanged_policy(request):
        access.statements = []
    elif text := imported_policy(request):
        action = minio_actions(request, server_action(access))[-1]
        if action in COVERING_ACTIONS and action != access.action:
            names.needed[0].append(PolicyContext(access.store, request, action, {}))
        is_tagless = server_action(access) == "GetObject" and request.operation in TAGLESS_READS
        if is_tagless and "ExistingObjectTag" in text:
            names.needed.append([without_tags(PolicyContext(access.store, request, action, {}))])


def show_dialect(service: Service, request: Request, response: Response) -> None:
    """Tell the web console that its edit of the bucket policy would end MinIO's rules."""
    if request.operation == "GetBucketPolicy" and response.status == 200:
        response.headers["x-zs3-dialect"] = "minio" if unchanged_policy(request) else "amazon"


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
    current.API.step(NAMED)(name_for_imported_policy)
    current.API.step(zs3.SERVED, lambda traits: "x-zs3-permissions" in traits.headers)(show_dialect)
    current.API.step(zs3.RECEIVED, has_other_address, first=True)(use_other_address)
    current.API.step(zs3.ROUTED, lambda traits: zs3.ACL in traits.headers, first=True)(ignore_acl)
