"""zs3.start(any_credentials=True)."""

import urllib.request

import boto3
import pytest
from botocore.config import Config

import zs3
from support.boto import error_of, raw_client
from support.client import post_presigned
from support.patches import patch_zs3
from support.uploads import CHUNK_SIGNED, upload
from zs3_tools.program.arguments import read_arguments

CAT = {"Bucket": "photos", "Key": "cat"}


def client_of(server, access, secret, token=None, **options):
    keys = {"aws_access_key_id": access, "aws_secret_access_key": secret}
    return server.client(**keys, aws_session_token=token, **options)


@pytest.fixture(scope="module")
def server():
    acl = "admin:app:app-secret,reader:viewer:viewer-secret"
    with zs3.start(any_credentials=True, bucket="photos", acl=acl) as server:
        yield server


@pytest.mark.parametrize("own_process", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_made_up_credentials_and_tokens_are_accepted(own_process):
    with zs3.start(any_credentials=True, own_process=own_process) as server:
        own = server.environment["AWS_ACCESS_KEY_ID"], server.environment["AWS_SECRET_ACCESS_KEY"]
        for keys in ("a", "b"), ("minioadmin", "other"), ("a", "b", "token"), (*own, "token"):
            client_of(server, *keys).create_bucket(Bucket="photos")


def test_a_made_up_access_key_in_a_presigned_post_can_have_any_characters(server):
    form = client_of(server, "€", "b").generate_presigned_post(**CAT)
    fields = {name: text.encode().decode("latin-1") for name, text in form["fields"].items()}
    assert post_presigned(form | {"fields": fields})[0] == 204


def test_without_the_option_made_up_credentials_are_rejected():
    with zs3.start() as strict:
        assert error_of(client_of(strict, "a", "b").list_buckets) == "InvalidAccessKeyId"


@pytest.mark.parametrize("version", ["s3", "s3v4"])
def test_each_kind_of_signature_is_accepted(server, version):
    client = client_of(server, "a", "b", "token", config=Config(signature_version=version))
    assert post_presigned(client.generate_presigned_post(**CAT))[0] == 204
    client.put_object(**CAT, Body=b"meow")
    with urllib.request.urlopen(client.generate_presigned_url("get_object", CAT)) as response:
        assert response.read() == b"meow"


def test_signed_chunks_are_accepted(server):
    s3 = raw_client(server, credential=("admin", "a", "b"))
    upload(s3, "chunks", b"meow" * 5000, CHUNK_SIGNED).ok()
    assert s3.get("chunks").body == b"meow" * 5000
    s3.close()


def test_configured_users_keep_their_role_and_secret(server):
    viewer = client_of(server, "viewer", "viewer-secret")
    assert error_of(viewer.put_object, **CAT) == "AccessDenied"
    assert error_of(client_of(server, "app", "wrong").list_buckets) == "SignatureDoesNotMatch"


def test_anonymous_requests_and_public_host_names_are_still_denied(server):
    s3 = raw_client(server, credential=("admin", "a", "b"))
    assert s3.unsigned("GET", "/photos").error == "AccessDenied"
    assert s3.on_bucket("GET", headers={"host": "s3.example.com"}).error == "AccessDenied"
    s3.close()


def test_temporary_credentials_still_expire_and_made_up_ones_work():
    with zs3.start(any_credentials=True, extension="temporary-keys") as server:
        keys = [
            server.environment[f"AWS_{name}"] for name in ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY")
        ]
        sts = boto3.Session(*keys, region_name="us-east-1").client("sts", endpoint_url=server.url)
        role = {"RoleArn": "arn:aws:iam::123456789012:role/demo", "RoleSessionName": "test"}
        found = sts.assume_role(**role)["Credentials"]
        client = client_of(
            server, *map(found.get, ("AccessKeyId", "SecretAccessKey", "SessionToken"))
        )
        assert error_of(client.list_buckets) == ""
        server.advance(days=1)
        assert error_of(client.list_buckets) == "ExpiredToken"
        assert error_of(client_of(server, "ASIAMADEUP", "b", "token").list_buckets) == ""


@pytest.mark.parametrize("own_process", [False, True])
@pytest.mark.parametrize(
    "options", [{"host": "0.0.0.0"}, {"page_port": "[::]:0"}, {"distributed": True}]
)
def test_it_is_rejected_before_listening_if_other_machines_could_connect(
    options, own_process, monkeypatch
):
    for name in ("open_listeners", "ServerProcess"):
        patch_zs3(monkeypatch, name, lambda *_: pytest.fail("the server started"))
    with pytest.raises(ValueError, match="any_credentials"):
        zs3.start(any_credentials=True, own_process=own_process, **options)


def test_the_command_line_and_the_environment_cannot_enable_it(monkeypatch):
    with pytest.raises(ValueError, match="unrecognized arguments"):
        read_arguments(["--any-credentials"])
    monkeypatch.setenv("ZS3_ANY_CREDENTIALS", "1")
    with zs3.start() as server:
        assert error_of(client_of(server, "a", "b").list_buckets) == "InvalidAccessKeyId"
