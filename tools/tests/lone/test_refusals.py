"""The lone file never serves with fewer protections than the full server would."""

import json
import os
import re
import shutil

import pytest

import zs3
from support.boto import client as boto_client
from support.checksums import md5_base64
from support.client import tagging, unchanged
from support.mirrors import EXPIRED
from support.servers import ACL, Server, lone_server, run_zs3, wait_until, way_to_full_server
from support.signatures import READER
from support.versions import set_versioning, versions
from support.writes import LOCKABLE, configure, deny_reading
from zs3_tools.program.arguments import read_arguments
from zs3_tools.program.extensions import BUNDLED_EXTENSIONS
from zs3_tools.server.accounts import ServiceAccount, changing_accounts

BUNDLE = way_to_full_server()
PUBLIC = {"x-amz-acl": "public-read"}
CORS = (
    b"<CORSConfiguration><CORSRule><AllowedOrigin>*</AllowedOrigin>"
    b"<AllowedMethod>GET</AllowedMethod></CORSRule></CORSConfiguration>"
)
# What the refusal names -> how a client of the full server gives it to a bucket.
FEATURES = {
    "versioning": lambda s3: set_versioning(s3, "Enabled"),
    "policy": lambda s3: deny_reading(s3, "k").ok(),
    "a public ACL": lambda s3: s3.on_bucket("PUT", "acl", headers=PUBLIC).ok(),
    "lifecycle": lambda s3: configure(s3, "lifecycle", EXPIRED.replace(b"Enabled", b"Disabled")),
    "CORS": lambda s3: configure(s3, "cors", CORS).ok(),
}


def assert_refused(done, *words):
    assert done.returncode and all(word in done.stderr for word in (BUNDLE, *words)), done.stderr


def contents(data):
    return {path: path.is_file() and path.read_bytes() for path in data.rglob("*")}


# --- At the start ---


@pytest.mark.parametrize("name", FEATURES)
def test_a_bucket_with_a_feature_stops_the_start_and_stays_unchanged(name, data, run, closing):
    with Server(ACL, "--bucket=plain,photos", data=data) as full:
        FEATURES[name](closing(full.client("photos")))
    before = contents(data)
    assert_refused(run("--bucket=another"), "photos", name)
    assert contents(data) == before


@pytest.mark.slow
def test_a_refusal_names_every_obstacle_and_its_commands_remove_them(data, run, closing):
    options = (
        ACL,
        "--bucket=photos,logs",
        "--extension=users",
        "--events=arn:aws:sqs:::q=http://a.test",
    )
    with Server(*options, data=data) as full:
        s3 = closing(full.client("photos"))
        for name in "a public ACL", "lifecycle", "CORS":
            FEATURES[name](s3)
        s3.put("k", b"kept").ok()
        FEATURES["policy"](closing(full.client("logs")))
        aws = boto_client(full)
        aws.put_bucket_website(
            Bucket="logs", WebsiteConfiguration={"IndexDocument": {"Suffix": "i"}}
        )
        queue = {"QueueArn": "arn:aws:sqs:::q", "Events": ["s3:ObjectCreated:*"]}
        aws.put_bucket_notification_configuration(
            Bucket="logs",
            NotificationConfiguration={"QueueConfigurations": [queue]},
            SkipDestinationValidation=True,
        )
        admin = f"--port={full.port}", ACL
        assert run_zs3("users", "add", "app", "--bucket=photos", *admin).returncode == 0

        assert_refused(done := run(), "stored users: remove each with `zs3 users remove`")
        commands = re.findall(r"aws s3api (\S+) (?:--(\S+) (\S+) )?--bucket (\S+)", done.stderr)
        assert len(commands) == done.stderr.count("--endpoint-url URL") == 6
        members = {"acl": {"ACL": "private"}, "": {}}
        members["notification-configuration"] = {"NotificationConfiguration": {}}
        for command, option, _, bucket in commands:
            getattr(aws, command.replace("-", "_"))(Bucket=bucket, **members[option])
        aws.put_bucket_acl(Bucket="logs", ACL="bucket-owner-full-control")
        assert run_zs3("users", "remove", "app", *admin).returncode == 0
    with lone_server(ACL, data=data) as lone:
        assert closing(lone.client("photos")).get("k").body == b"kept"


def test_the_command_for_grants_removes_them(data, run, closing):
    with Server(ACL, "--bucket=photos", "--extension=aws", data=data) as full:
        s3 = closing(full.client("photos"))
        s3.on_bucket("PUT", "acl", s3.on_bucket("GET", "acl").ok().body).ok()
        assert_refused(run(), "put-bucket-acl --acl private --bucket photos")
        s3.on_bucket("PUT", "acl", headers={"x-amz-acl": "private"}).ok()
    with lone_server(ACL, data=data) as lone:
        closing(lone.client("photos")).put("k").ok()


def test_a_stored_key_stops_the_start_even_without_any_user(data, run):
    data.mkdir()
    with changing_accounts(str(data)) as accounts:
        accounts.service_accounts["app"] = ServiceAccount("secret", parent="admin")
    assert_refused(run(), "stored users")


def test_a_locked_bucket_stops_the_start_even_if_its_directory_is_renamed(data, run, closing):
    with Server(ACL, "--extension=object-lock", data=data) as full:
        closing(full.client("locked")).on_bucket("PUT", headers=LOCKABLE).ok()
    assert_refused(run(), "locked")
    (data / "locked").rename(data / "other")
    assert_refused(run(), "locked")


def test_the_setting_of_a_later_release_stops_the_start(data, run):
    (data / "photos").mkdir(parents=True)
    (data / ".meta/photos").mkdir(parents=True)
    (data / ".meta/photos/created").write_text(json.dumps({"zs3-from-the-future": "on"}))
    assert_refused(run(), "zs3-from-the-future")


@pytest.mark.parametrize(
    ("path", "words"),
    [
        (".users/accounts.json", "stored users"),
        (".node_id", "cluster node"),
        (".minio.sys/format.json", "MinIO"),
        (".minio.json", "MinIO"),
        (".zs3/data", "MinIO"),
        (".backup.json", "backup"),
        (".unfinished-restore", "restore"),
    ],
)
def test_other_kinds_of_data_stop_the_start_and_stay_unchanged(path, words, data, run):
    (data / path).parent.mkdir(parents=True)
    (data / path).write_text("{}")
    before = contents(data)
    assert_refused(run(), words)
    assert contents(data) == before


def test_a_bucket_that_is_a_link_stops_the_start(data, run, tmp_path):
    """The full server notices if the disk behind it is missing."""
    data.mkdir()
    (data / "photos").symlink_to(tmp_path / "app")
    assert_refused(run(), "photos", "link")


def test_a_new_data_directory_on_a_disk_that_is_not_mounted_stops_the_start(data, monkeypatch):
    (data.parent / "fstab").write_text(f"/dev/sdb1 {data.parent} ext4 defaults 0 0\n")
    monkeypatch.setattr(zs3, "FSTAB", str(data.parent / "fstab"))
    with pytest.raises(OSError, match="not mounted"):
        zs3.open_lone_store(zs3.read_lone_options([f"--data-dir={data}"]))
    assert not data.exists()


# --- Options and variables ---


def full_options():
    extensions = [f"--extension={name}" for name in BUNDLED_EXTENSIONS]
    return {option.name for option in read_arguments(extensions).api.options}


def test_each_option_and_variable_of_the_full_server_is_obeyed_or_refused(monkeypatch):
    own = {option.name for option in zs3.LONE_OPTIONS}
    others = full_options() - own
    assert own <= full_options() and len(others) > 20
    variables = [*map(zs3.variable_of, others), "MINIO_ROOT_USER", "MINIO_ROOT_PASSWORD"]
    for name in others:
        with pytest.raises(ValueError, match=f"--{name};.*{zs3.BUNDLE}"):
            zs3.read_lone_options([f"--{name}=2"])
    for name in [*variables, *(f"{name}_FILE" for name in variables)]:
        with monkeypatch.context() as patched:
            patched.setenv(name, "2")
            with pytest.raises(ValueError, match=f"{name};.*{zs3.BUNDLE}"):
                zs3.read_lone_options([])


def test_variables_of_clients_and_of_kubernetes_stop_nothing(data):
    variables = dict.fromkeys(("ZS3_ENDPOINT", "AWS_ACCESS_KEY_ID", "MINIO_ACCESS_KEY"), "text")
    variables |= {"ZS3_EVENTS": "tcp://10.0.0.1:80", "ZS3_MIRROR": "", "ZS3_SERVICE_HOST": "a"}
    with lone_server(data=data, environment=variables) as server:
        assert server.healthy()


@pytest.mark.parametrize(
    "arguments",
    [["status"], ["--mirror=https://key:SECRET@host"], ["admin:key:SECRET"], ["-sSECRET"]],
)
def test_a_refused_argument_shows_no_secret(arguments, run, data):
    assert_refused(done := run(*arguments))
    assert "SECRET" not in done.stderr and not data.exists()


def test_a_preset_role_is_refused(run):
    assert_refused(run("--acl=admin:a:secret,append-only@photos:b:secret"), "preset")


# --- While it runs ---


@pytest.mark.parametrize("name", FEATURES)
def test_a_bucket_that_gets_a_feature_later_is_refused(name, data, closing):
    with lone_server(ACL, "--bucket=photos,plain", data=data) as lone:
        s3, plain = closing(lone.client("photos")), closing(lone.client("plain"))
        s3.put("k", b"kept").ok()
        with Server(ACL, data=data) as full:
            FEATURES[name](closing(full.client("photos")))
        wait_until(lambda: s3.get("k").status != 200)
        answers = [s3.get("k"), s3.put("k", b"new"), s3.delete("k"), s3.delete_objects(["k"])]
        answers += [s3.on_bucket("GET"), s3.on_bucket("DELETE")]
        answers.append(plain.put("copy", x_amz_copy_source="photos/k"))
        for answer in answers:
            assert answer.error == "NotImplemented" and answer.text("Message").count(BUNDLE) == 1
        plain.put("k").ok()
    assert (data / "photos/k").read_bytes() == b"kept"


def test_no_version_is_lost_in_the_moment_after_versioning_is_enabled(data, closing):
    remembers = "zs3.cached_briefly = zs3.functools.cache(zs3.cached_briefly)"  # for ever
    with lone_server(ACL, "--bucket=photos", data=data, change=remembers) as lone:
        s3 = closing(lone.client("photos"))
        s3.put("k", b"first").ok()
        with Server(ACL, data=data) as full:
            set_versioning(other := closing(full.client("photos")), "Enabled")
            other.put("k", b"second").ok()
            assert s3.put("k", b"third").error == s3.delete("k").error == "NotImplemented"
            assert len(versions(other)) == 2 and other.get("k").body == b"second"


def test_a_bucket_with_a_damaged_configuration_is_unavailable(data, closing):
    """It may have had a policy."""
    with lone_server(ACL, "--bucket=photos,plain", data=data):
        (data / ".meta/photos/created").write_text('{"policy": ')
    with lone_server(ACL, data=data) as server:
        assert closing(server.client("photos")).put("k").error == "ServiceUnavailable"
        closing(server.client("plain")).put("k").ok()


def test_each_operation_that_it_lacks_is_refused_and_changes_nothing(data, closing):
    routes = zs3.API.routes.keys() - zs3.lone_api().routes.keys()
    paths = {zs3.BUCKET: "/photos", zs3.OBJECT: "/photos/k"}
    with lone_server(ACL, "--bucket=photos", data=data) as server:
        s3 = closing(server.client("photos"))
        s3.put("k", b"kept").ok()
        before = contents(data)
        for method, resource, names in sorted(routes):
            if resource in paths and method != "HEAD":
                body = b"" if method == "GET" else b"<a/>"
                digest = {"content-md5": md5_base64(body)}
                answer = s3.request(method, paths[resource], "&".join(names), body, digest)
                assert answer.error == "NotImplemented", (method, names)
                assert BUNDLE in answer.text("Message")
        assert s3.on_key("DELETE", "k", "versionId=0123456789abcdef").error == "NotImplemented"
        assert contents(data) == before and len(routes) > 40


@pytest.mark.parametrize(
    "header",
    [
        "x-amz-acl: public-read",
        "x-amz-grant-read: id=1",
        "x-amz-tagging: a=b",
        "x-amz-object-lock-legal-hold: ON",
        "x-amz-server-side-encryption: AES256",
    ],
)
def test_an_upload_that_asks_for_a_feature_is_refused(header, data, closing):
    with lone_server(ACL, "--bucket=photos", data=data) as server:
        s3 = closing(server.client("photos"))
        answer = s3.on_key("PUT", "k", headers=dict([header.split(": ")]))
        assert BUNDLE in answer.text("Message") and s3.keys() == []


def test_a_refusal_tells_a_stranger_nothing_about_the_bucket(data, closing):
    acl = f"{ACL},reader@plain:limited:secret"
    with lone_server(acl, "--bucket=photos,plain", data=data) as server:
        (data / ".versions/photos").mkdir(parents=True)
        s3 = closing(server.client("photos"))
        wait_until(lambda: s3.on_bucket("GET").status == 501)
        limited = closing(server.client("photos", ("", "limited", "secret")))
        for answer in limited.on_bucket("GET"), limited.unsigned("GET", "/photos"):
            assert answer.error == "AccessDenied" and b"versioning" not in answer.body


# --- Plain data ---


def test_plain_data_passes_between_the_two_servers_unchanged(data, closing):
    keys = ["a", "a/b", "dir/", "x//y", "é" * 200, "k" * 1024]

    def write(s3, prefix):
        for key in keys:
            s3.put(prefix + key[len(prefix) :] if len(key) > 9 else prefix + key, b"1").ok()
        s3.put(f"{prefix}meta", b"2", x_amz_meta_a="b", content_type="text/x").ok()
        s3.multipart(f"{prefix}parts", [b"3", b"4"], x_amz_checksum_algorithm="CRC32").ok()

    def read(s3):
        listed = s3.keys()
        answers = {key: s3.get(key, x_amz_checksum_mode="ENABLED").ok() for key in listed}
        same = re.compile("etag|last-modified|x-amz-(meta|checksum|tagging).*").fullmatch
        return {
            key: (answer.body, {name: text for name, text in answer.headers.items() if same(name)})
            for key, answer in answers.items()
        }

    seen = {}
    for turn, start in enumerate([lone_server, Server] * 2):
        with start(ACL, "--bucket=photos", "--min-part-size=1", data=data) as server:
            s3 = closing(server.client("photos"))
            assert read(s3) == seen
            write(s3, str(turn))
            if start is Server:
                s3.on_key("PUT", "1a", "tagging", tagging([("a", "b")])).ok()
                s3.on_bucket("PUT", "tagging", tagging([("a", "b")])).ok()
            seen = read(s3)
    assert len(seen) == 32


def test_a_public_object_of_the_full_server_is_private(data, closing):
    with Server(ACL, "--bucket=photos", data=data) as full:
        closing(full.client("photos")).put("k", b"x", x_amz_acl="public-read").ok()
    with lone_server(ACL, data=data) as lone:
        s3 = closing(lone.client("photos", READER))
        assert s3.unsigned("GET", "/photos/k").status == 403 and unchanged(s3, "k", b"x")
        assert s3.get("k", "acl").error == "NotImplemented"  # and not the private ACL


def test_the_settings_of_a_removed_bucket_neither_stop_the_start_nor_return(data, closing):
    with Server(ACL, "--bucket=photos", data=data) as full:
        FEATURES["a public ACL"](closing(full.client("photos")))
    shutil.rmtree(data / "photos")
    with lone_server(ACL, "--bucket=photos", data=data) as lone:
        closing(lone.client("photos")).put("secret").ok()
    with Server(ACL, data=data) as full:
        assert closing(full.client()).unsigned("GET", "/photos").status == 403
    assert os.listdir(data / ".removed") == ["photos"]
