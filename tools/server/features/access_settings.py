"""The operations on ACLs, bucket policies, Block Public Access and Object Ownership."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from zs3 import (
    ACL,
    ANY_ELEMENTS,
    ANYONE,
    ERRORS,
    GRANT,
    OWNER,
    OWNER_ID,
    S3_NAMESPACE,
    Request,
    Response,
    S3Error,
    Store,
    Xml,
    attributes_of,
    authorize,
    child_texts,
    create_bucket,
    document,
    existing,
    get_bucket_configuration,
    invalid,
    make_change,
    parse_xml,
    xml,
)

from ..api import api_of
from ..documents import setting_of, strict_text
from ..policy.parser import is_public, parse_bucket_policy, validate_policy
from ..policy.statements import MAX_POLICY_BYTES, Statement
from .access_decisions import may
from .public_access import (
    ACL_SCHEMA,
    ALL_USERS,
    BLOCK,
    BLOCKS,
    BUCKET_OWNER_ENFORCED,
    GRANTS,
    NO_OWNERSHIP,
    OWNERSHIP,
    OWNERSHIP_HEADER,
    OWNERSHIP_SCHEMA,
    OWNERSHIPS,
    POLICY,
    is_blocked,
    is_published,
    public_grants,
    stored_acl,
)

ERRORS |= {
    "InvalidBucketAclWithObjectOwnership": (
        400,
        "Bucket cannot have ACLs set with ObjectOwnership's BucketOwnerEnforced setting",
    ),
    "MalformedACLError": (
        400,
        "The XML you provided was not well-formed or did not validate against our published schema",
    ),
    "MissingSecurityHeader": (400, "Your request was missing a required header"),
    "OwnershipControlsNotFoundError": (404, "The bucket ownership controls were not found"),
    "UnexpectedContent": (400, "This request does not support content"),
}


def check_public_acl(store: Store, request: Request) -> None:
    """Raise AccessControlListNotSupported or AccessDenied unless a public ACL may be set."""
    authorize(store, request, "PutObjectAcl" if request.key else "PutBucketAcl")
    bucket = existing(store.stat_bucket, request.bucket)
    settings = bucket.settings if bucket else {}
    if BUCKET_OWNER_ENFORCED in settings.get(OWNERSHIP, ""):
        raise S3Error("AccessControlListNotSupported")
    if is_blocked(settings, "BlockPublicAcls"):
        raise S3Error("AccessDenied", "Block Public Access (BlockPublicAcls) forbids this ACL.")


def get_acl(store: Store, request: Request) -> Response:
    """GET ?acl: the owner has full control, and everyone has what ACLs and --public-read grant."""
    settings = store.stat_bucket(request.bucket).settings
    grants = {*public_grants(settings, attributes_of(store, request) if request.key else None)}
    if is_published(request, settings):
        grants.add("READ")
    shown = [GRANT.format("CanonicalUser", OWNER, "FULL_CONTROL")]
    shown += [GRANT.format("Group", xml(URI=ALL_USERS), name) for name in sorted(grants)]
    return document("AccessControlPolicy", Owner=OWNER, AccessControlList=Xml("".join(shown)))


def canned_acl_of(body: bytes) -> str:
    """Return the canned ACL that grants the same as an AccessControlPolicy document.

    Raises MalformedXML, MalformedACLError, or AccessControlListNotSupported if there is none.
    """
    tree = parse_xml(body, "AccessControlPolicy", ACL_SCHEMA)
    if not tree.findtext("Owner/ID") or tree.find("AccessControlList") is None:
        raise S3Error("MalformedACLError")
    given = set()
    for grant in tree.iter("Grant"):
        grantee = grant.findtext("Grantee/URI") or grant.findtext("Grantee/ID")
        given.add((grantee, grant.findtext("Permission")))
    given.discard((OWNER_ID, "FULL_CONTROL"))
    for acl, permissions in GRANTS.items():
        if given == {(ALL_USERS, permission) for permission in permissions}:
            return acl
    raise S3Error("AccessControlListNotSupported")


def put_acl(store: Store, request: Request) -> Response:
    """PUT ?acl of a bucket or an object, with either x-amz-acl or an equivalent document."""
    acl = request.header(ACL)
    body = request.body.read_all()
    if not acl and not body.strip():
        raise S3Error("MissingSecurityHeader", MissingHeaderName=ACL)
    if acl and body.strip():
        raise S3Error("UnexpectedContent")
    if body.strip():
        acl = request.headers[ACL] = canned_acl_of(body)  # policy conditions test this header
        authorize(store, request, "PutObjectAcl" if request.key else "PutBucketAcl")
        api_of(request.settings).acl_checks[acl](store, request)
    make_change(request, store.change, ACL, stored_acl(store, request))
    return Response(200)


def requested_block(store: Store, request: Request) -> str:
    """Return the Block Public Access document to store. Raises MalformedXML."""
    root = "PublicAccessBlockConfiguration"
    sent = child_texts(parse_xml(request.body.read_all(), root, ANY_ELEMENTS))
    values = {name: text.strip().lower() for name, text in sent.items()}
    if not values.keys() <= {*BLOCKS} or not {*values.values()} <= {"true", "false"}:
        raise S3Error("MalformedXML")
    return block_document(values)


def block_document(values: Mapping[str, str]) -> str:
    """Render the Block Public Access document in which the settings without a value are false."""
    root = "PublicAccessBlockConfiguration"
    shown = {name: values.get(name, "false") for name in BLOCKS}
    return f"<{root}{S3_NAMESPACE}>{xml(**shown)}</{root}>"


change_block = setting_of(BLOCK, requested_block)


def ownership_rule(store: Store, request: Request, ownership: str) -> str:
    """Render an object ownership rule. Raises an error if it would disable a public ACL."""
    bucket = existing(store.stat_bucket, request.bucket)
    acls = {request.header(ACL), bucket.settings.get(ACL, "") if bucket else ""}
    if ownership == BUCKET_OWNER_ENFORCED and any(map(GRANTS.get, acls)):
        raise S3Error("InvalidBucketAclWithObjectOwnership")
    return xml(Rule=xml(ObjectOwnership=ownership))


def requested_ownership(store: Store, request: Request) -> str:
    """Return the ownership controls to store. Raises MalformedXML."""
    tree = parse_xml(request.body.read_all(), "OwnershipControls", OWNERSHIP_SCHEMA)
    return ownership_rule(store, request, tree.findtext("Rule/ObjectOwnership", ""))


change_ownership = setting_of(OWNERSHIP, requested_ownership)


def check_public_policy(store: Store, bucket: str, policy: Sequence[Statement]) -> None:
    """Raise AccessDenied for a public policy if the bucket has BlockPublicPolicy."""
    settings = store.stat_bucket(bucket).settings
    if is_blocked(settings, "BlockPublicPolicy") and any(map(is_public, policy)):
        raise S3Error(
            "AccessDenied", "Block Public Access (BlockPublicPolicy) forbids this policy."
        )


def requested_policy(store: Store, request: Request) -> str:
    """Return the bucket policy to store. Raises MalformedPolicy, NotImplemented, AccessDenied."""
    text = strict_text(request.body.read_all(MAX_POLICY_BYTES), "MalformedPolicy").strip()
    policy = validate_policy(text, request.bucket, request.settings)
    check_public_policy(store, request.bucket, policy)
    return text


change_policy = setting_of(POLICY, requested_policy)


def create_bucket_with_access(store: Store, request: Request) -> Response:
    """CreateBucket with an ACL and object ownership. As in S3, an existing bucket gets the ACL."""
    ownership = request.header(OWNERSHIP_HEADER)
    if ownership not in ("", *OWNERSHIPS):
        raise invalid(OWNERSHIP_HEADER, ownership)
    if ownership:
        authorize(store, request, "PutBucketOwnershipControls")
    rule = ownership_rule(store, request, ownership) if ownership else ""
    response = create_bucket(store, request)
    acl = stored_acl(store, request)
    if acl != store.stat_bucket(request.bucket).settings.get(ACL, ""):
        store.change(request.bucket, "", ACL, acl)
    if rule:
        store.change(request.bucket, "", OWNERSHIP, rule)
    return response


def get_bucket_ownership(store: Store, request: Request) -> Response:
    """GET ?ownershipControls. Until they are set or deleted, a bucket reports S3's default."""
    if store.stat_bucket(request.bucket).settings.get(OWNERSHIP) == NO_OWNERSHIP:
        raise S3Error("OwnershipControlsNotFoundError", BucketName=request.bucket)
    return get_bucket_configuration(store, request)


def delete_bucket_ownership(store: Store, request: Request) -> Response:
    """DELETE ?ownershipControls. Afterwards, Terraform waits until a GET returns an error."""
    store.change(request.bucket, "", OWNERSHIP, NO_OWNERSHIP)
    return Response(204)


def get_policy_status(store: Store, request: Request) -> Response:
    """GET ?policyStatus. Raises NoSuchBucketPolicy for a private bucket without a policy."""
    text = store.stat_bucket(request.bucket).settings.get(POLICY, "")
    is_open = may(store, replace(request, credential=ANYONE), "ListBucket")
    if not text and not is_open:
        raise S3Error("NoSuchBucketPolicy", BucketName=request.bucket)
    if not is_open:
        policy = parse_bucket_policy(text, request.bucket, served=api_of(request.settings).actions)
        is_open = any(map(is_public, policy))
    return document("PolicyStatus", IsPublic=is_open)
