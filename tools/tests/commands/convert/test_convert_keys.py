"""`zs3 convert` carries the stored access keys into the cluster."""

from support.users import allow, policy
from tools.tests.commands.convert.answers import answers, differences
from zs3_tools._minio.policy.presets import Scope
from zs3_tools.cluster.database.access_keys import ACCOUNTS, KEYS_BUCKET, StoredKeys
from zs3_tools.cluster.merging.access_keys import merge_keys
from zs3_tools.server.accounts import Group, ServiceAccount, User, changing_accounts

READER = Scope("read-only", ["photos"])


def store(move, name, scope=READER, secret="stored-secret", **fields):
    """Store a key as `zs3 users add` does."""
    with changing_accounts(str(move.old)) as accounts:
        accounts.policies[f"of-{name}"] = scope.policy()
        accounts.users[name] = User(secret, **{"policies": [f"of-{name}"]} | fields)


def decisions(move):
    names = "app", "disabled", "expired", "member", "robot"
    return answers(move.port, credentials=[("", name, "stored-secret") for name in names])


def test_every_kind_of_key_gets_the_same_answers_from_the_cluster(move):
    store(move, "app", Scope("read-write", ["photos", "videos"], "pets/"))
    store(move, "disabled", is_enabled=False)
    store(move, "expired", expires=1)
    store(move, "member", policies=[])
    with changing_accounts(str(move.old)) as accounts:
        accounts.policies["custom"] = policy(allow("GetObject", "photos/*"))
        accounts.groups["team"] = Group(["member"], ["custom"])
        accounts.service_accounts["robot"] = ServiceAccount("stored-secret", "member")
    before = decisions(move)
    assert move.convert() == 0 and "stored-secret" not in move.output
    assert "Copied the stored access keys: app, disabled, expired, member, robot" in move.output
    move.start_node()
    assert not differences(before, decisions(move))
    assert {200, 403} <= {answer[0] for answer in before.values()}


def test_a_converted_node_that_joins_another_cluster_brings_its_keys(move):
    store(move, "app")
    move.switch()
    ours = StoredKeys.parse(move.service.store.stat_bucket(KEYS_BUCKET).settings[ACCOUNTS])
    assert merge_keys(ours, StoredKeys(), is_move=True).accounts.access_keys() == ["app"]


def test_a_corrupted_file_of_keys_stops_the_conversion(move):
    store(move, "app")
    (move.old / ".users/accounts.json").write_text("?")
    assert move.convert() == 2 and "accounts.json is corrupted" in move.output
