"""The routes of MinIO's admin API: who may use them, and how their bodies are encoded."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import NamedTuple

from zs3 import (
    ERRORS,
    PAYLOADS,
    Request,
    Response,
    S3Error,
    Service,
    authenticate,
    check_data_directory,
    check_host,
    check_writable,
    open_body,
    payload_hash,
    policies_allow,
    refuse_minio_admin,
    shallow,
    unix_time,
    without_repetition,
)

from ..._minio.accounts import Accounts, UnreadableAccounts, changing_accounts
from . import operations as ops
from .encryption import decrypt, encrypt
from .identities import AccountCache
from .server_info import server_info

ADMIN_PATH = "/minio/admin/v3/"
EVERYTHING = "admin:*"  # every change needs this, so that nobody can grant more than they have
MAX_BODY_BYTES = 256 * 1024
NO_CLUSTERS = "The extension users is not supported in a cluster. Define users with --acl."
ERRORS["UnreadableUsers"] = (409, "The users cannot be read.")  # mc would retry a 500 or a 503


class AdminRoute(NamedTuple):
    """A request of the admin API."""

    method: str
    operation: Callable[[Accounts, ops.Call], object]
    action: str = EVERYTHING
    is_encrypted: bool = False  # applies to the bodies of both the request and the response
    status: int = 200


ROUTES = {
    "info": AdminRoute("GET", server_info, "admin:ServerInfo"),
    # Users
    "add-user": AdminRoute("PUT", ops.add_user, is_encrypted=True),
    "list-users": AdminRoute("GET", ops.list_users, "admin:ListUsers", is_encrypted=True),
    "remove-user": AdminRoute("DELETE", ops.remove_user),
    "revoke-tokens/builtin": AdminRoute("POST", ops.revoke_tokens, status=204),
    "set-user-status": AdminRoute("PUT", ops.set_user_status),
    "user-info": AdminRoute("GET", ops.user_info, "admin:GetUser"),
    # Groups
    "group": AdminRoute("GET", ops.group_info, "admin:GetGroup"),
    "groups": AdminRoute("GET", ops.list_groups, "admin:ListGroups"),
    "set-group-status": AdminRoute("PUT", ops.set_group_status),
    "update-group-members": AdminRoute("PUT", ops.update_group),
    # Policies
    "add-canned-policy": AdminRoute("PUT", ops.add_policy),
    "idp/builtin/policy-entities":
        AdminRoute("GET", ops.policy_entities, "admin:ListUserPolicies", is_encrypted=True),
    "idp/builtin/policy/attach": AdminRoute("POST", ops.attach_policies, is_encrypted=True),
    "idp/builtin/policy/detach": AdminRoute("POST", ops.detach_policies, is_encrypted=True),
    "info-canned-policy": AdminRoute("GET", ops.policy_info, "admin:GetPolicy"),
    "list-canned-policies": AdminRoute("GET", ops.list_policies, "admin:ListUserPolicies"),
    "remove-canned-policy": AdminRoute("DELETE", ops.remove_policy),
    "set-user-or-group-policy": AdminRoute("PUT", ops.set_policies),
    # Service accounts
    "add-service-account": AdminRoute("PUT", ops.add_service_account, is_encrypted=True),
    "delete-service-account": AdminRoute("DELETE", ops.remove_service_account, status=204),
    "info-access-key": AdminRoute("GET", ops.service_account_info, is_encrypted=True),
    "info-service-account": AdminRoute("GET", ops.service_account_info, is_encrypted=True),
    "list-access-keys-bulk": AdminRoute("GET", ops.list_access_keys, is_encrypted=True),
    "list-service-accounts": AdminRoute("GET", ops.list_service_accounts, is_encrypted=True),
    "update-service-account":
        AdminRoute("POST", ops.update_service_account, is_encrypted=True, status=204),
}  # fmt: skip


def admit_admin(route: AdminRoute, service: Service, request: Request) -> None:
    """Admit admins of all buckets, and users who have the route's action. See Api.own_routes."""
    check_host(service, request)
    authenticate(request, unix_time())
    if not (request.credential.is_root() or policies_allow(service.store, request, route.action)):
        raise S3Error("AccessDenied", "Access Denied. Use the permanent credentials of an admin.")
    # Signature Version 2 covers neither the query nor the body.
    if not request.auth or (request.wire.declared != 0 and payload_hash(request) in PAYLOADS):
        raise S3Error("AccessDenied", "Use Signature Version 4, with the SHA-256 of the body.")
    if request.settings.options.get("distributed"):
        raise S3Error("NotImplemented", NO_CLUSTERS)
    if request.method != route.method:
        raise S3Error("MethodNotAllowed", Method=request.method, AllowedMethods=route.method)


def read_body(route: AdminRoute, request: Request) -> ops.Json:
    """Return the JSON object in a request, or {} without a body. Raises InvalidRequest."""
    data = open_body(request).read_all(MAX_BODY_BYTES)
    if route.is_encrypted:
        data = decrypt(request.credential.secret, data)
    try:
        text = shallow(data.decode("utf-8-sig")) or "{}"
        body = json.loads(text, object_pairs_hook=without_repetition)
        json.dumps(body, ensure_ascii=False, allow_nan=False).encode()  # no lone surrogates
    except json.JSONDecodeError as error:
        raise S3Error("InvalidRequest", f"The body is not valid JSON: {error}") from None
    except ValueError:
        body = None
    if not isinstance(body, dict):
        raise S3Error("InvalidRequest", "The body must be a JSON object in UTF-8.")
    return body


def apply_change(route: AdminRoute, cache: AccountCache, call: ops.Call) -> object:
    """Run an operation that changes the accounts, and return its result once they are stored."""
    settings = call.request.settings
    check_data_directory(settings)
    check_writable(settings)
    try:
        with changing_accounts(settings.options["data_dir"]) as accounts:
            # The client may have lost its permissions while it was sending the body.
            admit_admin(route, call.service, call.request)
            return route.operation(accounts, call)
    except UnreadableAccounts as error:
        raise S3Error("UnreadableUsers", str(error)) from None
    finally:  # the last flush can fail after the file was replaced
        cache.invalidate()


def answer_admin(
    route: AdminRoute, cache: AccountCache, service: Service, request: Request
) -> Response:
    """Respond to a request that admit_admin has admitted."""
    if route.method == "GET":
        snapshot = cache.current(request.settings)
        if route.operation is not server_info:  # which needs no accounts
            check_data_directory(request.settings)
            if snapshot.problem:
                raise S3Error("UnreadableUsers", snapshot.problem)
        result = route.operation(snapshot.accounts, ops.Call(service, request, {}))
    else:
        result = apply_change(route, cache, ops.Call(service, request, read_body(route, request)))
    if result is None:
        return Response(route.status)
    body = json.dumps(result).encode()
    if route.is_encrypted:
        body = encrypt(request.credential.secret, body)
    headers = {"Content-Type": "application/json", "Cache-Control": "no-store"}
    return Response(route.status, headers, body)


def refuse_others(service: Service, request: Request) -> None:
    """Reject a request that has no row in ROUTES, by its name."""
    if "quota" in request.path:
        refuse_minio_admin(service, request)  # it explains --quota
    raise S3Error(
        "NotImplemented",
        f"zs3 does not support {request.path.removeprefix(ADMIN_PATH)[:80]} of MinIO's admin API."
        " It supports `mc admin` user, group, policy, accesskey and info.",
    )
