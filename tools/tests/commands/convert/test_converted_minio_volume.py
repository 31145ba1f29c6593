"""A cluster allows nobody more than `zs3 server` did on the volume that it took over from MinIO."""

import contextlib
import json
import sys

import pytest

from support.commands import ZS3, started
from support.minio_policies import VERSIONING, policy_of, statement
from support.minio_volumes import Old
from support.mirror_site import run_command
from support.servers import ACL
from zs3_tools.commands import convert

OFFICE = {"Condition": {"IpAddress": {"aws:SourceIp": "127.0.0.0/8"}}}
STATEMENTS = [
    statement("Allow", "ListBucket ListBucketVersions", "photos"),
    statement("Deny", "ListBucket", "photos"),
    statement("Allow", "GetObject", "photos/office/*", **OFFICE),
]
OPTIONS = ACL, "--trusted-proxy=127.0.0.1"


def statuses(server):
    with contextlib.closing(server.client("photos")) as s3:
        s3.put("upload", x_amz_acl="public-read").ok()
        return [
            s3.get("office/plan").status,
            s3.on_bucket("GET").status,
            s3.unsigned("GET", "/photos/office/plan").status,
            s3.unsigned("GET", "/photos/office/plan", {"x-real-ip": "192.0.2.1"}).status,
            s3.unsigned("GET", "/photos?versions").status,
            s3.unsigned("GET", "/photos/upload").status,
            s3.unsigned("GET", "/photos//office/plan").status,
        ]


@pytest.mark.skipif(sys.platform != "linux", reason="zs3 convert needs Linux")
@pytest.mark.parametrize("is_linked", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_imported_policies_and_ignored_acls_keep_their_meaning(tmp_path, is_linked):
    minio = Old(tmp_path / "minio")
    text = json.dumps(policy_of([each | {"Principal": "*"} for each in STATEMENTS]))
    minio.put_settings("photos", PolicyConfigJSON=text.encode(), VersioningConfigXML=VERSIONING)
    minio.put("photos/office/plan", b"text")
    old = minio.drives[0]
    with started(*ZS3, "server", "--address=127.0.0.1:0", *OPTIONS, str(old)) as server:
        before = statuses(server)
    assert before == [200, 200, 200, 403, 403, 403, 200]
    if is_linked:
        (tmp_path / "link").symlink_to(old / ".zs3")
        old = tmp_path / "link"
    status, output = run_command(convert, str(old), str(tmp_path / "new"))
    assert status == 0, output
    options = *OPTIONS, "--distributed", "--extension=minio-policies", f"--data-dir={tmp_path}/new"
    variables = {"MINIO_DEFAULT_BUCKETS": "photos:download", "ZS3_HOST": "127.0.0.1"}
    with started(*ZS3, "--port=0", *options, **variables) as node:
        assert statuses(node) == before
