"""One script of admin calls, and one of event rules, run on the real MinIO and on `zs3 server`.

The results must be equal, apart from the differences that docs/reference/minio.md lists."""

import contextlib
import json
import threading
from collections import defaultdict
from urllib.parse import unquote_plus

import pytest

from support.boto import client, error_of
from support.minio_clients import admin_client, admin_error, running_zs3, s3_client
from support.real_minio import SECRET, needs_minio, running_minio
from support.servers import HERE, wait_until
from support.users import allow, policy
from support.webhooks import webhook

pytestmark = [pytest.mark.slow, needs_minio, pytest.mark.timeout(600)]

ARN = "arn:minio:sqs::app:webhook"
# The name of a result -> the words with which the reference describes how it differs.
ADMIN_DIFFERENCES = {
    "short secret": "has the code `InvalidArgument`",
    "attach again": "Attaching a policy that is already attached",
    "disabled group": "A disabled group still shows its policies",
    "policy of updated key": "keeps the service account's policy",
    "new webhook": "The webhook already has that endpoint and token",
}
EVENT_DIFFERENCES = {"rule overlap": "the prefix and the suffix overlap"}


def compare(script, differences, directory, **variables):
    """Run script(server, webhook's URL, its messages) on both servers."""
    results = []
    for name, running in ("minio", running_minio), ("zs3", running_zs3):
        with webhook() as (url, messages):
            own = {
                "MINIO_NOTIFY_WEBHOOK_ENABLE_app": "on",
                "MINIO_NOTIFY_WEBHOOK_ENDPOINT_app": url,
            }
            with running(directory / name, **own, **variables) as server:
                results.append(script(server, url, messages))
    minios, ours = results
    unequal = {name: (minios[name], ours[name]) for name in minios if minios[name] != ours[name]}
    unlisted = [f"{name}: {pair}" for name, pair in unequal.items() if name not in differences]
    assert not unlisted, "\n".join(unlisted)
    assert unequal.keys() == differences.keys()
    reference = " ".join((HERE / "docs/reference/minio.md").read_text("utf-8").split())
    assert [words for words in differences.values() if words not in reference] == []
    return ours


# --- Admin calls ---

READER = policy(allow("GetObject", "photos/*"))
KEY_FIELDS = ["parentUser", "accountStatus", "impliedPolicy", "policy", "name", "description"]
TIMES = {"updatedAt", "timestamp"}


def essence(value):
    """Drop what clients cannot tell apart: empty fields, the order of lists, and spellings."""
    if isinstance(value, str) and value.startswith(("{", "[")):
        return essence(json.loads(value))
    if isinstance(value, list):
        return sorted(map(essence, value), key=lambda each: json.dumps(each, sort_keys=True))
    if isinstance(value, dict):
        fields = {name: essence(each) for name, each in value.items() if name not in TIMES}
        return {name: each for name, each in fields.items() if each}
    return value.replace(".000Z", "Z") if isinstance(value, str) else value


class Recorder:
    """Makes admin calls, and keeps each result or error under a name."""

    def __init__(self, server):
        self.server = server
        self.admin = admin_client(server)
        self.results = {}

    def call(self, name, method, /, *arguments, fields=None, caller=None, **options):
        def run():
            result = essence(getattr(caller or self.admin, method)(*arguments, **options))
            self.results[name] = {each: result.get(each) for each in fields} if fields else result

        assert name not in self.results
        if error := admin_error(run):
            self.results[name] = error[:2]

    def read_as(self, access):
        """Record whether an access key can read an object."""
        user = client(self.server, ("", access, SECRET))
        error = error_of(user.get_object, Bucket="photos", Key="cat")
        self.results[f"read after {[*self.results][-1]}"] = error


def manage_users(call, read_as, server):
    call("add user", "user_add", "app", SECRET)
    call("short secret", "user_add", "other", "short")
    call("missing user", "user_info", "nobody")
    call("disable missing user", "user_disable", "nobody")
    call("denied", "user_list", caller=admin_client(server, "app"))
    call("wrong secret", "user_list", caller=admin_client(server, secret="wrong-secret"))
    read_as("app")


def manage_policies(call, read_as):
    call("add policy", "policy_add", "reader", policy=READER)
    call("policy", "policy_info", "reader")
    call("policies", "policy_list", fields=["reader", "readwrite", "writeonly"])
    call("missing policy", "policy_info", "nothing")
    call("attach", "attach_policy", ["reader"], user="app")
    call("attach again", "attach_policy", ["reader"], user="app")
    call("attach missing", "attach_policy", ["nothing"], user="app")
    call("remove attached", "policy_remove", "reader")
    call("entities", "get_policy_entities", ["app"], [], ["reader"])
    read_as("app")
    call("disable", "user_disable", "app")
    call("disabled user", "user_info", "app")
    read_as("app")
    call("enable", "user_enable", "app")
    call("detach", "detach_policy", ["reader"], user="app")
    read_as("app")


def manage_groups(call, read_as):
    call("add group", "group_add", "staff", ["app"])
    call("missing member", "group_add", "staff", ["nobody"])
    call("set", "policy_set", "reader", group="staff")
    call("group", "group_info", "staff")
    call("groups", "group_list")
    call("users", "user_list")
    read_as("app")
    call("disable group", "group_disable", "staff")
    call("disabled group", "group_info", "staff")
    call("missing group", "group_info", "nobody")
    read_as("app")
    call("enable group", "group_enable", "staff")
    call("remove full group", "group_remove", "staff")
    call("unset", "policy_unset", "reader", group="staff")
    call("remove member", "group_remove", "staff", ["app"])
    call("remove group", "group_remove", "staff")


def manage_keys(call, read_as):
    keys = {"access_key": "job", "secret_key": SECRET}
    call("add key", "add_service_account", **keys, policy=READER, name="nightly")
    read_as("job")
    call("key", "get_service_account", "job", fields=KEY_FIELDS)
    call("keys", "list_service_account", "root")
    call("update key", "update_service_account", access_key="job", description="a", status="off")
    call("updated key", "get_service_account", "job", fields=["accountStatus", "description"])
    call("policy of updated key", "get_service_account", "job", fields=["impliedPolicy"])
    read_as("job")
    call("remove key", "delete_service_account", "job")
    call("missing key", "get_service_account", "job")

    call("remove policy", "policy_remove", "reader")
    call("remove user", "user_remove", "app")
    read_as("app")


def manage_settings(call, url):
    call("info", "info", fields=["mode", "sqsARN"])
    call("clear quota", "bucket_quota_clear", "photos")
    call("quota", "bucket_quota_get", "photos", fields=["quota", "size"])
    call("quota of missing bucket", "bucket_quota_set", "missing", 1024)
    call("new quota", "bucket_quota_set", "photos", 1024)
    call("stored quota", "bucket_quota_get", "photos", fields=["quota"])
    call("region", "config_set", "region", {"name": "us-east-1"})
    call("new webhook", "config_set", "notify_webhook:new", {"endpoint": url})
    call("restart", "service_restart")


def admin_script(server, url, messages):
    s3 = client(server, ("admin", "root", SECRET))
    s3.create_bucket(Bucket="photos")
    s3.put_object(Bucket="photos", Key="cat", Body=b"meow")
    recorder = Recorder(server)
    manage_users(recorder.call, recorder.read_as, server)
    for manage in manage_policies, manage_groups, manage_keys:
        manage(recorder.call, recorder.read_as)
    manage_settings(recorder.call, url)
    return recorder.results


@pytest.mark.heavy
def test_admin_calls_have_the_same_results(tmp_path):
    results = compare(admin_script, ADMIN_DIFFERENCES, tmp_path)
    reads = [result for name, result in results.items() if name.startswith("read ")]
    assert {*reads} == {"", "AccessDenied", "InvalidAccessKeyId"}


# --- Event rules ---

CREATED = ("s3:ObjectCreated:*",)
# A bucket -> the events, prefix and suffix of its rule and of its listener.
RULES = {
    "everything": ((*CREATED, "s3:ObjectRemoved:*"), "", ""),
    "plain": (CREATED, "users/", ".jpg"),
    "stars": (CREATED, "*", "*"),
    "star-suffix": (CREATED, "", "*.jpg"),
    "star-prefix": (CREATED, "users/*/inbox/", ""),
    "question-mark": (CREATED, "users/?nn/", ""),
    "brackets": (CREATED, "[ab]", ""),
    "overlap": (CREATED, "a.jpg", ".jpg"),
    "only-put": (("s3:ObjectCreated:Put",), "", ".jpg"),
    "only-tags": (("s3:ObjectCreated:PutTagging",), "", ""),
    "removed": (("s3:ObjectRemoved:*",), "users/*", ""),
}
KEYS = ("a.jpg", "[ab] c.png", "users/ann/inbox/cat.jpg", "users/bob/x/inbox/a", "users/ann/b.jpg")


def summary(name, record):
    """Return an event's name, key, size and ETag."""
    item = record["s3"]["object"]
    content = (item.get("size"), item.get("eTag")) if "ObjectCreated" in name else ()
    return (name, unquote_plus(item["key"]), *content)


def make_changes(s3, bucket):
    for key in KEYS:
        s3.put_object(Bucket=bucket, Key=key, Body=b"meow")
    s3.copy_object(Bucket=bucket, Key="users/copy.jpg", CopySource=f"{bucket}/a.jpg")
    tags = {"TagSet": [{"Key": "a", "Value": "b"}]}
    s3.put_object_tagging(Bucket=bucket, Key=KEYS[2], Tagging=tags)
    s3.delete_object_tagging(Bucket=bucket, Key=KEYS[2])
    s3.delete_object(Bucket=bucket, Key=KEYS[2])
    s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": KEYS[0]}, {"Key": KEYS[3]}]})


def listen(server, bucket, heard):
    events, prefix, suffix = RULES[bucket]
    options = {"bucket_name": bucket, "prefix": prefix, "suffix": suffix, "events": events}
    with contextlib.suppress(Exception):  # it ends when the server stops
        for message in s3_client(server).listen_bucket_notification(**options):
            heard.extend(summary(each["eventName"], each) for each in message["Records"])


def signal(s3, bucket, mark, *logs):
    """Repeat changes that a bucket's filters select, until each log has an event for them."""
    _, prefix, suffix = RULES[bucket]
    key = f"{prefix}{mark}{suffix}".replace("*", "x").replace("?", "x")

    def has_arrived():
        s3.put_object(Bucket=bucket, Key=key)
        tags = {"TagSet": [{"Key": "a", "Value": "b"}]}
        s3.put_object_tagging(Bucket=bucket, Key=key, Tagging=tags)
        s3.delete_object(Bucket=bucket, Key=key)
        return all(any(mark in event[1] for event in log()) for log in logs)

    wait_until(has_arrived, 60)


def event_script(server, url, messages):
    s3 = client(server, ("admin", "root", SECRET))
    heard = defaultdict(list)

    def posted(bucket):
        own = [each for each in messages if each["Key"].startswith(f"{bucket}/")]
        return [summary(each["EventName"], each["Records"][0]) for each in own]

    for bucket, (events, prefix, suffix) in RULES.items():
        s3.create_bucket(Bucket=bucket)
        rows = [{"Name": "prefix", "Value": prefix}, {"Name": "suffix", "Value": suffix}]
        rule = {"QueueArn": ARN, "Events": events, "Filter": {"Key": {"FilterRules": rows}}}
        s3.put_bucket_notification_configuration(
            Bucket=bucket, NotificationConfiguration={"QueueConfigurations": [rule]}
        )
        threading.Thread(target=listen, args=(server, bucket, heard[bucket]), daemon=True).start()
    logs = {
        bucket: {"rule": lambda own=bucket: posted(own), "listener": heard[bucket].copy}
        for bucket in RULES
    }
    for bucket in RULES:
        signal(s3, bucket, "SIGNAL-start", *logs[bucket].values())
        make_changes(s3, bucket)
        signal(s3, bucket, "SIGNAL-end", *logs[bucket].values())
    return {
        f"{kind} {bucket}": sorted(event for event in log() if "SIGNAL" not in event[1])
        for bucket in RULES
        for kind, log in logs[bucket].items()
    }


@pytest.mark.heavy
def test_rules_and_listeners_get_the_same_events(tmp_path):
    results = compare(event_script, EVENT_DIFFERENCES, tmp_path)
    assert len(results["rule everything"]) == len(KEYS) + 6
