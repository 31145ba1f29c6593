"""A bucket policy that was imported from MinIO keeps its meaning until a client replaces it."""

import contextlib
import json

import pytest

from support.client import Client
from support.commands import ZS3, started
from support.minio_policies import VERSIONING, policy_of, statement
from support.minio_volumes import Old
from support.signatures import ADMIN, WRITER
from support.users import Admin

TAGGED = {"Condition": {"StringEquals": {"s3:ExistingObjectTag/a": "b"}}}
STATEMENTS = [
    statement("Allow", "GetObject PutObject", "photos/open/*"),
    statement("Allow", "GetObject", "photos/tagged/*", **TAGGED),
    statement("Deny", "GetObject", "photos/open/secret"),
]


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    old = Old(tmp_path_factory.mktemp("imported"))
    text = json.dumps(policy_of([each | {"Principal": "*"} for each in STATEMENTS]))
    old.put_settings("photos", PolicyConfigJSON=text.encode(), VersioningConfigXML=VERSIONING)
    old.put("photos/open/secret", b"text")
    command = *ZS3, "server", "--quiet", "--address=127.0.0.1:0", str(old.drives[0])
    acl = ",".join(map(":".join, (ADMIN, WRITER)))
    with (
        started(*command, ZS3_ACL=acl, ZS3_WORKERS="1", ZS3_FSYNC="0") as server,
        contextlib.closing(Client([server.port], "photos")) as root,
    ):
        yield root


def test_an_imported_deny_spares_only_admins_and_users(root):
    root.get("open/secret").ok()
    with contextlib.closing(Admin(root).add_user("app", built_in="readonly")) as user:
        user.get("open/secret").ok()
    with contextlib.closing(root.using(WRITER)) as writer:
        assert writer.get("open/secret").error == "AccessDenied"
    assert root.unsigned("GET", "/photos/open/secret").error == "AccessDenied"


@pytest.mark.parametrize(("tags", "status"), [("a=b", 200), ("a=c", 403)])
def test_an_imported_allow_covers_a_version_under_its_condition(root, tags, status):
    version = root.put("tagged/cat", x_amz_tagging=tags).ok().headers["x-amz-version-id"]
    assert root.unsigned("GET", f"/photos/tagged/cat?versionId={version}").status == status


def test_tags_do_not_open_the_source_of_a_copy(root):
    root.put("tagged/dog", x_amz_tagging="a=b").ok()
    root.put("open/dog", x_amz_tagging="a=b").ok()
    for source, status in ("open/dog", 200), ("tagged/dog", 403):
        headers = {"x-amz-copy-source": f"photos/{source}"}
        assert root.unsigned("PUT", "/photos/open/copy", headers).status == status
