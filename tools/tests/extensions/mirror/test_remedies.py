"""Follow the advice of the mirror, `zs3 status`, `zs3 verify` and `zs3 restore`.

Each test checks that the alarm ends, that nothing is lost and that nothing becomes public.
server/storage/test_disk_states.py does the same for the advice that needs real mounts."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest

import zs3
from support.client import Client
from support.corruption import flip_bit, keeping_times
from support.docs import code_blocks
from support.mirror_scenarios import files_in
from support.mirror_site import Site, contents, run_command
from support.mirrors import error, history
from support.owners import Owner
from support.processes import pause
from support.servers import ACL, Server
from support.signatures import ADMIN
from support.writes import configure, deny_reading
from zs3_tools.commands import restore, status, verify
from zs3_tools.commands._command_line import admin_client
from zs3_tools.server.serving.own_paths import STATUS_PATH

pytestmark = pytest.mark.slow

# The imports come first, because Python may be in a directory that only root can read.
AS_ROOT_AND_THEN_AS_OWNER = """
import contextlib, encodings.idna, importlib, os, sys
command = importlib.import_module(f"zs3_tools.commands.{sys.argv[1]}")
with contextlib.suppress(SystemExit):
    command.main(sys.argv[2:])
os.setgid(4321)
os.setuid(4321)
sys.exit(command.main(sys.argv[2:]))
"""


def is_upload(request):
    return request.method == "PUT" and request.key


# --- The mirror ---


@pytest.mark.parametrize("remedy", ["`zs3 restore` into a new directory", "--mirror-overwrite"])
@pytest.mark.parametrize("loss", ["files", "bucket", "volume", "rollback", "rollback of a bucket"])
def test_only_a_restore_or_an_acceptance_ends_the_alarm_about_lost_objects(site, loss, remedy):
    backup = shutil.copytree(site.data, site.top / "backup")
    bucket = "second" if "bucket" in loss else "photos"
    site.here.on_bucket("PUT", bucket=bucket).ok()
    site.here.request("PUT", f"/{bucket}/lost").ok()
    site.wait(20)
    if loss == "files":
        (site.bucket / "lost").unlink()
    elif "rollback" in loss:
        site.switch_to(backup)
    else:
        site.stop()
        shutil.rmtree(site.data / bucket if loss == "bucket" else site.data)
        site.start()
    for step in (site.wait, site.start):
        site.put(a=b"1", b=b"2")
        step()
        assert remedy in site.problems()
    if "restore" in remedy:
        site.recover()
        site.here.request("GET", f"/{bucket}/lost").ok()
        site.here.request("DELETE", f"/{bucket}/lost").ok()
    else:
        site.start(mirror_overwrite=True)
        site.start()
        site.there.request("GET", f"/{bucket}/lost").ok()
    site.assert_well(a=b"1", b=b"2")


@pytest.mark.parametrize("bucket", ["photos", "second"])
def test_an_empty_volume_is_reported_before_it_can_be_accepted(site, bucket):
    site.here.on_bucket("PUT", bucket=bucket).ok()
    site.here.request("PUT", f"/{bucket}/lost").ok()
    (site.top / "empty").mkdir()
    site.switch_to(site.top / "empty", mirror_overwrite=True)
    site.wait()
    assert "lacks objects" in site.problems()
    site.start(mirror_overwrite=True)
    site.assert_well()


def test_the_bucket_of_someone_else_stays_accepted_while_it_is_empty(site):
    site.there.on_bucket("PUT", bucket="theirs").ok()
    site.there.request("PUT", "/theirs/k").ok()
    site.put(k=b"1")
    site.start(mirror_overwrite=True)
    site.start()
    for method in ("DELETE", "PUT"):
        site.there.request(method, "/theirs/k").ok()
        site.assert_well(k=b"1")


@pytest.mark.parametrize("remedy", ["`zs3 restore`", "upload them again", "--mirror-overwrite"])
def test_differences(site, remedy):
    site.there.put("k", b"theirs").ok()
    site.start(mirror="")
    site.put(k=b"ours")
    shutil.rmtree(site.data / ".mirror")
    site.start()
    assert "differ" in site.problems() and remedy in site.problems()
    if "restore" in remedy:
        site.recover()
    elif "upload" in remedy:
        site.put(k=b"ours")
        assert "move them away" in site.problems()
        (site.data / ".replaced").rename(site.top / "checked")
    else:
        site.start(mirror_overwrite=True)
    site.assert_well(k=b"theirs" if "restore" in remedy else b"ours")
    assert {b"ours", b"theirs"} <= {*files_in(site.top, ".").values()}


@pytest.mark.parametrize("remedy", ["`zs3 restore`", "--mirror-overwrite"])
def test_a_new_key_that_the_target_has(site, remedy):
    site.put(k=b"old")
    (site.top / "empty").mkdir()
    site.switch_to(site.top / "empty")
    site.put(k=b"new")
    assert remedy in site.status()["mirror"]["last_error"]
    if "restore" in remedy:
        site.recover()
    else:
        site.start(mirror_overwrite=True)
    site.assert_well(k=b"old" if "restore" in remedy else b"new")


@pytest.mark.parametrize(
    ("code", "applies", "advice"),
    [
        ("ServiceUnavailable", bool, "Check the target"),
        ("RequestTimeTooSkewed", bool, "Set the clock"),
        ("InsufficientStorage", is_upload, "give it more room"),
        ("AccessDenied", is_upload, "Fix its cause"),
        ("AccessDenied", lambda request: "list-type" in request.query, "Fix the cause"),
    ],
)
def test_a_fault_of_the_target(site, code, applies, advice):
    site.put(old=b"1")
    site.reject(code, applies)
    site.put(new=b"2", old=None)
    site.wait()
    assert advice in site.problems()
    site.heal()
    site.assert_well(new=b"2")
    assert site.there.keys() == ["new"]


def test_a_target_in_another_region(site):
    def answer(asked):
        is_creation = (asked.method, asked.target.rstrip("/")) == ("PUT", "/photos")
        if is_creation and b"eu-north-1" not in asked.body:
            return error(400, "IllegalLocationConstraintException")
        return provider.forward(asked)

    site.there.on_bucket("DELETE").ok()
    with site.provider() as provider:
        provider.answer = answer
        site.start(mirror=provider.url)
        site.put(k=b"1")
        assert "add ?region=NAME" in site.problems()
        site.start(mirror=f"{provider.url}?region=eu-north-1")
        assert not site.problems() and contents(site.there) == {"k": b"1"}
    site.start()
    site.assert_well(k=b"1")


def test_a_connection_to_the_target_that_stalls(site):
    problems = []

    def stall(request):
        if is_upload(request) and not problems:
            site.clock.seconds += 16 * 60
            with contextlib.closing(Client(site.here.ports, "photos")) as s3:
                problems.append(s3.request("GET", STATUS_PATH).body)

    site.target.set_gate(stall)
    site.put(k=b"1")
    assert b"16 minutes behind" in problems[0]
    site.assert_well(k=b"1")


def test_wrong_credentials_for_the_target(site):
    site.start(mirror=site.url.replace("@", "x@"))
    site.put(k=b"1")
    assert "Correct the access key and secret key" in site.problems()
    site.start()
    site.assert_well(k=b"1")


@pytest.mark.skipif(not shutil.which("rclone"), reason="rclone is not installed")
def test_a_full_target_gets_room_with_the_commands_in_the_guide(site):
    site.put(kept=b"1", pruned=b"2")
    pruned = site.top / "target/photos/pruned"
    site.reject("InsufficientStorage", lambda request: is_upload(request) and pruned.exists())
    site.put(new=b"3", pruned=None)
    assert "delete those objects on the target" in site.problems()
    site.clock.seconds = 0.0  # rclone signs with the real time
    (site.top / "rclone.conf").write_text(
        "".join(
            f"[{name}]\ntype = s3\nprovider = Other\nendpoint = {server.url}\n"
            f"access_key_id = {ADMIN[1]}\nsecret_access_key = {ADMIN[2]}\n"
            for name, server in (("source", site.source), ("target", site.target))
        )
    )
    variables = {"PATH": os.environ["PATH"], "RCLONE_CONFIG": "rclone.conf", "HOME": str(site.top)}
    script = "".join(code_blocks("docs/guides/replication.md", "sh", "pruned.txt"))
    subprocess.run(["sh", "-c", script], cwd=site.top, env=variables, check=True)
    site.assert_well(kept=b"1", new=b"3")


@pytest.mark.parametrize("remedy", ["Make room", "enable versioning"])
def test_saved_copies_do_not_fill_the_disk(site, monkeypatch, remedy):
    site.put(k=b"old")
    site.write("k", b"edited")
    free = 52  # the copy would leave one byte less than 5%
    monkeypatch.setattr(shutil, "disk_usage", lambda _: (1000, 1000 - free, free))
    site.wait()
    assert remedy in site.problems() and contents(site.there) == {"k": b"old"}
    if remedy == "Make room":
        free += 1
    else:
        site.enable_versioning(only_on_target=True)
    site.assert_well(k=b"edited")
    assert b"old" in files_in(site.top, ".").values()


def test_an_archived_copy(site):
    site.put(k=b"old")
    site.write("k", b"edited")
    with site.provider() as provider:
        provider.answer = lambda asked: (
            error(403, "InvalidObjectState")
            if (asked.method, asked.target) == ("GET", "/photos/k")
            else provider.forward(asked)
        )
        site.start(mirror=provider.url)
        site.put(k=b"edited")
        assert "--mirror-overwrite replaces it" in site.problems()
        site.start(mirror=provider.url, mirror_overwrite=True)
        assert not site.problems()
    site.start()
    site.assert_well(k=b"edited")


def test_the_warning_about_a_lost_queue_entry_ends_after_a_day(site):
    site.reject("ServiceUnavailable")
    site.put(k=b"1")
    site.stop()
    for path in files_in(site.data, ".mirror/notes"):
        path.write_text("{}\n{}\n")
    site.heal()
    site.start()
    assert "ends a day after" in site.problems()
    site.wait(86_400)
    site.assert_well(k=b"1")


# --- Damaged files ---


@pytest.mark.parametrize(
    "remedy", ["--repair", "upload the object again", "`touch` it", "or delete"]
)
def test_a_truncated_file(site, remedy):
    site.put(k=b"whole")
    with keeping_times(site.bucket / "k"):
        os.truncate(site.bucket / "k", 2)
    site.wait()
    assert site.here.get("k").status == 500 and "Run `zs3 verify`" in site.problems()
    assert site.verify() == 1 and remedy in site.problems()
    expected = {"k": b"whole"}
    if remedy == "--repair":
        assert site.verify("--repair", f"--mirror={site.url}") == 0
    elif "upload" in remedy:
        site.put(**expected)
    elif "touch" in remedy:
        (site.bucket / "k").touch()
        expected = {"k": b"wh"}
    else:
        site.put(k=None)
        expected = {}
    assert site.verify() == 0
    site.assert_well(**expected)
    assert (b"whole" in files_in(site.top, ".").values()) == bool(expected)


@pytest.mark.skipif(not hasattr(os, "setxattr"), reason="it needs extended attributes")
def test_damaged_metadata(site):
    site.put(k=b"1")
    os.setxattr(site.bucket / "k", zs3.XATTR, b"garbled")
    site.here.get("k")
    assert "upload the object again" in site.problems()
    site.put(k=b"1")
    site.assert_well(k=b"1")


@pytest.mark.parametrize("remedy", ["restore it from a backup", "delete that file", "Set it again"])
def test_damaged_bucket_settings(site, remedy):
    site.put(k=b"1")
    path = site.data / ".meta/photos/created"
    backup = path.read_bytes()
    path.write_text('{"policy": "garbled"}' if "Set" in remedy else "garbled")
    site.wait()
    assert remedy in site.problems()
    if "backup" in remedy:
        path.write_bytes(backup)
    elif "delete" in remedy:
        path.unlink()
    else:
        deny_reading(site.here, "other").ok()
    site.assert_well(k=b"1")


def test_a_damaged_result_of_verify(site):
    site.put(k=b"1")
    site.verify()
    (path := site.data / ".verify/last.json").write_text("garbled")
    assert f"Delete {path}" in site.problems()
    path.unlink()
    assert site.verify() == 0
    site.assert_well(k=b"1")


@pytest.mark.parametrize("name", ["photos", ".tmp"])
def test_wrong_permissions(tmp_path, name):
    with Owner(tmp_path) as owner:
        owner.start("--bucket=photos")
        s3 = owner.client("photos")
        s3.put("k", b"1").ok()
        (owner.data / name).chmod(0)
        assert "Check its owner" in str(owner.problems())
        assert ("file permissions" in owner.verify()[1]) == (name == "photos")
        (owner.data / name).chmod(0o755)
        assert owner.verify()[0] == 0 and not owner.problems()
        assert contents(s3) == {"k": b"1"} and s3.unsigned("GET", "/photos/k").status == 403


def test_the_link_to_a_disk_that_is_gone(site):
    site.put(k=b"1")
    site.stop()
    shutil.rmtree(site.bucket)
    site.bucket.symlink_to(site.top / "gone")
    site.start(bucket="")
    assert f"delete the link {site.bucket}" in site.problems()
    site.bucket.unlink()
    site.wait()
    assert "is missing" not in site.problems() and "`zs3 restore`" in site.problems()
    site.recover()
    site.assert_well(k=b"1")


# --- The commands ---


def test_status_with_the_wrong_credentials(site, monkeypatch):
    port = f"--port={site.source.url.rpartition(':')[2]}"
    assert "ZS3_ACL_FILE" in run_command(status, port)[1]
    (site.top / "acl").write_text(":".join(ADMIN) + "\n")
    monkeypatch.setenv("ZS3_ACL_FILE", str(site.top / "acl"))
    assert run_command(status, port)[0] == 0


@pytest.mark.skipif(not hasattr(signal, "SIGSTOP"), reason="it pauses a process")
def test_status_of_a_server_that_hangs(tmp_path, monkeypatch):
    with Server(ACL, "--workers=1", data=tmp_path) as server:
        arguments = ACL, f"--port={server.port}"
        with contextlib.ExitStack() as stack:
            stack.enter_context(monkeypatch.context()).setattr(admin_client, "TIMEOUT_SECONDS", 0.1)
            stack.callback(server.process.send_signal, signal.SIGCONT)
            pause(server.process)
            code, output = run_command(status, *arguments)
        assert code == 1 and "did not respond" in output
        assert run_command(status, *arguments)[0] == 0


def test_status_of_a_server_with_a_private_certificate(tmp_path, monkeypatch):
    issuer = pytest.importorskip("trustme").CA()
    issuer.cert_pem.write_to_path(tmp_path / "ca.pem")
    certificate = tmp_path / "server.pem"
    issuer.issue_cert("localhost").private_key_and_cert_chain_pem.write_to_path(certificate)
    flags = ACL, "--workers=1", "--extension=https", f"--certificate={certificate}"
    with Server(*flags, data=tmp_path / "data") as server:
        arguments = ACL, f"--port={server.port}", "--https"
        assert "SSL_CERT_FILE" in run_command(status, *arguments, "--host=localhost")[1]
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
        assert "--host" in run_command(status, *arguments, "--host=127.0.0.1")[1]
        assert run_command(status, *arguments, "--host=localhost")[0] == 0


@pytest.mark.skipif(not hasattr(os, "geteuid") or os.geteuid() != 0, reason="it needs root")
@pytest.mark.parametrize("command", [["restore"], ["verify", "--repair"]], ids=" ".join)
def test_a_repair_as_the_owner_of_the_data_directory(command):
    with tempfile.TemporaryDirectory() as top, Site(Path(top)) as site:  # tmp_path is only root's
        site.clock.seconds = 0.0  # the command signs with the real time
        site.put(k=b"1")
        site.stop()
        flip_bit(site.bucket / "k")
        for path in (site.top, site.data, *site.data.rglob("*")):
            os.chown(path, 4321, 4321)
        arguments = *command, f"--data-dir={site.data}", f"--mirror={site.url}"
        done = subprocess.run(
            [sys.executable, "-c", AS_ROOT_AND_THEN_AS_OWNER, *arguments],
            cwd=Path(zs3.__file__).parent,
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
        assert done.returncode == 0 and "sudo -u '#4321'" in done.stderr, done
        assert {path.stat().st_uid for path in site.data.rglob("*")} == {4321}
        site.start()
        site.assert_well(k=b"1")


@pytest.mark.parametrize(
    ("operation", "option"),
    [
        (lambda request: "tagging" in request.query, "--no-tags"),
        (lambda request: "versions" in request.query, "--current-only"),
        (lambda request: not request.bucket, "--bucket=photos"),
    ],
)
def test_a_restore_without_some_permission(site, operation, option):
    site.enable_versioning()
    site.put(k=b"1")
    site.reject("AccessDenied", operation)
    new = site.top / "restored"
    assert site.restore(into=new) == 1 and option.partition("=")[0] in site.output
    assert site.restore(option, into=new) == 0
    site.switch_to(new)
    site.heal()
    site.assert_well(k=b"1")


@pytest.mark.parametrize(("seconds", "option"), [(-60, "--overwrite"), (60, "--overwrite-newer")])
def test_a_restore_that_finds_another_object(site, seconds, option):
    site.put(k=b"theirs")
    site.write("k", b"ours")
    os.utime(site.bucket / "k", (0, time.time() + seconds))
    assert site.restore() == 1 and f"{option} replaces it" in site.output
    assert site.restore(option) == 0
    site.assert_well(k=b"theirs")
    assert [*files_in(site.data, ".replaced").values()] == [b"ours"]


def test_a_restore_into_a_bucket_without_versioning(site):
    site.enable_versioning(only_on_target=True)
    site.put(k=b"1")
    site.put(k=b"2")
    assert site.restore() == 0 and "enable it, and run this command again" in site.output
    assert "Only if the bucket had versioning" in site.output and "stops eviction" in site.output
    site.enable_versioning()
    assert site.restore() == 0 and history(site.here, "k") == [b"1", b"2"]
    site.assert_well(k=b"2")


def test_a_restore_that_finds_files_without_checksums(site):
    site.write("k", b"1")
    site.wait()
    assert site.restore("--overwrite") == 0 and "A new directory gets checksums" in site.output
    site.recover()
    assert site.verify() == 0 and "1 intact" in site.output
    site.assert_well(k=b"1")


def test_a_restore_from_a_corrupted_copy(site, monkeypatch):
    site.put(k=b"1")
    flip_bit(site.top / "target/photos/k")
    new = site.top / "restored"
    assert "ObjectCorrupted" in run_command(restore, site.url, f"--data-dir={new}")[1]
    monkeypatch.setattr(zs3, "verified_pieces", lambda body: [body])  # as on other providers
    assert "--keep-mismatched" in run_command(restore, site.url, f"--data-dir={new}")[1]
    assert site.restore("--keep-mismatched", into=new) == 0
    assert run_command(verify, f"--data-dir={new}")[0] == 1
    site.there.delete("k").ok()
    site.assert_well(k=b"1")


def test_a_restore_that_leaves_out_the_saved_configuration(site):
    site.start(mirror_configuration=True)
    site.put(k=b"1")
    deny_reading(site.here, "other").ok()
    new = site.top / "restored"
    assert site.restore(into=new) == 0 and "--saved-configuration applies" in site.output
    assert site.restore("--saved-configuration", into=new) == 0
    site.switch_to(new, mirror_configuration=True)
    assert b"Deny" in site.here.on_bucket("GET", "policy").body
    site.assert_well(k=b"1")


def test_a_restore_that_leaves_a_public_policy_to_the_owner(site):
    site.put(k=b"1")
    statement = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject"}
    statement["Resource"] = "arn:aws:s3:::photos/www/*"
    policy = json.dumps({"Statement": [statement]}).encode()
    configure(site.there, "policy", policy).ok()
    new = site.top / "restored"
    assert site.restore(into=new) == 0
    (new / "photos/www").mkdir()
    (new / "photos/www/private").touch()
    assert site.restore("--configuration", into=new) == 1
    assert "configure the bucket yourself" in site.output
    site.switch_to(new)
    assert site.here.unsigned("GET", "/photos/www/private").status == 403
    site.here.delete("www/private").ok()
    configure(site.here, "policy", policy).ok()
    assert site.restore("--configuration") == 0
    site.assert_well(k=b"1")
