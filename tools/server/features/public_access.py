"""What ACLs and --public-read grant to everyone, and what Block Public Access takes away."""

from collections.abc import Mapping

from zs3 import ACL, LOST_RECORD, UPLOADS, ObjectInfo, Request, Schema, Store, requested_upload

from ..storage.versions import BUCKET_ACLS, NOT_INHERITED

# These name both bucket settings and sub-resources.
POLICY = "policy"
BLOCK = "publicAccessBlock"
OWNERSHIP = "ownershipControls"
BLOCKS = ("BlockPublicAcls", "IgnorePublicAcls", "BlockPublicPolicy", "RestrictPublicBuckets")
BUCKET_OWNER_ENFORCED = "BucketOwnerEnforced"  # the object ownership setting that disables ACLs
OWNERSHIPS = (BUCKET_OWNER_ENFORCED, "BucketOwnerPreferred", "ObjectWriter")
OWNERSHIP_SCHEMA: Schema = {
    "OwnershipControls": "Rule",
    "Rule": "ObjectOwnership",
    "ObjectOwnership": OWNERSHIPS,
}
NO_OWNERSHIP = "none"  # the setting after DeleteBucketOwnershipControls
OWNERSHIP_HEADER = "x-amz-object-ownership"  # sent with CreateBucket


# --- ACLs (S3 "Access control list (ACL) overview") ---

ALL_USERS = "http://acs.amazonaws.com/groups/global/AllUsers"
ACL_SCHEMA = {
    "AccessControlPolicy": "Owner? AccessControlList?",
    "Owner": "ID? DisplayName?",
    "AccessControlList": "Grant*",
    "Grant": "Grantee? Permission?",
    "Grantee": "ID? DisplayName? URI? EmailAddress? Type?",  # minio-go repeats xsi:type as Type
}
# A canned ACL, or a value of BUCKET_ACLS -> the permissions that it grants to all users.
GRANTS: dict[str, tuple[str, ...]] = {
    "private": (),
    "public-read": ("READ",),
    "public-read-write": ("READ", "WRITE"),
    "public-list": ("READ",),
    "public-list-write": ("READ", "WRITE"),
}
# An action -> the ACL permission that allows it.
ACL_ACTIONS = {
    "ListBucket": "READ",
    "GetBucketLocation": "READ",
    "GetObject": "READ",
    "GetObjectVersion": "READ",
    "PutObject": "WRITE",
}
PUBLIC_READ = ("ListBucket", "GetBucketLocation", "GetObject")  # actions that --public-read allows


def is_blocked(settings: Mapping[str, str], block: str) -> bool:
    """Return whether a bucket has one of the Block Public Access settings in BLOCKS."""
    return f"<{block}>true<" in settings.get(BLOCK, "")


def public_grants(
    settings: Mapping[str, str], headers: Mapping[str, str] | None = None
) -> tuple[str, ...]:
    """Return what ACLs grant everyone on a bucket or, given its headers, on an object in it."""
    if BUCKET_OWNER_ENFORCED in settings.get(OWNERSHIP, ""):  # this disables ACLs
        return ()
    if is_blocked(settings, "IgnorePublicAcls") or LOST_RECORD in (headers or ()):
        return ()
    acl = settings.get(ACL, "")
    if headers is not None:
        inherited = acl if acl in BUCKET_ACLS else ""
        acl = headers.get(ACL) or inherited
    return GRANTS.get(acl, ())


def stored_acl(store: Store, request: Request) -> str:
    """Return the value to store for the ACL that a request gives its bucket or object.

    Applications set their bucket's ACL at each start. That must not hide objects that inherit it.
    """
    acl = request.header(ACL)
    if request.key or store.stat_bucket(request.bucket).settings.get(ACL) in BUCKET_ACLS:
        return acl
    return BUCKET_ACLS.get(acl, acl)


def is_published(request: Request, settings: Mapping[str, str]) -> bool:
    """Return whether --public-read or MINIO_DEFAULT_BUCKETS publishes a request's bucket."""
    if settings.get("zs3-own-access") == "converted":  # its old server ignored that variable
        return request.bucket in request.settings.options.get("own_public_read", ())
    return request.bucket in request.settings.public_read


def would_publish(store: Store, request: Request, source: ObjectInfo) -> bool:
    """Return whether a copy without an ACL would be public, although its source's ACL is not."""
    has_private_acl = source.headers.get(ACL, NOT_INHERITED) not in (NOT_INHERITED, *BUCKET_ACLS)
    return has_private_acl and store.stat_bucket(request.bucket).settings.get(ACL) in BUCKET_ACLS


def keep_copy_private(store: Store, request: Request, source: ObjectInfo) -> None:
    """Give a copy without an ACL the ACL private, if it would otherwise be published."""
    if request.operation == "CopyObject":
        if not request.header(ACL) and would_publish(store, request, source):
            request.headers[ACL] = "private"
    elif would_publish(store, request, source):
        upload = requested_upload(store, request)
        if ACL not in upload.headers:
            store.change(UPLOADS, upload.record.key, ACL, "private")
