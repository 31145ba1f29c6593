"""The lines that declare keys: their spelling, their extension, reloads and clashes."""

import argparse
import contextlib
import json
import shutil
import signal
import subprocess
import sys

import pytest

import zs3
from support.boto import raw_client
from support.presets import USERS_PATH, add_key, request_key
from support.servers import HERE, NODE, Server, distributed, run_zs3, wait_for_peers, wait_until
from support.sessions import assume_role
from support.signatures import ADMIN
from support.users import Admin
from zs3_tools.program.arguments import read_arguments

APP = ("read-write@photos/2026/", "app", "first-hunter2")
ROTATED = (*APP[:2], "second-hunter2")
HAS_SIGNALS = pytest.mark.skipif(sys.platform == "win32", reason="it sends SIGHUP")


def acl(*keys):
    return ",".join(map(":".join, [ADMIN, *keys]))


def start(directory, keys, *options, **named):
    """Start a server with a credentials file."""
    directory.mkdir(exist_ok=True)
    (directory / "acl").write_text(acl(*keys))
    variables = {"ZS3_ACL_FILE": str(directory / "acl")}
    options = "--bucket=photos", "--workers=1", *options
    return Server(*options, data=directory / "data", environment=variables, **named)


def declare(server, *keys):
    (server.data.parent / "acl").write_text(acl(*keys))
    server.process.send_signal(signal.SIGHUP)


def status(server):
    return server.client().request("GET", "/_zs3/status").ok().body.decode()


def works(server, key):
    return server.client("photos", key).on_bucket("GET", {"prefix": "2026/"}).status == 200


@pytest.mark.parametrize("folder", ["a", "a/", "a/b", "année=2026/.x/ann@example.com/"])
def test_a_line_limits_a_key_to_a_folder_in_each_bucket(folder):
    key = (f"read-write@photos+videos/{folder}", "app", "a:secret")
    name = folder.removesuffix("/")
    with zs3.start(
        acl=acl(key), bucket=["photos", "videos", "tax"], any_credentials=True
    ) as server:
        for bucket, expected in ("photos", 200), ("videos", 200), ("tax", 403):
            app = raw_client(server, bucket, key)
            assert app.put(f"{name}/k").status == expected
            assert app.put(f"{name}-other/k").status == 403
        assert app.service().texts("Buckets/Bucket/Name") == ["photos", "videos"]
        assert app.service(x_zs3_permissions="1").headers["x-zs3-folders"].startswith("photos/a")


@pytest.mark.parametrize(
    "role",
    [
        "read-write", "read-write@", "read-write@/a", "read-write@photos/", "read-write@photos+",
        "read-write@photos/a*", "read-write@photos/${a}", "read-write@photos/a//b",
        "read-write@photos/a/../b", "read-write@photos/.", "read-write@photos/a+videos/b",
        "read-write@photos/a\n", "append@photos", "writer@photos/a",
    ],
)  # fmt: skip
def test_a_doubtful_role_is_refused_without_its_secret(role):
    with pytest.raises(argparse.ArgumentTypeError, match="BUCKET") as caught:
        zs3.parse_acl(f"{role}:app:hunter2")
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("gap", ["", " ", "-", "\\n"])
@pytest.mark.parametrize("role", ["admin", "read-only@photos"])
def test_no_secret_may_contain_a_declared_key(role, gap):
    with pytest.raises(ValueError, match="must end with its secret"):
        zs3.credentials_text({1: f"{role}:a:one{gap}read-only@photos:b:two"})


@pytest.mark.parametrize("option", ["--bucket=", "--data-dir=", "--acls=", ""])
def test_a_line_in_the_wrong_place_does_not_show_its_secret(option):
    with pytest.raises(ValueError) as caught:
        read_arguments([option + ":".join(APP)])
    assert "hunter2" not in str(caught.value)


def test_zs3_alone_names_the_remedy_and_leaves_an_applications_users_py_alone(tmp_path):
    shutil.copy(HERE / "zs3.py", tmp_path)
    (tmp_path / "users.py").write_text("raise SystemExit(99)")
    command = [sys.executable, "zs3.py", "--port=0", f"--acl={acl(APP)}"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, timeout=60, check=False)
    assert done.returncode == 2 and b"zs3.py bundle" in done.stderr


@HAS_SIGNALS
def test_a_first_line_in_a_reload_asks_for_a_restart(tmp_path):
    with start(tmp_path, []) as server:
        declare(server, APP)
        wait_until(lambda: "Restart zs3 with --extension=users" in status(server))
        assert not works(server, APP)


@HAS_SIGNALS
def test_a_reload_narrows_rotates_and_revokes_a_key_and_its_sessions(tmp_path):
    with start(tmp_path, [APP], "--extension=temporary-keys") as server:
        session = assume_role(server.client("photos", APP))
        declare(server, ("read-write@photos/*", *APP[1:]))
        wait_until(lambda: "previous credentials" in status(server))
        session.put("2026/a").ok()
        assert "hunter2" not in status(server)

        declare(server, ("read-only@photos", *APP[1:]))
        wait_until(lambda: session.put("2026/a").status == 403)
        session.get("2026/a").ok()
        declare(server, ROTATED)
        wait_until(lambda: works(server, ROTATED))
        assert not works(server, APP) and session.get("2026/a").error == "InvalidToken"
        declare(server, ("append-only-object-lock@photos", "kopia", "kopia-secret"))
        wait_until(lambda: not works(server, ROTATED))
        assert "kopia cannot lock objects" in status(server)
    assert "hunter2" not in str(server.lines)


@HAS_SIGNALS
def test_a_declared_key_and_a_stored_key_never_share_a_name(tmp_path):
    with start(tmp_path, [], "--extension=users") as server:
        root = server.client()
        stored = add_key(root, "app")
        with pytest.raises(ValueError, match="zs3 users remove app"):
            zs3.start(acl=acl(APP), data_dir=server.data)
        declare(server, APP)
        wait_until(lambda: "zs3 users remove app" in status(server))
        assert works(server, stored.credential) and not works(server, APP)

        root.request("DELETE", USERS_PATH, {"accessKey": "app"}).ok()
        declare(server, APP)
        wait_until(lambda: works(server, APP))
        assert request_key(root, "app").error == "InvalidArgument"
        assert Admin(root).call("add-user", {"secretKey": "x" * 8}, accessKey="app").status == 400


def test_the_status_names_a_bucket_that_a_new_node_refuses_without_its_extension(tmp_path):
    lock = "--extension=object-lock"
    with start(tmp_path / "a", [], lock, *distributed([]), prelude=NODE) as first:
        headers = {"x-amz-bucket-object-lock-enabled": "true"}
        first.client("locked").on_bucket("PUT", headers=headers).ok()
        with start(tmp_path / "b", [], *distributed([first]), prelude=NODE) as new:
            wait_until(lambda: f"bucket locked. Restart it with {lock}." in status(new))
            assert "refuses" not in status(first)


def test_the_status_notices_a_node_that_still_has_the_old_secret(tmp_path):
    with (
        start(tmp_path / "a", [ROTATED], *distributed([]), prelude=NODE) as first,
        start(tmp_path / "b", [APP], *distributed([first]), prelude=NODE),
    ):
        wait_until(lambda: "credentials of node" in status(first))


@pytest.mark.heavy
def test_the_status_names_a_node_with_other_keys_but_probes_and_backups_pass(tmp_path):
    other = ("read-only@photos", "viewer", "third-hunter2")
    with contextlib.ExitStack() as running:
        nodes = []
        for number, keys in enumerate([[APP, other], [other, APP], [APP, other]]):
            options = *distributed(nodes[:1]), "--extension=temporary-keys"
            node = start(tmp_path / str(number), keys, *options, prelude=NODE)
            nodes.append(running.enter_context(node))
        wait_for_peers(nodes)
        first, second, last = nodes

        def problems():
            return json.loads(status(first))["cluster"]["problems"]

        def passes_probes():
            paths = "/_zs3/ready?replicated=true", "/minio/health/cluster?maintenance=true"
            return all(first.client().unsigned("GET", path).status == 200 for path in paths)

        wait_until(lambda: passes_probes() and not problems(), 120)
        session = assume_role(first.client("photos", APP))
        type(session)([last.port], "photos", session.credential).put("2026/a").ok()

        declare(first, ROTATED, other)
        declare(second, ROTATED, other)
        named = f"credentials of node 127.0.0.1:{last.port} "
        wait_until(lambda: [named in text for text in problems()] == [True], 120)
        assert "hunter2" not in status(first)
        assert passes_probes()
        (tmp_path / "backups").mkdir()
        options = f"--data-dir={first.data}", f"--port={first.port}"
        done = run_zs3("backup", str(tmp_path / "backups"), *options, ZS3_ACL=acl(APP))
        assert done.returncode == 0, done.stderr
        declare(last, ROTATED, other)
        wait_until(lambda: not problems(), 120)
