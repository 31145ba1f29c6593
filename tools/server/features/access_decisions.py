"""Decides what a client may do, from its role, the bucket policy and the ACLs."""

import contextlib
import functools
from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter
from typing import cast

from zs3 import (
    COPY,
    MARKER,
    POLICY_ROLE,
    VERSION_ID,
    Request,
    Response,
    S3Error,
    Service,
    Stage,
    Store,
    as_s3_error,
    authorize,
    cached_briefly,
    error_response,
    key_allows,
    load_bucket,
    refuse,
    removed_states,
    role_cause,
    role_grants,
    source_of,
    when,
)

from ..api import api_of
from ..policy.context import NO_OBJECT, PolicyContext, requested_action
from ..policy.evaluation import Refusal, RequestNames, enforce, evaluate
from ..policy.parser import is_public, parse_bucket_policy
from ..policy.statements import Policy, Statement
from ..storage.store import check_served
from .earlier_buckets import protect_earlier_file
from .public_access import ACL_ACTIONS, POLICY, PUBLIC_READ, is_blocked, is_published, public_grants

# --- Decisions (S3 "How Amazon S3 authorizes a request") ---
#
#     authorize -> decide              the role; without a bucket policy, its grant is enough
#       -> decide_by_policy -> enforce puts a refusal into words
#       -> Access.refusal              the role, --public-read and ACLs make up for a missing Allow
#       -> evaluate                    the statements of the bucket policy
#
# A decision that returns False has noted its error with `refuse`, and `authorize` raises it.

# Return whether the policies of a client with POLICY_ROLE allow an action.
GRANTED: Stage[Callable[[Store, Request, str], bool]] = Stage("granted")
# The bucket policy is about to be evaluated. Add the names that the request has in another dialect.
NAMED: Stage[Callable[[Access, RequestNames], None]] = Stage("named")


def policies_allow(store: Store, request: Request, action: str) -> bool:
    """Return whether the client has policies of its own, and they allow an action."""
    steps = request.steps.get(GRANTED, ()) if request.credential.role == POLICY_ROLE else ()
    return any(grant(store, request, action) for grant in steps)


class Access(PolicyContext):
    """Amazon's name of a request, with its decision by the role, the bucket policy and the ACLs."""

    @functools.cached_property
    def statements(self) -> Sequence[Statement]:
        """The statements of the bucket policy."""
        text = self.settings.get(POLICY)
        served = api_of(self.request.settings).actions
        return parse_bucket_policy(text, self.request.bucket, served=served) if text else []

    def refusal(self, has_role: bool, names: RequestNames) -> Refusal | None:
        """Return None if anything grants the action, and the bucket policy does not deny it.

        `has_role` says whether the client's role allows the action.
        """
        statements = self.statements
        restricts = is_blocked(self.settings, "RestrictPublicBuckets")
        is_restricted = restricts and any(map(is_public, statements))
        if is_restricted:  # the policy allows something only to the users that it names
            statements = [s for s in statements if s.effect == "Deny" or "*" not in s.principals]
        refusal = evaluate([Policy("The bucket policy", statements)], names)
        if not refusal or refusal.denial:  # an Allow or a Deny applies, so nothing else matters
            return refusal
        if has_role or (self.action in PUBLIC_READ and is_published(self.request, self.settings)):
            return None
        if not is_restricted:
            is_about_object = self.action.startswith("GetObject")
            if self.acl_allows(self.stored if is_about_object else None):
                return None
            self.depends_on_object |= is_about_object and self.acl_allows({})
        if self.may_learn_of_miss():
            return None
        return refusal._replace(preamble=self.preamble(is_restricted))

    def may_learn_of_miss(self) -> bool:
        """Return whether the client reads a missing object, in a bucket that it may list.

        It then gets NoSuchKey, even if only their own ACLs make objects readable. (S3 GetObject,
        "Permissions") Once a request has been authorized, it only asks what else it could do.
        """
        request = self.request
        is_read = self.action == "GetObject" and request.method in ("GET", "HEAD")
        if not is_read or request.operation or self.stored is not NO_OBJECT:
            return False
        return may(self.store, _listing_of(request), "ListBucket")

    def acl_allows(self, headers: Mapping[str, str] | None) -> bool:
        """Return whether the ACLs allow everyone the action. `headers` is as for public_grants."""
        return ACL_ACTIONS.get(self.action) in public_grants(self.settings, headers)

    def preamble(self, is_restricted: bool) -> str:
        """Return why neither the client's role nor public access allows the action."""
        causes = [role_cause(self.request.credential)]
        if is_restricted:
            causes.append("Block Public Access (RestrictPublicBuckets) limits the public policy.")
        if is_blocked(self.settings, "IgnorePublicAcls"):
            causes.append("Block Public Access (IgnorePublicAcls) disables public ACLs.")
        return " ".join(causes)


def decide(store: Store, request: Request, action: str) -> bool:
    """Decide as S3 does. Raises NoSuchBucket, or AccessDenied for an explicit Deny.

    A Deny in the bucket policy always wins. Otherwise, one grant is enough: the client's role,
    --public-read, the bucket policy or an ACL. A client with policies of its own needs their grant.
    """
    role = request.credential.role
    if role == POLICY_ROLE:
        if not policies_allow(store, request, action):
            return False
        role = "admin"  # for this one action, which now only the bucket policy can deny
    has_role = role_grants(role, request, action)
    files = request.bucket and store.local_files
    has_earlier = files and cached_briefly(
        removed_states, files, request.bucket
    )  # before it can move back
    info = load_bucket(store, request, action, has_role)
    if not info:  # the role decides, and the operation will report a missing bucket
        return has_role or refuse(request, action, role_cause(request.credential))
    if has_earlier:
        info = protect_earlier_file(store, request, action)
    if info.settings:
        check_served(info, api_of(request.settings))
    if "versionId" in request.query:
        action = requested_action(store, request, action)
        has_role = key_allows(role, request.bucket, action)
    if has_role and POLICY not in info.settings:
        return True  # only a bucket policy could take away what the role grants
    if action.endswith("BucketPolicy") and request.credential.is_root():
        return True  # somebody has to be able to repair a policy, as the root user can in S3
    return decide_by_policy(Access(store, request, action, info.settings), has_role)


def decide_by_policy(access: Access, has_role: bool) -> bool:
    """Decide with the bucket policy and the ACLs. Raises AccessDenied for an explicit Deny.

    False only means that nothing here grants the action, so a caller may still have a grant of its
    own. A Deny is raised instead, so that no caller can override it.
    """
    names = RequestNames.only(access)
    for add_names in access.request.steps.get(NAMED, ()):  # only for MinIO's users and policies
        add_names(access, names)
    refusal = enforce(functools.partial(access.refusal, has_role), names)
    if refusal and refusal.denial:
        raise cast(S3Error, access.request.refusal)
    return not refusal


def may(store: Store, request: Request, action: str) -> bool:
    """Return whether the client may do this."""
    with contextlib.suppress(S3Error, OSError):  # fail closed: an unreadable policy grants nothing
        authorize(store, request, action)
        return True
    return False


_request_fields = attrgetter(*Request.__match_args__)  # returns the arguments for Request()


def _listing_of(request: Request) -> Request:
    """Return the listing that would show whether a request's object exists."""
    listing = Request(*_request_fields(request))  # replace() would slow down every miss
    listing.key = ""
    listing.query = {"prefix": request.key}
    return listing


@when(lambda t: t.method in ("GET", "HEAD") or COPY in t.headers)
def hide_missing(service: Service, request: Request, response: Response) -> None:
    """Turn NoSuchKey into AccessDenied if the client may not list the bucket.

    (S3 GetObject, "Permissions") Users with policies of their own get NoSuchKey, as in MinIO.
    """
    if response.error in ("NoSuchKey", "NoSuchVersion") and request.credential.role != POLICY_ROLE:
        is_copy = request.method == "PUT" and COPY in request.headers
        listing = _listing_of(source_of(request) if is_copy else request)
        try:
            return authorize(service.store, listing, "ListBucket")
        except (S3Error, OSError) as error:
            failure = as_s3_error(error, request)
        if failure.status < 500:  # the message of a Deny would reveal that the key is missing
            reason = f"The object is missing, which needs s3:ListBucket to know. {failure.reason}"
            failure = S3Error("AccessDenied").because(reason)
        shown = error_response(request, failure)
        response.reason = shown.reason
        response.status = shown.status
        response.body = shown.body
        response.error = shown.error
        for name in (MARKER, VERSION_ID, "Last-Modified"):  # these describe a delete marker
            response.headers.pop(name, None)
