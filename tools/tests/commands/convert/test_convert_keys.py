"""What `zs3 convert` says about the stored access keys."""

import re

import pytest

import zs3
from support.users import allow, policy
from tools.tests.commands.convert.answers import answers, differences
from tools.tests.commands.convert.moving import ACL, set_versioning
from zs3_tools._minio.policy.presets import Scope
from zs3_tools.server.accounts import Group, ServiceAccount, User, changing_accounts

READER = Scope("read-only", ["photos"])


def store(move, name, scope=READER, secret="stored-secret", **fields):
    """Store a key as `zs3 users add` does."""
    with changing_accounts(str(move.old)) as accounts:
        accounts.policies[f"of-{name}"] = scope.policy()
        accounts.users[name] = User(secret, **{"policies": [f"of-{name}"]} | fields)


def advice(move):
    assert move.convert() == 0
    return dict(re.findall(r"(?m)^  (\S+): (.*)", move.output))


def decisions(move, secret):
    """Return the answers for the key "app". An error's message names the key's policy."""
    seen = answers(move.port, credentials=[("", "app", secret)])
    return {request: answer if answer[0] < 400 else answer[:1] for request, answer in seen.items()}


@pytest.mark.parametrize("secret", ["stored-secret", "ends-with-a-colon:"])
def test_a_key_that_is_declared_as_printed_gets_the_same_answers(move, secret):
    store(move, "app", Scope("read-write", ["photos", "videos"], "pets/"), secret)
    before = decisions(move, secret)
    line = advice(move)["app"].removeprefix("declare it as ").replace("SECRET_KEY", secret)
    assert secret not in move.output
    assert not any(
        secret.encode() in path.read_bytes() for path in move.new.rglob("*") if path.is_file()
    )
    move.start_node(acl=f"{ACL},{zs3.credentials_text({1: line})}")
    assert not differences(before, decisions(move, secret))
    assert {200, 403} <= {answer[0] for answer in before.values()}


def test_a_key_without_an_exact_declared_form_gets_no_line_but_the_reason(move):
    store(move, "disabled", is_enabled=False)
    store(move, "member")
    store(move, "none", policies=[])
    store(move, "several", policies=["of-member", "readwrite"])
    store(move, "built-in", policies=["readwrite"])
    store(move, "custom", policies=["custom"])
    store(move, "spaces", Scope("read-only", ["photos"], "my pets/"))
    store(move, "no-folder", Scope("read-only", ["photos"], "pet"))
    store(move, "a:b")
    with changing_accounts(str(move.old)) as accounts:
        accounts.policies["custom"] = policy(allow("GetObject", "photos/*"))
        accounts.groups["team"] = Group(["member"], is_enabled=False)
        accounts.service_accounts["robot"] = ServiceAccount("robot-secret", "member")
    start = "cannot be declared as it is, because "
    assert {key: text.removeprefix(start) for key, text in advice(move).items()} == {
        "disabled": "it is disabled",
        "member": "it gets permissions from the group team",
        "none": "it has no policy",
        "several": "it has several policies: of-member, readwrite",
        "built-in": "its policy readwrite is not from `zs3 users add`",
        "custom": "its policy custom is not from `zs3 users add`",
        "spaces": "a declared key cannot have the folder my pets/",
        "no-folder": "its policy of-no-folder is not from `zs3 users add`",
        "a:b": "a credentials file cannot have this name",
        "robot": "it is a service account of member",
    }
    assert "-secret" not in move.output


def test_a_key_that_needs_more_than_its_line_says_so(move):
    store(move, "comma", secret="with,a-comma")
    store(move, "laptop", Scope("append-only", ["photos"]))
    set_versioning(move.s3, "Suspended").ok()
    said = advice(move)
    assert said["comma"].startswith("declare it as read-only@photos:comma:SECRET_KEY with a new")
    assert "can't write to photos until you enable versioning" in said["laptop"]
    assert "a-comma" not in move.output


def test_a_corrupted_file_of_keys_is_named(move):
    store(move, "app")
    (move.old / ".users/accounts.json").write_text("?")
    assert (
        move.convert() == 0 and "corrupted" in move.lines("Not copied: the stored access keys")[0]
    )
