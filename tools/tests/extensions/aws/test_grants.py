"""ACL grants and canned ACLs. Invariant: only a grant to AllUsers lets anonymous clients in."""

import itertools

import pytest

import zs3
from support.boto import error_of
from support.visits import visit

PHOTOS = {"Bucket": "photos"}
CAT = {**PHOTOS, "Key": "cat"}
GROUPS = "http://acs.amazonaws.com/groups"
EVERYONE = f"{GROUPS}/global/AllUsers"
SIGNED_IN = f"{GROUPS}/global/AuthenticatedUsers"
LOGS = f"{GROUPS}/s3/LogDelivery"
OTHER = "ab" * 32
OWNER = (zs3.OWNER_ID, "FULL_CONTROL")
PERMISSIONS = ("READ", "WRITE", "READ_ACP", "WRITE_ACP", "FULL_CONTROL")


def grants(acl):
    return [
        (each["Grantee"].get("URI") or each["Grantee"]["ID"], each["Permission"])
        for each in acl["Grants"]
    ]


def document(*pairs):
    def grantee(name):
        return (
            {"Type": "Group", "URI": name} if ":" in name else {"Type": "CanonicalUser", "ID": name}
        )

    listed = [{"Grantee": grantee(name), "Permission": permission} for name, permission in pairs]
    return {"AccessControlPolicy": {"Owner": {"ID": zs3.OWNER_ID}, "Grants": listed}}


def test_grants_are_returned_and_only_all_users_gains_access(server, s3):
    s3.put_object(**CAT)
    for grant in itertools.product((EVERYONE, SIGNED_IN, LOGS, OTHER), PERMISSIONS):
        s3.put_object_acl(**CAT, **document(OWNER, grant))
        s3.put_bucket_acl(**PHOTOS, **document(grant))
        assert grants(s3.get_object_acl(**CAT)) == [OWNER, grant]
        assert grants(s3.get_bucket_acl(**PHOTOS)) == [grant]
        may_read = grant in ((EVERYONE, "READ"), (EVERYONE, "FULL_CONTROL"))
        for path in ("/photos/cat", "/photos?list-type=2"):
            assert visit(server, path).status == (200 if may_read else 403), grant
        may_write = grant == (EVERYONE, "FULL_CONTROL")
        assert visit(server, "/photos/new", "PUT").status == (200 if may_write else 403), grant


@pytest.mark.parametrize(
    ("acl", "expected"),
    [
        ({"ACL": "authenticated-read"}, [OWNER, (SIGNED_IN, "READ")]),
        ({"ACL": "bucket-owner-read"}, [OWNER]),
        ({"GrantRead": f'uri="{LOGS}", id={OTHER}'}, [(LOGS, "READ"), (OTHER, "READ")]),
    ],
)
def test_a_new_object_or_bucket_takes_an_acl_until_it_is_replaced(server, s3, acl, expected):
    upload = {**CAT, "UploadId": s3.create_multipart_upload(**CAT, **acl)["UploadId"]}
    part = {"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1)["ETag"]}
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})
    assert grants(s3.get_object_acl(**CAT)) == expected
    s3.put_object(**CAT, **acl)
    assert grants(s3.get_object_acl(**CAT)) == expected
    assert visit(server, "/photos/cat").status == 403
    assert "zs3-grants" not in s3.head_object(**CAT)["ResponseMetadata"]["HTTPHeaders"]

    s3.copy_object(**PHOTOS, Key="copy", CopySource=CAT)
    s3.put_object_acl(**CAT, ACL="private")
    for key in ("copy", "cat"):
        assert grants(s3.get_object_acl(**PHOTOS, Key=key)) == [OWNER]
    s3.create_bucket(Bucket="films", **acl)
    assert grants(s3.get_bucket_acl(Bucket="films")) == expected


@pytest.mark.parametrize(
    ("acl", "error"),
    [
        ({"GrantRead": f"uri={GROUPS}/s3/Nobody"}, "InvalidArgument"),
        ({"GrantRead": "id=short"}, "InvalidArgument"),
        ({"GrantRead": "name=a"}, "InvalidArgument"),
        ({"GrantRead": "emailAddress=a@example.com"}, "MethodNotAllowed"),
        ({"GrantRead": f"id={OTHER}", "ACL": "private"}, "InvalidRequest"),
        (document((OTHER, "EVERYTHING")), "MalformedACLError"),
        (document(*[(OTHER, "READ")] * 101), "MalformedACLError"),
    ],
)
def test_an_invalid_acl_changes_nothing(s3, acl, error):
    most = [(OTHER, "WRITE")] * 100
    s3.put_bucket_acl(**PHOTOS, **document(*most))
    assert error_of(s3.put_bucket_acl, **PHOTOS, **acl) == error
    assert grants(s3.get_bucket_acl(**PHOTOS)) == most


def test_block_public_access_and_object_ownership_apply(s3):
    enforced = {"OwnershipControls": {"Rules": [{"ObjectOwnership": "BucketOwnerEnforced"}]}}
    s3.put_public_access_block(**PHOTOS, PublicAccessBlockConfiguration={"BlockPublicAcls": True})
    for acl in ({"ACL": "authenticated-read"}, {"GrantRead": f"uri={EVERYONE}"}):
        assert error_of(s3.put_object, **CAT, **acl) == "AccessDenied"
    s3.put_bucket_acl(**PHOTOS, ACL="log-delivery-write")
    error = error_of(s3.put_bucket_ownership_controls, **PHOTOS, **enforced)
    assert error == "InvalidBucketAclWithObjectOwnership"
    s3.put_bucket_acl(**PHOTOS, ACL="private")
    s3.put_bucket_ownership_controls(**PHOTOS, **enforced)
    error = error_of(s3.put_object, **CAT, GrantRead=f"id={OTHER}")
    assert error == "AccessControlListNotSupported"


def test_an_object_does_not_inherit_a_public_acl_from_its_bucket(server, s3):
    s3.put_bucket_acl(**PHOTOS, ACL="public-read")
    s3.put_object(**CAT)
    assert visit(server, "/photos/cat").status == 403


def test_an_anonymous_upload_cannot_grant_anything(server, s3):
    s3.put_bucket_acl(**PHOTOS, ACL="public-read-write")
    headers = {"x-amz-grant-read": f"uri={EVERYONE}"}
    assert visit(server, "/photos/cat", "PUT", headers).status == 403
    assert visit(server, "/photos/cat", "PUT", {"zs3-grants": f"READ={OTHER}"}).status == 200
    assert grants(s3.get_object_acl(**CAT)) == [OWNER]
