"""Webhooks that were set up for MinIO: the authorities that they trust, and expired objects."""

import shutil
import ssl
import subprocess

import pytest
import trustme

import zs3
from support.boto import client
from support.minio_clients import running_zs3
from support.real_minio import SECRET
from support.servers import wait_until
from support.webhooks import webhook

FOR_MINIO = "arn:minio:sqs::app:webhook"
FOR_AWS = "arn:aws:sqs:us-east-1:000000000000:app"


def add_rule(s3, arn, *events, **filters):
    rows = [{"Name": name, "Value": value} for name, value in filters.items()]
    rule = {"QueueArn": arn, "Events": events, "Filter": {"Key": {"FilterRules": rows}}}
    configuration = {"QueueConfigurations": [rule]}
    s3.put_bucket_notification_configuration(
        Bucket="photos", NotificationConfiguration=configuration
    )


@pytest.mark.parametrize(
    ("arn", "selected", "expected"),
    [
        (FOR_MINIO, ["ObjectRemoved:*"], ["ObjectRemoved:Delete"]),
        (FOR_MINIO, ["LifecycleExpiration:*", "ObjectRemoved:*"], ["LifecycleExpiration:Delete"]),
        (FOR_AWS, ["ObjectRemoved:*"], []),
        (FOR_AWS, ["LifecycleExpiration:*"], ["LifecycleExpiration:Delete"]),
    ],
)
def test_an_expiration_is_a_deletion_only_for_minios_rules(arn, selected, expected):
    with zs3.start(bucket="photos", extension="events") as server:
        s3 = server.client()
        add_rule(s3, arn, *(f"s3:{name}" for name in selected))
        rule = {"Status": "Enabled", "Filter": {}, "Expiration": {"Days": 1}}
        configuration = {"Rules": [rule]}
        s3.put_bucket_lifecycle_configuration(Bucket="photos", LifecycleConfiguration=configuration)
        s3.put_object(Bucket="photos", Key="cat")
        server.advance(days=3)
        assert [record["eventName"] for record in server.events()] == expected


@pytest.mark.parametrize(
    ("arn", "expected"),
    [
        (FOR_MINIO, [("ObjectCreated:Put", "cat.jpg"), ("ObjectCreated:PutTagging", "cat.jpg")]),
        (FOR_AWS, []),
    ],
)
def test_wildcards_and_tags_count_only_for_minios_rules(arn, expected):
    with zs3.start(bucket="photos", extension="events") as server:
        s3 = server.client()
        add_rule(s3, arn, "s3:ObjectCreated:*", suffix="*.jpg")
        for key in "cat.jpg", "cat.png":
            s3.put_object(Bucket="photos", Key=key)
            s3.put_object_tagging(Bucket="photos", Key=key, Tagging={"TagSet": []})
        found = [(each["eventName"], each["s3"]["object"]["key"]) for each in server.events()]
        assert found == expected


def plain_authority(directory):
    """Write hook.pem and its authority's ca.crt, which lacks what Python 3.13 wants by default."""
    if not shutil.which("openssl"):
        pytest.skip("needs openssl")
    (directory / "san").write_text("subjectAltName=IP:127.0.0.1\n")
    key = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes"
    for line in (
        f"req -x509 {key} -keyout ca.key -out ca.crt -subj /CN=authority",
        f"req {key} -keyout hook.key -out hook.csr -subj /CN=hook",
        "x509 -req -in hook.csr -CA ca.crt -CAkey ca.key -set_serial 2 -extfile san -out hook.crt",
    ):
        subprocess.run(["openssl", *line.split()], cwd=directory, check=True, capture_output=True)
    parts = [(directory / name).read_text() for name in ("hook.key", "hook.crt")]
    (directory / "hook.pem").write_text("".join(parts))


@pytest.mark.parametrize("is_trusted", [False, True])
def test_a_webhook_is_trusted_only_through_an_authority_in_certs_cas(tmp_path, is_trusted):
    plain_authority(tmp_path)
    (authorities := tmp_path / "certs/CAs/private").mkdir(parents=True)
    (authorities / "README").write_text("no certificate")
    trustme.CA().cert_pem.write_to_path(authorities / "other.crt")
    if is_trusted:
        shutil.copy(tmp_path / "ca.crt", authorities)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "hook.pem")
    with webhook(context) as (url, documents):
        prefix = "MINIO_NOTIFY_WEBHOOK"
        variables = {f"{prefix}_ENABLE_app": "on", f"{prefix}_ENDPOINT_app": url}
        with running_zs3(tmp_path / "data", f"--certs-dir={tmp_path}/certs", **variables) as server:
            s3 = client(server, ("admin", "root", SECRET))
            s3.create_bucket(Bucket="photos")
            add_rule(s3, FOR_MINIO, "s3:ObjectCreated:*")
            s3.put_object(Bucket="photos", Key="cat")
            if is_trusted:
                wait_until(lambda: documents)
            else:
                server.wait_for_line("CERTIFICATE_VERIFY_FAILED", 60)
        assert [each["Key"] for each in documents] == ["photos/cat"] * is_trusted
