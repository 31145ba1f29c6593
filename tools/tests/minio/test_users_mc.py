"""tools/extensions/users.py with the real `mc admin`, as setup scripts use it."""

import json
import shutil
import subprocess

import pytest

import zs3
from support.boto import raw_client
from support.environment import clean_environment
from support.users import Admin, allow, keys_of, policy

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("mc"), reason="no mc")]

# The steps that MinIO's Helm chart takes after each installation and upgrade.
HELM_HOOK = """
mc alias set hook $URL minioadmin minioadmin
mc admin user info hook app || printf 'app\\napp-secret-key\\n' | mc admin user add hook
mc admin policy attach hook consoleAdmin --user=app
"""
USER_FOR_A_BUCKET = """
mc mb --ignore-existing local/photos
mc admin user add local app app-secret-key
mc admin policy create local photos photos.json
mc admin policy attach local photos --user app
"""
ROOTS_SERVICE_ACCOUNT = """
mc admin user svcacct info local app || mc admin user svcacct add local minioadmin \\
    --access-key app --secret-key app-secret-key --policy photos.json
"""


@pytest.fixture
def server():
    with zs3.start(bucket="photos,other", extension="users,metrics") as running:
        yield running


@pytest.fixture
def shell(server, tmp_path):
    """A function that runs a script, and returns its output."""
    (tmp_path / "photos.json").write_text(json.dumps(policy(allow("*", "photos/*"))))
    variables = clean_environment(
        URL=server.url,
        MC_CONFIG_DIR=str(tmp_path / "mc"),
        MC_HOST_local=server.url.replace("//", "//minioadmin:minioadmin@"),
        MC_HOST_app=server.url.replace("//", "//app:app-secret-key@"),
    )

    def run(script: str) -> str:
        return subprocess.check_output(
            ["sh", "-ec", script], env=variables, cwd=tmp_path, text=True
        )

    return run


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("script", "buckets", "kind"),
    [
        (HELM_HOOK, 2, "user"),
        (USER_FOR_A_BUCKET, 1, "user"),
        (ROOTS_SERVICE_ACCOUNT, 1, "accesskey"),
    ],
    ids=["Helm", "user", "service account"],
)
def test_a_setup_script_works_twice_in_a_row(server, shell, script, buckets, kind):
    shell(script * 2)
    shell("mc cp photos.json app/photos/a")
    assert len(shell("mc ls app").splitlines()) == buckets
    shell(f"mc admin {kind} rm local app")
    assert raw_client(server, credential=keys_of("app")).get("a").error == "InvalidAccessKeyId"


@pytest.mark.heavy
def test_mc_shows_what_it_has_changed(server, shell):
    for name in ("app", "bob"):
        Admin(raw_client(server)).add_user(name)
    for command, expected in [
        ("group add local staff app bob", "staff"),
        ("policy attach local readonly writeonly --group staff", "readonly"),
        ("policy detach local readonly --group staff", "readonly"),
        ("group info local staff", "Policy: writeonly"),
        ("policy entities local --user bob --user app", "writeonly"),
        ("policy ls local", "consoleAdmin"),
        ("user disable local bob", "bob"),
        ("user ls local", "disabled"),
        ("accesskey create local app --access-key job --policy photos.json", "Secret Key"),
        ("accesskey edit local job --name Backup --expiry 2133-01-01", "job"),
        ("user svcacct disable local job", "job"),
        ("user svcacct info local job --policy", "photos/*"),
        ("user svcacct ls local app", "2133"),
        ("accesskey info local job", "Backup"),
        ("accesskey ls local bob app", "job"),
        ("info local", f"zs3 {zs3.VERSION}"),
    ]:
        assert expected in shell(f"mc admin {command}"), command


@pytest.mark.heavy
def test_bodies_of_several_fragments_travel_both_ways(shell, tmp_path):
    (tmp_path / "large.json").write_text(json.dumps(policy(allow("*", "a" * 18_000))))
    shell("mc admin user svcacct add local minioadmin --access-key job --policy large.json")
    assert "a" * 18_000 in shell("mc admin user svcacct info local job --policy")


def test_a_users_prometheus_token_works(server, shell):
    app = Admin(raw_client(server)).add_user("app", built_in="diagnostics")
    token = json.loads(shell("mc admin prometheus generate app --json"))["bearerToken"]
    app.unsigned("GET", "/minio/v2/metrics/cluster", {"authorization": f"Bearer {token}"}).ok()
