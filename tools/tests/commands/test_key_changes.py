"""`zs3 users rotate` and `edit`, keys that expire, and the day of a key's last use."""

import contextlib
import json
import os
import ssl
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest

import zs3
from releases import RELEASES
from support.boto import raw_client
from support.key_commands import key_in, listed, new_key, outcome, rotated, users
from support.nodes import DEFAULT_ADMIN
from support.presets import USERS_PATH
from support.releases import unpack
from support.servers import Server, run_zs3, single_server, wait_until
from support.sessions import assume_role
from support.users import Admin, allow

DAY = 86_400
needs_modes = pytest.mark.skipif(os.name != "posix", reason="does not apply: Windows has no modes")


@pytest.fixture
def server():
    with zs3.start(extension="users,temporary-keys") as running:
        yield running


@pytest.fixture
def port(server):
    return int(server.url.rpartition(":")[2])


@pytest.fixture
def env_file(port, tmp_path):
    users(port, "add", "app", "--bucket=photos", f"--env-file={tmp_path}/app.env").ok()
    return tmp_path / "app.env"


def problems(server):
    with contextlib.closing(raw_client(server)) as s3:
        return json.loads(s3.request("GET", "/_zs3/status").ok().body)["accounts"]["problems"]


def today():
    return time.strftime("%Y-%m-%d", time.gmtime())


# --- Rotating ---


def test_a_rotation_stops_the_old_secret_with_its_urls_and_sessions(server, port, env_file):
    old = key_in(env_file)
    outcome(port, old, key="k")
    signer = server.client(aws_access_key_id="app", aws_secret_access_key=old[2])
    url = signer.generate_presigned_url("get_object", {"Bucket": "photos", "Key": "k"})
    session = assume_role(raw_client(server, credential=old))
    session.get("k").ok()
    urllib.request.urlopen(url).close()
    before = listed(port)["app"]

    result = users(port, "rotate", "app", f"--env-file={env_file}", "--json").ok()
    new = key_in(env_file)
    assert (outcome(port, old), outcome(port, new)) == ("SignatureDoesNotMatch", "ok")
    assert session.get("k").error == "InvalidToken"
    with pytest.raises(urllib.error.HTTPError, match="403") as refusal:
        urllib.request.urlopen(url)
    refusal.value.close()
    assert listed(port)["app"] == before
    assert new[2] not in result.output + result.messages
    assert os.listdir(env_file.parent) == ["app.env"]


def test_a_rotation_prints_the_settings_or_creates_a_missing_file(port, tmp_path):
    new_key(port, "app")
    path = tmp_path / "app.env"
    path.write_text(users(port, "rotate", "app").ok().output)
    assert outcome(port, key_in(path)) == "ok"
    path.unlink()
    users(port, "rotate", "app", f"--env-file={path}").ok()
    assert outcome(port, key_in(path)) == "ok"
    assert os.name != "posix" or path.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_rotation_changes_only_the_secret_key_in_a_file(port, env_file, encoding):
    old = key_in(env_file)[2]
    text = (
        f'export AWS_SECRET_ACCESS_KEY="{old}"\r\n# Grüße\r\nAWS_ENDPOINT_URL=https://s3.test\r\n'
        f"AWS_ACCESS_KEY_ID=app\r\nOTHER={old}"
    )
    env_file.write_bytes(text.encode(encoding))
    assert "in another line too" in users(port, "rotate", "app", f"--env-file={env_file}").ok()[2]
    new = env_file.read_bytes().decode(encoding).split('"')[1]
    assert env_file.read_bytes() == text.replace(old, new, 1).encode(encoding)
    assert outcome(port, ("user", "app", new)) == "ok"


@needs_modes
def test_a_rotated_file_keeps_its_link_its_owner_and_its_mode(port, env_file):
    owner = (1234, 1234) if os.geteuid() == 0 else (os.getuid(), env_file.stat().st_gid)
    os.chown(env_file, *owner)
    env_file.chmod(0o640)
    link = env_file.with_name("link.env")
    link.symlink_to(env_file)
    users(port, "rotate", "app", f"--env-file={link}").ok()
    status = env_file.stat()
    assert (status.st_uid, status.st_gid, status.st_mode & 0o777) == (*owner, 0o640)
    assert link.is_symlink() and outcome(port, key_in(env_file)) == "ok"


@pytest.mark.parametrize(
    ("name", "file", "message"),
    [
        ("other", "app.env", "is not other"),
        ("app", "missing/app.env", "Nothing was changed"),
        ("nobody", "nobody.env", "no such user"),
        ("minioadmin", "admin.env", "Change it there"),
    ],
)
def test_a_rotation_that_cannot_work_changes_nothing(port, env_file, name, file, message):
    keys = key_in(env_file), new_key(port, "other")
    result = users(port, "rotate", name, f"--env-file={env_file.parent / file}")
    assert result.status == 1 and message in result.messages
    assert [outcome(port, key) for key in keys] == ["ok", "ok"]
    assert key_in(env_file) == keys[0] and os.listdir(env_file.parent) == ["app.env"]


def test_repeating_an_interrupted_rotation_gives_a_working_key(port, env_file, monkeypatch):
    def fail_for_the_file(source, target, replace=os.replace):
        if str(target) == os.path.realpath(env_file):
            raise OSError(16, "Device or resource busy")
        replace(source, target)

    with monkeypatch.context() as patch:
        patch.setattr(os, "replace", fail_for_the_file)
        result = users(port, "rotate", "app", f"--env-file={env_file}")
    assert result.status == 1 and "app has a new secret key" in result.messages
    users(port, "rotate", "app", f"--env-file={env_file}").ok()
    assert outcome(port, key_in(env_file)) == "ok"


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="does not apply: Windows locks no directories")
def test_after_concurrent_rotations_the_file_has_the_working_secret(port, env_file):
    line = "users", "rotate", "app", f"--env-file={env_file}", f"--port={port}"
    with ThreadPoolExecutor() as pool:
        assert {*pool.map(lambda _: zs3.main(line), range(40))} == {0}
    assert outcome(port, key_in(env_file)) == "ok"


def test_a_rotation_names_what_keeps_working_and_what_does_not(server, port):
    new_key(port, "app")
    job = Admin(raw_client(server)).add_service_account("job", "app")
    users(port, "disable", "app").ok()
    messages = users(port, "rotate", "app").ok().messages
    assert "keep their secret keys: job" in messages and "app is disabled" in messages
    users(port, "enable", "app").ok()
    job.on_bucket("GET").ok()
    assert outcome(port, rotated(port, "job")) == "ok"
    assert job.on_bucket("GET").error == "SignatureDoesNotMatch"


# --- Editing ---


def test_an_edit_changes_only_what_it_names(server, port):
    key = new_key(port, "app", "--bucket=photos", "--prefix=a", "--read-only", "--expires=30d")
    expires = listed(port)["app"]["expires"]
    for options, permissions in (
        ("--bucket=photos,videos", "read photos/a/, videos/a/"),
        ("--read-write", "read and write photos/a/, videos/a/"),
        ("--prefix=b", "read and write photos/b/, videos/b/"),
        ("--no-prefix --bucket=videos", "read and write videos"),
        ("--append-only", "read and append to videos"),
    ):
        messages = users(port, "edit", "app", *options.split()).ok().messages
        assert f"app may now {permissions}. Before, it could" in messages
    assert "Enabled versioning in the bucket videos" in messages
    assert [outcome(port, key, bucket, "k") for bucket in ("photos", "videos")] == [
        "AccessDenied",
        "ok",
    ]
    assert listed(port)["app"]["expires"] == expires
    policies = Admin(raw_client(server)).read("list-canned-policies")
    assert [name for name in policies if name.startswith("app")] == ["app-append-only"]


def test_an_edit_leaves_a_policy_that_another_user_has_too(server, port):
    new_key(port, "app")
    other = Admin(raw_client(server)).add_user("other", built_in="app-read-write")
    users(port, "edit", "app", "--bucket=videos").ok()
    assert [outcome(port, other.credential, each) for each in ("photos", "videos")] == [
        "ok",
        "AccessDenied",
    ]


@pytest.mark.parametrize(
    ("line", "status", "message"),
    [
        ("app", 2, "name a change"),
        ("app --prefix=a --no-prefix", 2, "not allowed with"),
        ("app --object-lock", 2, "needs --append-only"),
        ("app --bucket=new --expires=soon", 2, "such as 90d"),
        ("app --bucket=new --expires=90", 2, "such as 90d"),
        ("app --bucket=new --expires=2001-01-01", 2, "must be in the future"),
        ("app --bucket=new --expires=9999999d", 2, "before the year 10000"),
        ("app --bucket=new --prefix= --expires=1d", 1, "prefix is empty"),
        ("app --bucket=new,Bad --expires=1d", 1, "not a bucket name"),
        ("app --bucket=new --append-only --object-lock", 1, "extension object-lock"),
        ("nobody --bucket=new", 1, "no such user"),
        ("custom --bucket=new --expires=1d", 1, "`mc admin`"),
        ("member --bucket=new", 1, "`mc admin`"),
        ("job --read-only", 1, "`mc admin`"),
    ],
)
def test_a_bad_edit_changes_nothing(server, port, line, status, message):
    new_key(port, "app")
    new_key(port, "member")
    admin = Admin(raw_client(server))
    admin.add_user("custom", allow("GetObject"))
    admin.add_service_account("job", "app")
    admin.call("update-group-members", {"group": "team", "members": ["member"]}).ok()
    before = listed(port)
    result = users(port, "edit", *line.split())
    assert result.status == status and message in result.messages
    assert listed(port) == before and admin.s3.service().texts(".//Name") == ["photos"]


@pytest.mark.parametrize(
    "body", [{"secret_key": None}, {"secret_key": "short"}, {"bucket": "a"}, {"buckets": []}, {}]
)
def test_the_route_rejects_a_change_that_it_does_not_understand(server, port, body):
    key = new_key(port, "app")
    request = "PUT", USERS_PATH, {"accessKey": "app"}, json.dumps(body).encode()
    assert raw_client(server).request(*request).error == "InvalidArgument"
    assert raw_client(server, credential=key).request(*request).error == "AccessDenied"
    assert outcome(port, key) == "ok"


# --- Expiring ---


def test_a_key_expires_with_its_service_accounts_and_sessions(server, port):
    key = new_key(port, "app", "--bucket=photos", "--expires=30m")
    job = Admin(raw_client(server)).add_service_account("job", "app").credential
    session = assume_role(raw_client(server, credential=key))
    server.advance(minutes=29)
    assert [outcome(port, key), outcome(port, job)] == ["ok", "ok"]
    assert listed(port)["job"]["expires"] == listed(port)["app"]["expires"]
    server.advance(minutes=2)
    assert [outcome(port, key), outcome(port, job)] == ["InvalidAccessKeyId"] * 2
    assert session.on_bucket("GET").status == 400
    assert "It does not expire" in users(port, "edit", "app", "--expires=never").ok().messages
    assert [outcome(port, key), outcome(port, job)] == ["ok", "ok"]


@pytest.mark.parametrize(
    ("text", "expires"), [("2040-06-30", 2224627200), ("2040-06-30T02:00+02:00", 2224627200)]
)
def test_a_date_means_the_start_of_the_day_in_utc(port, text, expires):
    new_key(port, "app")
    assert "2040-06-30 00:00 UTC" in users(port, "rotate", "app", f"--expires={text}").ok().messages
    assert listed(port)["app"]["expires"] == expires


def test_repeating_add_neither_extends_a_key_nor_accepts_one_that_lives_longer(port, tmp_path):
    line = "add", "app", "--bucket=photos", f"--env-file={tmp_path}/app.env"
    expires = users(port, *line, "--expires=10d", "--json").json()["expires"]
    assert abs(expires - time.time() - 10 * DAY) < 60
    assert users(port, *line, "--expires=20d", "--json").json()["expires"] == expires
    assert "would work for longer" in users(port, *line, "--expires=5d").messages


def test_a_user_who_expires_cannot_make_itself_permanent(server, port):
    boss = Admin(raw_client(server)).add_user("boss", built_in="consoleAdmin")
    users(port, "edit", "boss", "--expires=1d").ok()
    assert (
        boss.request("PUT", USERS_PATH, {"accessKey": "boss"}, b'{"expires": null}').status == 403
    )


def test_the_status_warns_only_of_a_key_that_is_in_use_and_expires_within_a_week(server, port):
    keys = {
        name: new_key(port, name, "--bucket=photos", f"--expires={days}d")
        for name, days in {"soon": 6, "later": 8, "unused": 6, "disabled": 6}.items()
    }
    for name in "soon", "later", "disabled":
        outcome(port, keys[name])
    users(port, "disable", "disabled").ok()
    Admin(raw_client(server)).add_service_account("job", "soon").on_bucket("GET").ok()
    [warning] = problems(server)
    assert "`zs3 users edit soon --expires=90d`" in warning
    users(port, "edit", "soon", "--expires=90d").ok()
    assert problems(server) == []


@pytest.mark.heavy
def test_the_last_release_refuses_only_the_keys_whose_expiration_it_would_ignore(tmp_path):
    flags = "--extension=users", "--host=127.0.0.1", "--workers=1"
    with Server(*flags, data=tmp_path / "data") as new:
        keys = (
            new_key(new.port, "app"),
            new_key(new.port, "guest", "--bucket=photos", "--expires=9d"),
        )
    unpack(RELEASES["2.0.0"], tmp_path / "old", "zs3.py", "zs3_dist.py", "tools")
    with Server(*flags, data=tmp_path / "data", script=tmp_path / "old/zs3.py") as old:
        assert [outcome(old.port, key) for key in keys] == ["ok", "InvalidAccessKeyId"]
    with Server(*flags, data=tmp_path / "data") as new:
        assert [outcome(new.port, key) for key in keys] == ["ok", "ok"]


# --- The last use ---


def test_only_a_valid_signature_counts_as_a_use_of_this_very_key(server, port):
    keys = {name: new_key(port, name) for name in ("direct", "parent", "session", "wrong", "again")}
    outcome(port, keys["direct"])
    Admin(raw_client(server)).add_service_account("job", "parent").on_bucket("GET").ok()
    assume_role(raw_client(server, credential=keys["session"])).on_bucket("GET").ok()
    outcome(port, ("user", "wrong", "not-its-secret"))
    outcome(port, keys["again"])
    users(port, "remove", "again").ok()
    new_key(port, "again")
    used = {name for name, key in listed(port).items() if key.get("last_used") == today()}
    assert used == {"direct", "parent", "job", "session"}
    rows = [" ".join(line.split()) for line in users(port, "list").output.splitlines()]
    assert f"direct enabled {today()} read and write photos" in rows
    assert "wrong enabled no record read and write photos" in rows


def changes_below(directory):
    return {path: path.stat().st_mtime_ns for path in directory.rglob("*")}


@pytest.mark.slow
def test_a_use_survives_a_crash_and_costs_one_write_a_day_but_none_for_monitoring(tmp_path):
    data = tmp_path / "data"
    flags = "--extension=users", "--host=127.0.0.1", "--workers=2"
    with Server(*flags, data=data) as server:
        key = new_key(server.port, "app")
        monitor = Admin(server.client(credential=DEFAULT_ADMIN)).add_user(
            "monitor", built_in="diagnostics"
        )
        Admin(monitor).call("info").ok()
        assert {listed(server.port)["monitor"]["last_used"] for _ in range(4)} == {today()}
        assert not (data / ".users/used.json").exists()
        outcome(server.port, key)
        wait_until((data / ".users/used.json").exists)
        server.kill()
    with Server(*flags, data=data) as server:
        assert listed(server.port)["app"]["last_used"] == today()
        before = changes_below(data / ".users")
        assert {outcome(server.port, key) for _ in range(200)} == {"ok"}
        assert changes_below(data / ".users") == before
    old = (data / ".users/used.json").read_text().replace(today(), "2001-01-01")
    (data / ".users/used.json").write_text(old)
    with Server(*flags, data=data) as server:
        users(server.port, "edit", "app", "--expires=1d").ok()
        assert users(server.port, "list").messages == ""  # it is no longer in use
        assert listed(server.port)["app"]["last_used"] == "2001-01-01"
        outcome(server.port, key)
        wait_until(lambda: today() in (data / ".users/used.json").read_text())


# --- HTTPS ---


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize("kind", ["standalone", "cluster"])
@pytest.mark.parametrize(
    ("names", "host"),
    [(["localhost", "127.0.0.1"], "127.0.0.1"), (["*.example.test", "localhost"], "localhost")],
)
def test_the_env_file_of_an_https_server_has_an_address_that_verifies(tmp_path, kind, names, host):
    authority = pytest.importorskip("trustme").CA()
    authority.issue_cert(*names).private_key_and_cert_chain_pem.write_to_path(tmp_path / "tls.pem")
    flags = "--extension=users,https", f"--certificate={tmp_path}/tls.pem", "--host=127.0.0.1"
    with single_server(kind, *flags, data=tmp_path / "data") as server:
        url = f"https://{host}:{server.port}"
        for command in ["add", "app", "--bucket=photos"], ["rotate", "app"]:
            done = run_zs3("users", *command, f"--port={server.port}")
            assert f"AWS_ENDPOINT_URL={url}\n" in done.stdout, done.stderr
        context = ssl.create_default_context()
        authority.configure_trust(context)
        urllib.request.urlopen(f"{url}/_zs3/health", context=context).close()
