"""Terraform's provider for MinIO learns from an error's text that a resource has been removed.

With any other text, `plan` stops. The rows are what version 3.40 of the provider compares, for the
resources that zs3 supports. Real MinIO has to pass too."""

import contextlib
import re

import pytest

from support.client import Client
from support.minio_clients import running_zs3
from support.real_minio import SECRET, needs_minio, running_minio
from support.users import Admin

GO_CLIENT = {"user-agent": "MinIO (linux; amd64) minio-go/v7.0.98"}
NO_ACCOUNT = (
    r"^\w+: The specified service account is not found"
    r" \(Specified service account does not exist\)$"
)
# A request for something that is missing -> a pattern for "CODE: MESSAGE".
ADMIN_ERRORS = {
    "delete-service-account?accessKey=gone": "not found|service account does not exist",
    "get-bucket-quota?bucket=gone": "does not exist",
    "group?group=gone": "group does not exist",
    "info-canned-policy?name=gone": "^XMinioAdminNoSuchPolicy:",
    "info-service-account?accessKey=gone": NO_ACCOUNT,
    "user-info?accessKey=gone": "^XMinioAdminNoSuchUser:",
}
S3_ERRORS = {
    "/gone?notification": "^NoSuchBucket:.*does not exist",
    "/plain/doc?legal-hold": "^InvalidRequest:.*ObjectLockConfiguration",
    "/plain/gone": r"^NoSuchKey: The specified key does not exist\.$",
    "/plain?cors": "CORS configuration does not exist",
    "/plain?lifecycle": "The lifecycle configuration does not exist",
    "/plain?object-lock": "Object Lock configuration does not exist",
    "/plain?policy": "^NoSuchBucketPolicy:",
    "/plain?tagging": "^NoSuchTagSet:",
    "/locked/doc?retention": "^NoSuchObjectLockConfiguration:",
    "/locked/gone?legal-hold": "^NoSuchKey:",
}


@pytest.mark.slow
@pytest.mark.parametrize("running", [running_zs3, pytest.param(running_minio, marks=needs_minio)])
def test_each_error_has_the_text_that_the_provider_compares(running, tmp_path):
    with (
        running(tmp_path / "data") as server,
        contextlib.closing(Client([server.port], "", ("admin", "root", SECRET))) as s3,
    ):
        s3.request("PUT", "/plain").ok()
        s3.request("PUT", "/locked", headers={"x-amz-bucket-object-lock-enabled": "true"}).ok()
        for bucket in "plain", "locked":
            s3.request("PUT", f"/{bucket}/doc").ok()
        admin = Admin(s3)
        answers = []
        for line, pattern in ADMIN_ERRORS.items():
            route, name, value = re.split("[?=]", line)
            answers.append((admin.call(route, **{name: value}), pattern))
        admin.add_user("app")
        admin.call("update-group-members", {"group": "staff", "members": ["app"]}).ok()
        removal = {"group": "staff", "members": ["gone"], "isRemove": True}
        answers.append((admin.call("update-group-members", removal), "does not exist"))
        for target, pattern in S3_ERRORS.items():
            path, _, query = target.partition("?")
            answers.append((s3.request("GET", path, query, headers=GO_CLIENT), pattern))
            s3.close()  # after some errors, MinIO closes the connection without saying so
    texts = [(f"{each.text('Code')}: {each.text('Message')}", pattern) for each, pattern in answers]
    assert [(text, pattern) for text, pattern in texts if not re.search(pattern, text)] == []
