"""Admin requests reach their routes from any client, and the bucket minio keeps its objects."""

import json
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest

import zs3
from support.boto import raw_client
from support.minio_clients import admin_client, admin_error, running_zs3, s3_client
from support.users import Admin, keys_of
from zs3_tools.extensions._users.admin import ROUTES

WEBHOOK = "http://127.0.0.1:1/hook"


def admin_of(server, region=""):
    address = SimpleNamespace(port=urlsplit(server.url).port)
    return admin_client(address, "minioadmin", "minioadmin", region)


@pytest.fixture
def server():
    with zs3.start(bucket="minio", extension="users") as running:
        yield running


@pytest.fixture
def s3(server):
    client = raw_client(server, "minio")
    yield client
    client.close()


@pytest.mark.parametrize("region", ["", "eu-west-1"])
def test_with_a_bucket_named_minio_a_removed_user_is_locked_out(server, s3, region):
    user = Admin(s3).add_user("app", built_in="readwrite")
    admin = admin_of(server, region)
    admin.group_add("staff", ["app"])
    assert json.loads(admin.group_list()) == ["staff"]
    user.put("a", b"").ok()
    admin.user_disable("app")
    assert user.put("b", b"").error == "InvalidAccessKeyId"
    admin.user_enable("app")
    admin.user_remove("app")
    assert user.put("c", b"").error == "InvalidAccessKeyId"
    assert s3.keys() == ["a"]


@pytest.mark.parametrize("region", ["", "eu-west-1"])
def test_without_the_extension_an_admin_request_fails_and_stores_nothing(region):
    with zs3.start(bucket="minio") as server:
        for call in admin_of(server, region).user_disable, admin_of(server, region).user_remove:
            with pytest.raises(Exception, match="--extension=users"):
                call("app")
        s3 = raw_client(server, "minio")
        assert s3.keys() == []
        s3.close()


def test_objects_with_the_names_of_routes_stay_readable(tmp_path):
    keys = [f"admin/v{version}/{name}" for version in (3, 4) for name in (*ROUTES, "notes")]
    with zs3.start(bucket="minio", data_dir=tmp_path) as server:
        s3 = raw_client(server, "minio")
        for key in keys:
            s3.put(key, key.encode()).ok()
        s3.close()
    with zs3.start(extension="users", data_dir=tmp_path) as server:
        s3 = raw_client(server, "minio")
        assert [s3.get(key).ok().body.decode() for key in keys] == keys
        assert json.loads(admin_of(server).info())["mode"] == "online"
        s3.put("admin/v3/notes", b"new").ok()
        s3.delete("admin/v3/set-user-status").ok()
        assert set(keys) - set(s3.keys()) == {"admin/v3/set-user-status"}
        s3.close()


@pytest.mark.parametrize("target", ["info", "user-info?accessKey=app"])
def test_version_4_is_sent_back_to_version_3(s3, target):
    name, _, query = target.partition("?")
    answer = s3.request("GET", f"/minio/admin/v4/{name}", query)
    assert (answer.status, json.loads(answer.body)["Code"]) == (426, "XMinioAdminVersionMismatch")


def test_minio_py_can_decrypt_responses(server):
    admin = admin_of(server)
    assert json.loads(admin.user_list()) == {}
    created = admin.add_service_account(access_key="job", secret_key=keys_of("job")[2])
    assert json.loads(created)["credentials"]["accessKey"] == "job"


@pytest.fixture(scope="module")
def configured():
    events = f"arn:minio:sqs:*:app:webhook={WEBHOOK}#authorization=Bearer%20token,queue={WEBHOOK}"
    options = {"events": events, "quota": "logs=1M", "cors_origin": "https://a.example"}
    with zs3.start(bucket="logs,photos", extension="users", **options) as running:
        client = raw_client(running)
        yield Admin(client)
        client.close()


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("region name=eu-west-1", ""),
        ('site region="us-east-1" comment="a b"', ""),
        (f"notify_webhook:app endpoint={WEBHOOK}", ""),
        (f'notify_webhook:app endpoint="{WEBHOOK}" auth_token="Bearer token" client_cert=""', ""),
        (f"notify_webhook:app enable=on endpoint={WEBHOOK} auth_token=token queue_limit=9", ""),
        ("notify_webhook:other enable=off", ""),
        ("# comment\ncompression enable=off\napi cors_allow_origin=https://a.example", ""),
        (f"notify_webhook:app endpoint={WEBHOOK}/hunter2", "MINIO_NOTIFY_WEBHOOK_ENDPOINT_app"),
        ("notify_webhook:app auth_token=hunter2", "MINIO_NOTIFY_WEBHOOK_AUTH_TOKEN_app"),
        (f"notify_webhook:app endpoint={WEBHOOK} auth_token=", "MINIO_NOTIFY_WEBHOOK_AUTH_TOKEN"),
        ("notify_webhook:app enable=off", "MINIO_NOTIFY_WEBHOOK_ENABLE_app=off"),
        (f"notify_webhook endpoint={WEBHOOK}", "MINIO_NOTIFY_WEBHOOK_ENABLE=on"),
        ("notify_webhook:app client_key=hunter2", "no setting like client_key"),
        ("region name=us-east-1\napi cors_allow_origin=*", "MINIO_API_CORS_ALLOW_ORIGIN"),
        ("api root_access=off", "no setting like root_access"),
        ("compression enable=on", "no setting like enable"),
        ("region hunter2", "KEY=VALUE"),
        ("# nothing", "no settings"),
    ],
)
def test_config_set_succeeds_only_for_what_is_in_effect(configured, text, advice):
    answer = configured.call("set-config-kv", text.encode())
    if advice:
        assert advice in answer.text("Message") and b"hunter2" not in answer.body
    else:
        assert answer.ok().headers["x-minio-config-applied"] == "true"


@pytest.mark.parametrize(
    ("bucket", "body", "advice"),
    [
        ("logs", {"size": 2**20, "quotatype": "hard"}, ""),
        ("logs", {"quota": 2**20, "quotatype": "hard"}, ""),
        ("photos", {"quota": 0}, ""),
        ("photos", {"size": 2**53}, "below 8 PiB"),
        ("logs", {"size": 0}, "Remove the entry for logs from ZS3_QUOTA"),
        ("logs", {"size": 2**20, "rate": 5}, "only hard quotas"),
        ("missing", {"size": 0}, "does not exist"),
    ],
)
def test_quota_set_succeeds_only_for_what_takes_effect(configured, bucket, body, advice):
    answer = configured.call("set-bucket-quota", body, bucket=bucket)
    assert advice in answer.text("Message") if advice else answer.ok()


def test_info_lists_only_the_arns_of_minios_webhooks(configured):
    assert configured.read("info")["sqsARN"] == ["arn:minio:sqs::app:webhook"]


def test_data_usage_tells_objects_from_versions(configured):
    s3 = configured.s3
    versioning = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
    s3.on_bucket("PUT", "versioning", versioning).ok()
    for key in "kept", "kept", "deleted":
        s3.put(key, bytes(10)).ok()
    s3.delete("deleted").ok()
    usage = configured.read("datausageinfo")
    assert usage["bucketsUsageInfo"]["photos"] == {
        "size": 30,
        "objectsCount": 1,
        "versionsCount": 3,
    }
    assert (usage["objectsCount"], usage["objectsTotalSize"], usage["bucketsCount"]) == (1, 30, 2)


def test_data_usage_without_the_extension_names_it(server):
    assert "ZS3_EXTENSION=usage" in admin_error(admin_of(server).get_data_usage_info)[2]


def test_the_newer_form_of_a_restart_gets_a_result_for_the_host(s3):
    answer = Admin(s3).call("service", action="restart", type="2").ok()
    expected = {"action": "restart", "dryRun": False, "results": [{"host": s3.host}]}
    assert json.loads(answer.body) == expected


def test_a_restart_succeeds_unless_a_file_of_variables_has_changed(tmp_path):
    (path := tmp_path / "config.env").write_text("MINIO_BROWSER=on\n")
    with running_zs3(tmp_path / "data", MINIO_CONFIG_ENV_FILE=str(path)) as server:
        admin = admin_client(server)
        admin.service_restart()
        assert admin_error(admin.service_stop)[0] == 501
        path.write_text("MINIO_BROWSER=off\n")
        assert f"To apply {path}, restart" in admin_error(admin.service_restart)[2]
        assert s3_client(server).list_buckets() == []
    assert server.log.count("no restart is needed") == 1
