"""Tells the web console who can reach a file, and what a change would publish."""

import contextlib
import json
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from urllib.parse import quote

from zs3 import (
    ACL,
    ANYONE,
    PROXY_HEADERS,
    SHOWN,
    TAGS,
    ObjectInfo,
    Request,
    Response,
    S3Error,
    Service,
    Store,
    Traits,
    as_s3_error,
    authorize,
    find_bucket,
    parse_integer,
    split_query,
    steps_for,
    when,
)

from ..api import api_of
from ..documents import as_list, shallow
from ..features.access_decisions import Access, may
from ..features.access_settings import check_public_acl, check_public_policy
from ..features.public_access import GRANTS, POLICY, is_published
from ..policy.actions import is_on_object
from ..policy.conditions import SECURE, STORED_TAG, condition_key
from ..policy.context import passes, requested_action
from ..policy.evaluation import RequestNames
from ..policy.parser import is_public, validate_policy
from ..policy.statements import Statement
from ..storage.version_names import as_version
from ..storage.versions import versions_in


class UnknownValue(Exception):
    """A policy tests a value that differs between anonymous requests, such as the IP address."""


class AnonymousAccess(Access):
    """Decides for all anonymous clients at once and, without an object key, for all objects.

    A statement that applies only to some of them counts if its effect is the `assumed` effect.
    """

    assumed = "Deny"

    def value(self, key: str, unsent: str | None) -> str | None:
        """Return a value that all these requests share. Raises UnknownValue for other values."""
        row = condition_key(key)
        if row == SECURE and self.assumed == "Deny":
            return "true"  # anyone can use HTTPS
        is_identity = row in ("aws:principalarn", "aws:userid", "aws:username")
        if is_identity or (row == STORED_TAG and self.request.key):
            return super().value(key, unsent)
        raise UnknownValue

    def holds(self, operator: str, key: str, values: Sequence[str]) -> bool:
        """Return whether a condition holds. Without a user, ${aws:username} leaves no values."""
        can_hold = bool(values) or passes(operator, None, values)
        return can_hold and super().holds(operator, key, values)

    def meets(self, statement: Statement, operator: str, key: str, values: list[str]) -> bool:
        """Return whether all these requests meet a condition, or are assumed to."""
        try:
            return super().meets(statement, operator, key, values)
        except UnknownValue:
            return statement.effect == self.assumed

    def publishes(self, statement: Statement) -> bool:
        """Return whether a statement is public, and is not only for clients that have signed in."""
        if not (is_public(statement) and (statement.actions or statement.not_action)):
            return False
        try:
            has_resources = statement.not_resource or self.resolve(statement, statement.resources)
        except UnknownValue:
            has_resources = True
        return bool(has_resources) and self.meets_conditions(statement)

    def applies(self, statement: Statement) -> bool:
        """Return whether a statement applies to all these requests, or is assumed to."""
        if not self.concerns(statement):
            return False
        is_assumed = statement.effect == self.assumed
        try:
            if self.selects_objects(statement):
                on_any_object = statement._replace(resources=["*"], not_resource=False)
                return is_assumed and super().applies(on_any_object)
            return super().applies(statement)
        except UnknownValue:
            return is_assumed

    def selects_objects(self, statement: Statement) -> bool:
        """Return whether the decision is for all objects, but the statement names only some."""
        if self.request.key or not is_on_object(self.action):
            return False
        patterns = [each for each in self.resolve(statement, statement.resources) if "/" in each]
        return bool(patterns) and f"{self.request.bucket}/*" not in patterns


def public_access(store: Store, request: Request, planned: Mapping[str, str] | None = None) -> str:
    """Return whether anonymous clients can read an object or a bucket: "yes", "no" or "partly".

    "partly" means that it depends on the client, the object key or a version ID, or that a bucket
    is open only for listing or writing. An object's own ACL can differ from its bucket's result.
    `planned` is the headers that the object would get, or the settings that the bucket would get.
    """
    anonymous = replace(request, credential=ANYONE)
    settings = store.stat_bucket(request.bucket).settings
    if planned and not request.key:
        settings = {**settings, **planned}
    read = requested_action(store, request, "GetObject")
    by_id = requested_action(store, replace(request, query={"versionId": "null"}), "GetObject")

    def is_open(action: str, assumed: str) -> bool:
        access = AnonymousAccess(store, anonymous, action, settings)
        access.assumed = assumed
        if planned and request.key:
            access.stored = planned
        if action == "GetObjectVersion":
            access.stored = as_version(access.stored)
        return not access.refusal(False, RequestNames.only(access))

    # An extension can deny too, but can only be asked about the present.
    if is_open(read, assumed="Deny") and (planned or may(store, anonymous, "GetObject")):
        return "yes"
    actions = {read, by_id} if request.key else {read, by_id, "ListBucket", "PutObject"}
    return "partly" if any(is_open(action, assumed="Allow") for action in actions) else "no"


def asks_for_access(traits: Traits, header: str = "x-zs3-permissions") -> bool:
    """Return whether a request has a header of the console, and is signed in Authorization.

    Whoever has a presigned URL can add headers to it, and must learn nothing about its signer.
    """
    return header in traits.headers and "authorization" in traits.headers


@when(lambda t: asks_for_access(t) or asks_for_access(t, "x-zs3-plan"))
def forbid_reuse(service: Service, request: Request, response: Response) -> None:
    """Keep caches from giving the console's responses to anyone else (RFC 9111, 4.1)."""
    response.headers["Vary"] = "*"  # Cache-Control would pass for the object's own header


def can_reach_s3_port(request: Request) -> bool:
    """Return whether a client has come directly to the console's own port, beside the S3 port.

    Behind a proxy or a mapped port, only the address that the client has used is known to work.
    The console's port serves the whole S3 API too.
    """
    options = request.settings.options
    if not (request.settings.page and options.get("page_port")):
        return False
    is_same_port = request.header("host").endswith(f":{options['page_port']}")
    is_same_address = options["host"] in (options["page_host"], "0.0.0.0", "::")
    return is_same_port and is_same_address and PROXY_HEADERS.isdisjoint(request.headers)


@when(asks_for_access)
def show_permissions(service: Service, request: Request, response: Response) -> None:
    """Report what the client may do in the bucket, so the console shows only buttons that work.

    A successful signed request also learns its role, and whether the bucket or object is public.
    If it can reach the S3 port beside the console's own port, it learns that port too.
    """
    actions = {"write": "PutObject", "admin": "DeleteObjectVersion"}  # permission -> action to test
    folder = replace(request, key=request.key or request.query.get("prefix", ""))
    names = [name for name, action in actions.items() if may(service.store, folder, action)]
    if service.store.versions:
        names.append("versions")
    response.headers["x-zs3-permissions"] = ", ".join(sorted(names))
    if response.status != 200 or request.credential is ANYONE:
        return
    response.headers["x-zs3-role"] = request.credential.role
    if can_reach_s3_port(request):
        response.headers["x-zs3-port"] = str(request.settings.options["port"])
    if request.bucket and request.operation:
        with contextlib.suppress(S3Error, OSError):  # without the header, the console says nothing
            response.headers["x-zs3-public"] = public_access(service.store, request)


@when(asks_for_access)
def show_causes(service: Service, request: Request, response: Response) -> None:
    """Report the causes of access that S3's responses merge, so that the console can keep them.

    These are an object's own ACL, and the parts of a bucket's configuration that are public.
    """
    store = service.store
    if request.credential is ANYONE or response.status not in (200, 404):
        return
    with contextlib.suppress(S3Error, OSError):  # the bucket or object is missing
        if request.operation == "HeadObject" and response.status == 200:
            info = stored_object(store, request)
            response.headers["x-zs3-acl"] = info.headers.get(ACL, "")
            # A proxy that compresses responses changes ETag, and removes Content-Length.
            response.headers["x-zs3-etag"] = f'"{info.as_found().etag}"'
            response.headers["x-zs3-size"] = str(info.as_found().size)
            has_locks = "object-lock" in store.stat_bucket(request.bucket).settings
            reads = ("GetObjectRetention", "GetObjectLegalHold")
            if has_locks and not all(may(store, replace(request), each) for each in reads):
                response.headers["x-zs3-locks"] = "hidden"
        elif request.operation == "GetBucketPolicy":
            response.headers["x-zs3-public-by"] = ", ".join(public_causes(store, request)) or "none"


def stored_object(store: Store, request: Request) -> ObjectInfo:
    """Return the requested object or version as it is stored, so with only its own ACL."""
    version = request.query.get("versionId")
    versions = versions_in(store, request.bucket) if version else None
    found = versions and versions.find(request.bucket, request.key, version or "")
    return found.info if found else store.stat_object(request.bucket, request.key)


def public_causes(store: Store, request: Request) -> Iterator[str]:
    """Yield what publishes a bucket: "acl", "option", and the index of each public statement."""
    settings = store.stat_bucket(request.bucket).settings
    if GRANTS.get(settings.get(ACL, "")):
        yield "acl"
    if is_published(request, settings):
        yield "option"
    access = AnonymousAccess(store, replace(request, credential=ANYONE), "GetObject", settings)
    access.assumed = "Allow"
    yield from (str(at) for at, each in enumerate(access.statements) if access.publishes(each))


@when(lambda t: asks_for_access(t, "x-zs3-plan") and t.method == "HEAD" and not t.is_own)
def show_forecast(service: Service, request: Request, response: Response) -> None:
    """Report what a change to a bucket or object would do, so the console can say so first.

    The plan is a query string with `actions`, and with the `acl`, `tags` and `size` to be stored.
    With `current`, the change is to make the requested version current by deleting newer versions.
    With `statement`, the change is to add that statement to the bucket policy.
    """
    store = service.store
    if request.credential is ANYONE or not request.bucket:
        return
    # The console's changes are conditional, and a policy can require that.
    headers = request.headers | {"if-match" if response.status == 200 else "if-none-match": "*"}
    change = replace(request, headers=headers)
    try:
        plan = dict(split_query(request.header("x-zs3-plan")))
        if response.status == 403 and "GetObject" in plan.get("actions", ""):  # or GetObjectAcl...
            authorize(store, change, "GetObject")
            raise S3Error("AccessDenied")  # a missing object must look like a private object
        forecast = forecast_change(store, change, plan)
        is_found = response.status == 200 and request.operation == "HeadObject"
        if "current" in plan and is_found and may(store, change, "DeleteObject"):
            forecast = forecast_object(store, request, stored_object(store, request))
    except (S3Error, OSError) as error:
        forecast = {"refusal": as_s3_error(error, request).message}
    pairs = [f"{name}={quote(text, safe='')}" for name, text in forecast.items()]
    response.headers["x-zs3-forecast"] = "&".join(pairs) or "allowed"


def forecast_change(store: Store, request: Request, plan: Mapping[str, str]) -> dict[str, str]:
    """Return how public the result of a write would be, and when it would expire.

    Raises the error with which the client's rights or Block Public Access would reject the change.
    """
    actions = api_of(request.settings).actions.intersection(plan.get("actions", "").split())
    planned = {ACL: plan.get("acl", ""), TAGS: plan.get("tags", "")}
    headers = request.headers | {name: text for name, text in planned.items() if text}
    for action in sorted(actions):
        method = "DELETE" if action.startswith("Delete") else "PUT"
        authorize(store, replace(request, method=method, headers=headers, operation=""), action)
    if GRANTS.get(planned[ACL]):
        check_public_acl(store, replace(request, method="PUT", headers=headers, operation=""))
    needed = {"PutObject"} if request.key else {"GetBucketPolicy", "PutBucketPolicy"}
    if not needed <= actions:
        return {}  # only a client that could make the change may learn its result
    if not find_bucket(store, request.bucket):
        return {}
    if not request.key:
        return forecast_statement(store, request, plan.get("statement", ""))
    size = parse_integer(plan.get("size", "0"), "size", 0, sys.maxsize)
    info = ObjectInfo(request.key, size, "", request.settings.now(), dict(planned))
    return forecast_object(store, request, info)


def forecast_statement(store: Store, request: Request, text: str) -> dict[str, str]:
    """Return how much one more statement would publish, despite the policy's Deny statements.

    Raises the error with which PutBucketPolicy would reject the longer policy.
    """
    stored = store.stat_bucket(request.bucket).settings.get(POLICY, '{"Statement": []}')
    try:
        policy = json.loads(stored)
        added = json.loads(shallow(text))
        others = as_list(policy["Statement"])
    except ValueError, LookupError, TypeError:
        raise S3Error("MalformedPolicy") from None
    whole = json.dumps(policy | {"Statement": [*others, added]})
    parsed = validate_policy(whole, request.bucket, request.settings)
    check_public_policy(store, request.bucket, parsed)
    denials = [each for each in others if each["Effect"] == "Deny"]
    planned = {ACL: "", POLICY: json.dumps(policy | {"Statement": [*denials, added]})}
    return {"public": public_access(store, request, planned)}


def forecast_object(store: Store, request: Request, info: ObjectInfo) -> dict[str, str]:
    """Return how public `info` would be as the current version, and when it would expire."""
    current = replace(request, query={}, bucket_info=store.stat_bucket(request.bucket))
    planned = {ACL: "", **info.headers}
    shown = {"content-type": "", **planned}  # the headers that HeadObject would return
    for show in steps_for(current)[SHOWN] if request.key else ():
        show(current, replace(info, key=request.key), shown)
    return {
        "public": public_access(store, current, planned),
        "expiration": shown.get("x-amz-expiration", ""),
    }
