"""The target follows a changed protection despite a crash, but not a change that was refused."""

import json
import shutil

import pytest

from support.checksums import md5_base64
from support.writes import LOCKABLE, configure, deny_reading, set_legal_hold
from zs3_tools._remote.reserved_keys import (
    CONFIGURATION_PREFIX,
    LEGAL_HOLD,
    OUT_OF_ORDER,
    locks_key,
)
from zs3_tools.server.storage.store import ServerStore

pytestmark = pytest.mark.slow

CRASH = """
def prepare_crash(service, request):
    if request.operation == "{}":
        name = "delete_bucket" if request.operation == "DeleteBucket" else "change"
        change = getattr(request.store, name)
        setattr(request.store, name, lambda *arguments: (change(*arguments), os._exit(1)))
zs3.step(zs3.ROUTED)(prepare_crash)
"""
UNSUPPORTED = {"StringEquals": {"aws:SourceVpc": "vpc-1"}}  # without the extension aws


def deny_if(s3, condition):
    statement = {"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject"}
    statement |= {"Resource": "arn:aws:s3:::photos/other", "Condition": condition}
    return configure(s3, "policy", json.dumps({"Statement": statement}).encode())


def crash(pair, operation, send, *options):
    """Let the source crash as soon as an operation has made its change."""
    pair.settle()
    pair.first.stop()
    pair.start_first(*options, code=CRASH.format(operation))
    pair.settle()
    with pytest.raises(OSError):
        send()
    pair.first.process.wait()


def crash_after(pair, operation, send, *options):
    crash(pair, operation, send, *options)
    pair.start_first(*options)
    pair.settle()
    assert pair.report()["differences"] == 0


@pytest.mark.parametrize(
    ("operation", "query"), [("DeleteBucketPolicy", "policy"), ("DeleteBucket", "")]
)
def test_a_removed_deny_is_removed_on_the_target(pair, operation, query):
    pair.start_first()
    deny_reading(pair.here, "k").ok()
    crash_after(pair, operation, lambda: pair.here.on_bucket("DELETE", query))
    assert pair.there.get(f"{CONFIGURATION_PREFIX}policy").ok().body == b""


@pytest.mark.parametrize("operation", ["DeletePublicAccessBlock", "PutPublicAccessBlock"])
def test_a_lifted_block_of_public_access_is_lifted_on_the_target(pair, operation):
    def block(value):
        root = "PublicAccessBlockConfiguration"
        document = f"<{root}><BlockPublicPolicy>{value}</BlockPublicPolicy></{root}>"
        return configure(pair.here, "publicAccessBlock", document.encode())

    def lift():
        if operation == "PutPublicAccessBlock":
            block("false")
        else:
            pair.here.on_bucket("DELETE", "publicAccessBlock")

    pair.start_first()
    block("true").ok()
    crash_after(pair, operation, lift)
    assert b">true<" not in pair.there.get(f"{CONFIGURATION_PREFIX}publicAccessBlock").ok().body


@pytest.mark.parametrize("options", [(), ("--extension=object-lock",)], ids=["later", "option"])
def test_a_released_legal_hold_is_released_on_the_target(pair, options):
    pair.start_first("--extension=object-lock")
    pair.here.on_bucket("PUT", headers=LOCKABLE).ok()
    held = {"content-md5": md5_base64(b"x"), LEGAL_HOLD: "ON"}
    version = pair.here.on_key("PUT", "k", "", b"x", held).ok().headers["x-amz-version-id"]

    def release():
        set_legal_hold(pair.here, "k", version, "OFF")

    crash_after(pair, "PutObjectLegalHold", release, *options)
    assert b'"legal_hold": "OFF"' in pair.there.get(locks_key("k")).ok().body


def test_a_released_legal_hold_of_a_noncurrent_version_is_released_on_the_target(pair):
    pair.start_first("--extension=object-lock")
    pair.here.on_bucket("PUT", headers=LOCKABLE).ok()
    held = {"content-md5": md5_base64(b"x"), LEGAL_HOLD: "ON"}
    version = pair.here.on_key("PUT", "k", "", b"x", held).ok().headers["x-amz-version-id"]
    pair.here.put("k", b"newer").ok()
    crash_after(pair, "PutObjectLegalHold", lambda: set_legal_hold(pair.here, "k", version, "OFF"))
    assert b'"legal_hold": "OFF"' in pair.there.get(locks_key("k")).ok().body


def test_a_crashed_request_in_an_old_backup_does_not_remove_a_later_policy(pair):
    pair.start_first()
    deny_reading(pair.here, "k").ok()
    crash(pair, "DeleteBucketPolicy", lambda: pair.here.on_bucket("DELETE", "policy"))
    data = pair.folder / "first"
    backup = shutil.copytree(data, pair.folder / "backup")
    pair.start_first()
    deny_reading(pair.here, "later").ok()
    pair.settle()
    pair.first.stop()
    data.rename(pair.folder / "replaced")
    backup.rename(data)
    pair.start_first()
    pair.settle()
    assert b"later" in pair.there.get(f"{CONFIGURATION_PREFIX}policy").ok().body


def test_a_policy_that_the_extension_aws_translates_is_saved(pair):
    pair.start_first()
    deny_reading(pair.here, "k").ok()
    crash_after(pair, "PutBucketPolicy", lambda: deny_if(pair.here, UNSUPPORTED), "--extension=aws")
    assert b"vpc-1" in pair.there.get(f"{CONFIGURATION_PREFIX}policy").ok().body


FULL_QUEUE = """
from zs3_tools.server.storage.queues import Outbox

def save_unless_full(queue, entry, save=Outbox.save):
    if os.path.exists({!r}):
        raise OSError(28, "No space left on device")
    save(queue, entry)
Outbox.save = save_unless_full
"""


def test_a_change_from_before_a_crash_waits_for_room_on_the_disk(pair):
    pair.start_first()
    deny_reading(pair.here, "k").ok()
    crash(pair, "DeleteBucketPolicy", lambda: pair.here.on_bucket("DELETE", "policy"))
    full = pair.folder / "full"
    full.touch()
    pair.start_first(code=FULL_QUEUE.format(str(full)))
    pair.first.wait_for_line("No space left on device")
    assert not pair.report()["caught_up"]
    full.unlink()
    pair.settle()
    assert pair.there.get(f"{CONFIGURATION_PREFIX}policy").ok().body == b""


def lose_policy(pair, code=""):
    pair.start_first()
    deny_reading(pair.here, "k").ok()
    pair.settle()
    pair.first.stop()
    (pair.folder / "first/.meta/photos/created").unlink()
    pair.start_first(code=code)
    pair.settle()


def test_a_refused_policy_does_not_remove_a_saved_policy_that_the_source_has_lost(pair):
    lose_policy(pair)
    assert deny_if(pair.here, UNSUPPORTED).error == "NotImplemented"
    pair.settle()
    assert b"Deny" in pair.there.get(f"{CONFIGURATION_PREFIX}policy").ok().body


def test_a_client_can_remove_a_saved_policy_that_the_source_has_lost(pair):
    lose_policy(pair)
    pair.here.on_bucket("DELETE", "policy").ok()
    pair.settle()
    assert pair.there.get(f"{CONFIGURATION_PREFIX}policy").ok().body == b""


def test_the_removal_of_a_lost_policy_outlasts_a_power_failure(site):
    deny_reading(site.here, "k").ok()
    site.reject("ServiceUnavailable")
    site.stop()
    (site.data / ".meta/photos/created").unlink()
    site.start()
    site.here.on_bucket("DELETE", "policy").ok()
    site.stop()
    for entry in site.data.glob(".mirror/notes/0*"):  # only its first line has been flushed
        entry.write_bytes(entry.read_bytes().splitlines(keepends=True)[0])
    site.heal()
    site.start()
    site.wait(61)
    assert site.there.get(f"{CONFIGURATION_PREFIX}policy").ok().body == b""


FULL_DISK = """
def fail(*arguments):
    raise OSError(28, "No space left on device")
def prepare_failure(service, request):
    if request.operation == "PutBucketPolicy":
        request.store.change = fail
zs3.step(zs3.ROUTED)(prepare_failure)
"""


def test_a_failed_attempt_to_set_a_lost_policy_again_keeps_the_saved_policy(pair):
    lose_policy(pair, code=FULL_DISK)
    assert deny_reading(pair.here, "k").status == 507
    pair.settle()
    assert b"Deny" in pair.there.get(f"{CONFIGURATION_PREFIX}policy").ok().body


def test_a_failed_request_and_a_later_loss_keep_the_saved_policy(site, monkeypatch):
    def fail(*_):
        raise OSError(28, "No space left on device")

    deny_reading(site.here, "k").ok()
    site.reject("ServiceUnavailable")
    site.start()  # now the queue is not read until the target is back
    monkeypatch.setattr(ServerStore, "change", fail)
    assert deny_reading(site.here, "other").status == 507
    monkeypatch.undo()
    (site.data / ".meta/photos/created").unlink()
    site.heal()
    site.start()
    site.wait(61)
    assert b"Deny" in site.there.get(f"{CONFIGURATION_PREFIX}policy").ok().body


def test_a_failed_request_on_an_old_backup_keeps_the_newer_saved_policy(site, monkeypatch):
    def fail(*_):
        raise OSError(28, "No space left on device")

    deny_reading(site.here, "k").ok()
    backup = shutil.copytree(site.data, site.top / "backup")
    deny_reading(site.here, "later").ok()
    site.switch_to(backup)
    monkeypatch.setattr(ServerStore, "change", fail)
    assert deny_reading(site.here, "other").status == 507
    monkeypatch.undo()
    site.wait(61)
    assert b"later" in site.there.get(f"{CONFIGURATION_PREFIX}policy").ok().body


def test_a_policy_whose_request_fails_late_follows_a_deletion_during_the_request(site, monkeypatch):
    site.put(secret=b"1")
    deny_reading(site.here, "secret").ok()
    site.reject("ServiceUnavailable")
    site.start()  # now the queue is not read until the target is back

    def change_and_fail(*arguments, change=ServerStore.change):
        site.put(secret=None)
        change(*arguments)
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(ServerStore, "change", change_and_fail)
    assert site.here.on_bucket("DELETE", "policy").status >= 500
    monkeypatch.undo()
    site.reject("AccessDenied", lambda request: request.method == "DELETE")
    site.wait(61)
    saved = site.there.get(f"{CONFIGURATION_PREFIX}policy").ok()
    assert saved.body == b""
    assert saved.headers.get(OUT_OF_ORDER) == "true"


def test_a_failed_request_that_damages_the_settings_keeps_the_saved_policy(site, monkeypatch):
    deny_reading(site.here, "k").ok()
    settings = site.data / ".meta/photos/created"

    def damage_and_fail(*_):
        settings.write_bytes(b"\0damaged")
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(ServerStore, "change", damage_and_fail)
    assert deny_reading(site.here, "other").status >= 500
    settings.unlink()  # as the reference advises
    site.start()
    assert b"Deny" in site.there.get(f"{CONFIGURATION_PREFIX}policy").ok().body


def test_the_same_policy_again_replaces_a_newer_saved_policy(site):
    deny_reading(site.here, "k").ok()
    backup = shutil.copytree(site.data, site.top / "backup")
    deny_reading(site.here, "later").ok()
    site.switch_to(backup)
    deny_reading(site.here, "k").ok()
    site.wait(61)
    assert b"later" not in site.there.get(f"{CONFIGURATION_PREFIX}policy").ok().body


def test_a_policy_in_place_of_a_lost_one_outlasts_a_crash(pair):
    lose_policy(pair)
    crash_after(pair, "PutBucketPolicy", lambda: deny_reading(pair.here, "later"))
    assert b"later" in pair.there.get(f"{CONFIGURATION_PREFIX}policy").ok().body


def test_the_entry_of_a_change_that_was_made_is_no_longer_conditional(site):
    site.reject("ServiceUnavailable")
    site.start()
    deny_reading(site.here, "k").ok()
    lines = [each.read_text().splitlines()[-1] for each in site.data.glob(".mirror/notes/0*")]
    (line,) = [each for each in lines if "./policy" in each]
    assert "unmade" not in line
