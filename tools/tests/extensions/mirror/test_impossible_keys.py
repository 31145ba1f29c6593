"""A key that the target can never store is reported, and holds back nothing else."""

import json

import pytest

from support.mirrors import error

# The methods that a server rejects for such a key, and its response
REFUSALS = {
    "InvalidKey": (("GET", "HEAD", "PUT", "DELETE"), 400),
    "XMinioInvalidObjectName": (("GET", "HEAD", "PUT", "DELETE"), 400),
    "DirectoryObjectContainsData": (("PUT",), 400),
    "ExistingObjectIsDirectory": (("PUT",), 409),
    "ExistingObjectIsFile": (("PUT",), 409),
    "ObjectParentIsFile": (("PUT",), 409),
}


def refuse(portal, code, methods, status):
    portal.replace(
        error(status, code), lambda asked: asked.method in methods and "/odd" in asked.target
    )


def set_policy(site):
    resource = "arn:aws:s3:::photos/*"
    statement = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject"}
    policy = json.dumps(
        {"Version": "2012-10-17", "Statement": [statement | {"Resource": resource}]}
    )
    site.here.on_bucket("PUT", "policy", policy.encode()).ok()


@pytest.mark.parametrize("code", REFUSALS)
def test_later_deletions_arrive_and_deleting_the_key_ends_the_alarm(site, portal, code):
    refuse(portal, code, *REFUSALS[code])
    site.put(deleted=b"1", odd=b"1")
    site.put(deleted=None)
    assert site.there.keys() == [] and code in site.problems()
    site.put(odd=None)
    site.assert_well()


@pytest.mark.parametrize("code", ["InvalidKey", "ObjectParentIsFile"])
def test_a_deleted_version_of_the_key_holds_back_no_policy(site, portal, code):
    refuse(portal, code, *REFUSALS[code])
    site.start(mirror_configuration=True)
    site.enable_versioning()
    for body in b"1", None, b"2":
        site.put(odd=body)
    set_policy(site)
    assert site.restore("--saved-configuration", into=site.top / "new") == 0, site.output
    assert "configured: 'photos?policy'" in site.output


def test_a_deleted_object_that_the_target_still_has_holds_back_a_policy(site, portal):
    site.start(mirror_configuration=True)
    site.put(odd=b"private")
    refuse(portal, "MetadataTooLarge", ("PUT", "DELETE"), 400)
    for body in None, b"2":
        site.put(odd=body)
    set_policy(site)
    assert site.there.get("odd").body == b"private"
    assert site.restore("--saved-configuration", into=site.top / "new") == 1
    assert "configured: 'photos?policy'" not in site.output


def test_a_deletion_that_fails_for_another_reason_is_not_dropped(site, portal):
    site.put(odd=b"1")
    refuse(portal, "AccessDenied", ("GET", "HEAD"), 403)
    site.put(odd=None)
    portal.heal()
    site.wait(61)
    assert site.there.keys() == []
