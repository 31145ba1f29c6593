"""The target follows a changed protection despite a crash, but not a change that was refused."""

import json

import pytest

from support.checksums import md5_base64
from support.writes import LOCKABLE, configure, deny_reading, set_legal_hold
from zs3_tools._shared.reserved_keys import CONFIGURATION_PREFIX, LEGAL_HOLD, locks_key

pytestmark = pytest.mark.slow

CRASH = """
def crash(service, request, response):
    if request.operation == "{}":
        os._exit(1)
zs3.step(zs3.SERVED, first=True)(crash)
"""


def crash_after(pair, operation, send, *options):
    """Let the source crash between an operation's change and its response, and start it again."""
    pair.settle()
    pair.first.stop()
    pair.start_first(*options, code=CRASH.format(operation))
    pair.settle()
    with pytest.raises(OSError):
        send()
    pair.first.process.wait()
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
    statement = {"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject"}
    statement["Resource"] = "arn:aws:s3:::photos/k"
    statement["Condition"] = {"StringEquals": {"aws:SourceVpc": "vpc-1"}}
    policy = json.dumps({"Statement": statement}).encode()
    assert configure(pair.here, "policy", policy).error == "NotImplemented"
    pair.settle()
    assert b"Deny" in pair.there.get(f"{CONFIGURATION_PREFIX}policy").ok().body


FULL_DISK = """
def fail(request, change, *arguments):
    raise OSError(28, "No space left on device")
zs3.step(zs3.CHANGING)(fail)
"""


def test_a_failed_attempt_to_set_a_lost_policy_again_keeps_the_saved_policy(pair):
    lose_policy(pair, code=FULL_DISK)
    assert deny_reading(pair.here, "k").status == 507
    pair.settle()
    assert b"Deny" in pair.there.get(f"{CONFIGURATION_PREFIX}policy").ok().body
