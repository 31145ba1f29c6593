"""ACL grants and all canned ACLs, for the aws extension (S3 "Access control list overview").

Grants are validated, stored and returned. Only a grant to AllUsers has an effect: the stored header
ACL, which the server enforces, gets the canned ACL that allows no more than the grants do. The
grants themselves are in the stored header or bucket setting STORED.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple
from xml.etree.ElementTree import Element

from zs3 import (
    ACL,
    GRANT,
    OWNER,
    OWNER_ID,
    Operation,
    Request,
    Response,
    S3Error,
    Service,
    Store,
    Xml,
    attributes_of,
    authorize,
    document,
    find_bucket,
    invalid,
    make_change,
    parse_xml,
    when,
    xml,
)

from ...server.features.access_settings import check_public_acl
from ...server.features.amazon_in_tests import OBJECT_WRITES
from ...server.features.public_access import (
    ACL_SCHEMA,
    ALL_USERS,
    BUCKET_OWNER_ENFORCED,
    OWNERSHIP,
    OWNERSHIP_HEADER,
    is_blocked,
    is_published,
    stored_acl,
)
from .common import peek_body

STORED = "zs3-grants"  # PERMISSION=GRANTEE for each grant, separated by spaces; "-" for no grants
HEADER_PREFIX = "x-amz-grant-"
MAX_GRANTS = 100
PERMISSIONS = ("READ", "WRITE", "READ_ACP", "WRITE_ACP", "FULL_CONTROL")
HEADERS = {HEADER_PREFIX + name.lower().replace("_", "-"): name for name in PERMISSIONS}
AUTHENTICATED_USERS = "http://acs.amazonaws.com/groups/global/AuthenticatedUsers"
LOG_DELIVERY = "http://acs.amazonaws.com/groups/s3/LogDelivery"
PUBLIC_GROUPS = (ALL_USERS, AUTHENTICATED_USERS)  # S3 "The meaning of 'public'"
GROUPS = (*PUBLIC_GROUPS, LOG_DELIVERY)
EC2_ID = "6aa5a366c34c1cbe25dc49211496e913e0351eb0e8c37aa3477e40942ec6b97c"  # reads AMI bundles
CANONICAL_ID = re.compile("[0-9a-f]{64}")
GRANTEE_TYPES = {b"CanonicalUser", b"Group", b"AmazonCustomerByEmail"}


class Grant(NamedTuple):
    permission: str
    grantee: str  # a group's URI or a canonical user ID


OWNER_GRANT = Grant("FULL_CONTROL", OWNER_ID)
# The canned ACLs that the server itself rejects -> their grants, besides OWNER_GRANT.
CANNED = {
    "authenticated-read": [Grant("READ", AUTHENTICATED_USERS)],
    "aws-exec-read": [Grant("READ", EC2_ID)],
    "bucket-owner-read": [],  # the bucket's owner also owns the object
    "log-delivery-write": [Grant("WRITE", LOG_DELIVERY), Grant("READ_ACP", LOG_DELIVERY)],
}

# --- Parsing ---


def checked_grantee(kind: str, value: str, argument: str) -> str:
    """Return a grantee whose kind is id, uri or emailaddress. `argument` names it in errors."""
    if kind == "emailaddress":  # Amazon S3 stopped accepting them in October 2025
        raise S3Error("MethodNotAllowed", "Grantees cannot be specified by email address.")
    if kind == "uri" and value not in GROUPS:
        raise invalid(argument, value, "Invalid group uri")
    if kind == "id" and not CANONICAL_ID.fullmatch(value):
        raise invalid(argument, value, "Invalid id")
    return value


def grants_in_headers(headers: Mapping[str, str]) -> list[Grant]:
    """Parse headers such as `x-amz-grant-read: id="ID", uri="URI"`. Raises InvalidArgument."""
    grants = []
    for name in [name for name in headers if name.startswith(HEADER_PREFIX)]:
        for item in headers[name].split(","):
            kind, _, value = item.partition("=")
            kind = kind.strip().lower()
            if name not in HEADERS or kind not in ("id", "uri", "emailaddress"):
                raise invalid(name, headers[name], "Argument format not recognized")
            grants.append(Grant(HEADERS[name], checked_grantee(kind, value.strip('" '), kind)))
    return grants


def grant_in_element(node: Element) -> Grant:
    """Parse a Grant element. Raises MalformedACLError or InvalidArgument."""
    permission = node.findtext("Permission", "")
    arguments = {"URI": "Group/URI", "ID": "CanonicalUser/ID", "EmailAddress": "EmailAddress"}
    for name, argument in arguments.items():
        if permission in PERMISSIONS and (value := node.findtext(f"Grantee/{name}")):
            return Grant(permission, checked_grantee(name.lower(), value, argument))
    raise S3Error("MalformedACLError")


def grants_in_document(request: Request, body: bytes) -> list[Grant]:
    """Parse an AccessControlPolicy. Raises MalformedXML, MalformedACLError or InvalidArgument."""
    tree = parse_xml(body, "AccessControlPolicy", ACL_SCHEMA)
    types = re.findall(rb"""\sxsi:type=["']([^"']*)""", body)  # parse_xml drops attributes
    owner = tree.findtext("Owner/ID")
    if not owner or tree.find("AccessControlList") is None or set(types) - GRANTEE_TYPES:
        raise S3Error("MalformedACLError")
    grants = [grant_in_element(node) for node in tree.iter("Grant")]
    if request.settings.is_for_tests:
        checked_grantee("id", owner, "CanonicalUser/ID")
    return grants


def stored_grants(attributes: Mapping[str, str]) -> list[Grant] | None:
    """Return the grants of a bucket or object, or None if it has one of the server's own ACLs."""
    if STORED in attributes:
        return [Grant(*item.split("=")) for item in attributes[STORED].split() if item != "-"]
    canned = CANNED.get(attributes.get(ACL, ""))
    return None if canned is None else [OWNER_GRANT, *canned]


# --- Setting an ACL ---


def check_allowed(store: Store, request: Request, grants: Sequence[Grant]) -> None:
    """Raise an error unless the client and the bucket's configuration allow these grants."""
    if len(grants) > MAX_GRANTS:
        raise S3Error("MalformedACLError", f"An ACL can have at most {MAX_GRANTS} grants.")
    authorize(store, request, "PutObjectAcl" if request.key else "PutBucketAcl")
    if set(grants) <= {OWNER_GRANT}:
        return
    if request.header(OWNERSHIP_HEADER) == BUCKET_OWNER_ENFORCED:
        raise S3Error("InvalidBucketAclWithObjectOwnership")
    bucket = find_bucket(store, request.bucket)
    if bucket and BUCKET_OWNER_ENFORCED in bucket.settings.get(OWNERSHIP, ""):
        raise S3Error("AccessControlListNotSupported")
    if any(grant.grantee in PUBLIC_GROUPS for grant in grants):
        check_public_acl(store, request)


def check_canned(store: Store, request: Request) -> None:
    """Check an ACL in CANNED."""
    check_allowed(store, request, CANNED[request.headers[ACL]])


def use_grants(store: Store, request: Request, grants: Sequence[Grant]) -> None:
    """Check grants, and set the request's headers ACL and STORED for them."""
    public = {grant.permission for grant in grants if grant.grantee == ALL_USERS}
    acl = "public-read" if "READ" in public else "private"
    if "FULL_CONTROL" in public or {"READ", "WRITE"} <= public:
        acl = "public-read-write"
    request.headers[ACL] = acl  # first, because policy conditions test this header
    check_allowed(store, request, grants)
    request.headers[STORED] = " ".join(map("=".join, grants)) or "-"


@when(lambda t: t.method in ("PUT", "POST"))
def read_grant_headers(service: Service, request: Request) -> None:
    """Convert the x-amz-grant-* headers of a write to the headers to store."""
    request.headers.pop(STORED, None)  # a client cannot set it directly
    if not (grants := grants_in_headers(request.headers)):
        return
    if request.operation not in (*OBJECT_WRITES, "CreateBucket", "PutBucketAcl", "PutObjectAcl"):
        raise S3Error("InvalidArgument", "This operation does not accept grants.")
    if ACL in request.headers and (request.form is None or "acl" in request.form):
        text = "Specifying both Canned ACLs and Header Grants is not allowed"
        raise S3Error("InvalidRequest", text)
    use_grants(service.store, request, grants)
    if request.operation in OBJECT_WRITES:
        authorize(service.store, request, "PutObject")  # again, now that it has the header ACL


def put_acl(operation: Operation, store: Store, request: Request) -> Response:
    """Wrap PutBucketAcl and PutObjectAcl to store grants."""
    body = peek_body(request).strip()
    if body and ACL not in request.headers:
        use_grants(store, request, grants_in_document(request, body))
        make_change(request, store.change, ACL, stored_acl(store, request))
    else:
        operation(store, request)
    store.change(request.bucket, request.key, STORED, request.header(STORED))
    return Response(200)


def create_bucket(operation: Operation, store: Store, request: Request) -> Response:
    """Wrap CreateBucket to store grants. As in S3, an existing bucket gets the new ACL."""
    response = operation(store, request)
    if request.header(STORED) != store.stat_bucket(request.bucket).settings.get(STORED, ""):
        store.change(request.bucket, "", STORED, request.header(STORED))
    return response


@when(lambda t: t.method == "PUT" and OWNERSHIP in t.parameters)
def keep_acls_enabled(request: Request, change: Callable[..., Any], *arguments: Any) -> Any:
    """Reject disabling ACLs while the bucket's ACL grants anything to others."""
    grants = stored_grants(request.store.stat_bucket(request.bucket).settings) or []
    if BUCKET_OWNER_ENFORCED in arguments[-1] and set(grants) - {OWNER_GRANT}:
        raise S3Error("InvalidBucketAclWithObjectOwnership")
    return change(*arguments)


# --- Reading an ACL ---


def render_grant(grant: Grant) -> str:
    if grant.grantee in GROUPS:
        return GRANT.format("Group", xml(URI=grant.grantee), grant.permission)
    user = OWNER if grant.grantee == OWNER_ID else xml(ID=grant.grantee)
    return GRANT.format("CanonicalUser", user, grant.permission)


def get_acl(operation: Operation, store: Store, request: Request) -> Response:
    """Wrap GetBucketAcl and GetObjectAcl to return the grants that are in effect."""
    settings = store.stat_bucket(request.bucket).settings
    grants = stored_grants(attributes_of(store, request))
    if grants is None or BUCKET_OWNER_ENFORCED in settings.get(OWNERSHIP, ""):
        return operation(store, request)
    if is_blocked(settings, "IgnorePublicAcls"):
        grants = [grant for grant in grants if grant.grantee not in PUBLIC_GROUPS]
    if is_published(request, settings) and Grant("READ", ALL_USERS) not in grants:
        grants.append(Grant("READ", ALL_USERS))
    shown = Xml("".join(map(render_grant, grants)))
    return document("AccessControlPolicy", Owner=OWNER, AccessControlList=shown)
