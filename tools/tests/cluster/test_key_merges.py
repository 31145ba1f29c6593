"""After a split, the stored keys of both sides are merged, and no revocation is undone."""

import copy
import itertools
import json
import random

import pytest

from tools.tests.cluster.disks import Disk
from tools.tests.cluster.machines import start
from zs3_tools.cluster.database.access_keys import (
    ACCOUNTS,
    KEYS_BUCKET,
    StoredKeys,
    differences,
    with_disabled_keys,
)
from zs3_tools.cluster.merging.access_keys import merge_keys
from zs3_tools.server.accounts import MAX_REVISIONS, Accounts, Group, ServiceAccount, User

SECRETS = (f"secret-{number}" for number in itertools.count())


def some_accounts():
    users = {name: User(f"{name}-secret", [name]) for name in ("one", "two", "three")}
    return Accounts(users, policies={name: {"allows": [name]} for name in users})


def change(keys, apply):
    """Return the keys after a change, as a node would store them."""
    new = copy.deepcopy(keys)
    apply(new.accounts)
    new.note_change(differences(keys.accounts, new.accounts))
    return StoredKeys.parse(new.text())


def setting(name, field, value):
    return lambda accounts: setattr(accounts.users[name], field, value)


# --- Generated changes ---


def grants(accounts):
    """Return everything that works: a key, its secret, its end, and the policies that it has."""
    found = set()
    for access, account in accounts.by_access_key().items():
        name = getattr(account, "parent", access)
        user = accounts.users.get(name)
        if user and user.is_enabled and account.is_enabled:
            holders = [user, *accounts.groups_of(name).values()]
            names = [each for holder in holders for each in holder.policies]
            policies = [(each, accounts.policies.get(each)) for each in names]
            found.add((access, account.secret, account.id, user.expires, json.dumps(policies)))
    return found


def random_change(pick):
    def apply(accounts):
        name = pick.choice(["one", "two", "three", "four"])
        user = accounts.users.setdefault(name, User(next(SECRETS), [name]))
        match pick.randrange(9):
            case 0:
                del accounts.users[name]
            case 1:
                user.secret = next(SECRETS)
            case 2:
                user.is_enabled = not user.is_enabled
            case 3:
                user.expires = pick.randrange(1, 10**9)
            case 4:
                accounts.policies[pick.choice([name, "shared"])] = {"allows": [next(SECRETS)]}
            case 5:
                user.policies = [pick.choice([name, "shared"])]
            case 6:
                group = accounts.groups.setdefault("team", Group(policies=["shared"]))
                group.members = sorted({*group.members} ^ {name})
            case 7:
                accounts.service_accounts[f"job-{name}"] = ServiceAccount(next(SECRETS), name)
            case 8:
                accounts.service_accounts.pop(f"job-{name}", None)

    return apply


def live(keys, pick, count):
    """Return each state of a side that makes some changes."""
    states = [keys]
    for _ in range(count):
        states.append(change(states[-1], random_change(pick)))
    return states


def secrets_of(keys):
    return {account.secret for account in keys.accounts.by_access_key().values()}


@pytest.mark.parametrize("first", range(0, 90, 30))
def test_a_merge_revives_no_secret_and_grants_only_what_an_admin_has_seen(first):
    for seed in range(first, first + 30):
        pick = random.Random(seed)
        base = live(StoredKeys(some_accounts()), pick, pick.randrange(3))[-1]
        ours = live(base, pick, pick.randrange(1, 5))
        theirs = live(base, pick, pick.randrange(4))
        merged = theirs[-1]
        for returning in pick.choice(ours), ours[-1], pick.choice(ours):  # some nodes lag
            merged = merge_keys(returning, merged, False) or merged
        for side in ours, theirs:
            revoked = set().union(*map(secrets_of, side)) - secrets_of(side[-1])
            assert not revoked & secrets_of(merged), seed
        before, our_grants, their_grants, now = (
            grants(keys.accounts) for keys in (base, ours[-1], theirs[-1], merged)
        )
        assert now <= our_grants | their_grants, seed
        assert now & before <= our_grants & their_grants, seed
        if len(theirs) == 1:
            assert merged.accounts == ours[-1].accounts, seed
        assert merge_keys(ours[-1], merged, False) is None, seed


def test_a_revocation_holds_even_if_the_history_no_longer_has_it():
    base = change(StoredKeys(some_accounts()), setting("two", "expires", 1))
    ours = change(base, setting("one", "secret", "rotated"))
    for number in range(MAX_REVISIONS):
        ours.note_change([("users", "two")], f"later {number}")
    ours = StoredKeys.parse(ours.text())
    assert len(ours.changes) == MAX_REVISIONS
    assert "one-secret" not in secrets_of(merge_keys(ours, base, False))


def test_a_node_from_another_cluster_adds_its_keys_and_changes_none():
    theirs = change(StoredKeys(), lambda accounts: vars(accounts).update(vars(some_accounts())))
    ours = change(StoredKeys(some_accounts()), lambda accounts: accounts.users.pop("one"))
    ours = change(
        ours, lambda accounts: accounts.users.update(new=User("new-secret", ["readonly"]))
    )
    merged = merge_keys(ours, theirs, True).accounts
    assert merged.users == theirs.accounts.users | {"new": User("new-secret", ["readonly"])}


def test_a_loss_also_disables_the_service_accounts_of_an_admin_who_is_not_stored():
    accounts = Accounts(service_accounts={"job": ServiceAccount("job-secret", "admin")})
    after = StoredKeys.parse(with_disabled_keys(StoredKeys(accounts).text()))
    assert not after.accounts.service_accounts["job"].is_enabled


# --- Whole nodes ---


def accounts_at(cluster, name):
    return cluster.arguments[name].api.shared_accounts


@pytest.fixture
def split(cluster):
    """A cluster with three keys, whose node c continues alone."""
    cluster.stores["a"].create_bucket(KEYS_BUCKET, {ACCOUNTS: StoredKeys(some_accounts()).text()})
    cluster.settle()
    cluster.apart = {"c"}
    cluster.restart("c", f"--forget={cluster.identity('a')},{cluster.identity('b')}")
    assert cluster.run(60, lambda: cluster.ping("c")["members"] == 1)
    return cluster


def merged_users(cluster):
    cluster.apart = set()
    assert cluster.run(300, cluster.whole), cluster.describe()
    first, *others = (accounts_at(cluster, name).read().users for name in "abc")
    assert others == [first, first]
    return first


def test_a_returning_node_brings_its_changes_and_a_conflict_disables_the_key(split):
    accounts_at(split, "c").change(lambda accounts: accounts.users.pop("one"))
    accounts_at(split, "c").change(setting("two", "secret", "rotated"))
    accounts_at(split, "c").change(setting("three", "secret", "rotated"))
    accounts_at(split, "a").change(setting("three", "expires", 1))
    accounts_at(split, "a").change(lambda accounts: accounts.users.update(new=User("new-secret")))
    users = merged_users(split)
    assert users.keys() == {"two", "three", "new"}
    assert (users["two"], users["new"]) == (User("rotated", ["two"]), User("new-secret"))
    assert not users["three"].is_enabled and users["three"].secret != "three-secret"
    [path] = (split.folder / "c/.index/set-aside").glob("*/changes.jsonl")
    assert json.loads(path.read_text())["change"] == "a change to the access key three"


def test_a_returning_node_without_changes_undoes_none_however_many_it_has_missed(split):
    keys = StoredKeys(some_accounts())
    del keys.accounts.users["one"]
    for _ in range(MAX_REVISIONS):
        keys.note_change([("users", "two")])
    split.stores["a"].change(KEYS_BUCKET, "", ACCOUNTS, keys.text())
    assert merged_users(split) == keys.accounts.users


def test_a_node_from_another_cluster_sets_aside_the_rows_whose_names_are_taken(cluster):
    theirs = some_accounts()
    ours = Accounts(
        users={"one": User("our-secret"), "new": User("new-secret")},
        policies={"three": {"allows": []}},
        service_accounts={"two": ServiceAccount("job-secret", "admin")},
    )
    start(cluster, "d")
    assert cluster.run(30, lambda: cluster.ping("d")["ready"])
    for name, accounts in ("a", theirs), ("d", ours):
        cluster.stores[name].create_bucket(KEYS_BUCKET, {ACCOUNTS: StoredKeys.of(accounts).text()})
    cluster.stop("d")
    start(cluster, "d", "--bootstrap=a:9000")
    assert cluster.run(300, cluster.whole), cluster.describe()
    theirs.users["new"] = ours.users["new"]
    assert accounts_at(cluster, "a").read() == theirs
    [path] = (cluster.folder / "d/.index/set-aside").glob("*/changes.jsonl")
    changes = {json.loads(line)["change"] for line in path.read_text().splitlines()}
    assert changes == {"the access key one", "the access key two", "the policy three"}


@pytest.mark.slow
def test_accepting_a_loss_disables_every_key_but_not_in_a_cluster_that_has_lost_nothing(split):
    assert split.put("a", "other", "text") and split.put("c", "new", "text")
    end = split.stores["c"].cluster.log.applied.position
    split.stop("c")
    with Disk(split.folder / "c").database() as db:
        db.execute("DELETE FROM log WHERE position < ?", [end])
        db.execute("UPDATE buckets SET record = record || ' ' WHERE name = 'bucket'")
    start(split, "c")
    split.run(5)
    (split.folder / "c/.index/accept-loss").touch()
    assert split.run(30, lambda: split.ping("c")["ready"])
    assert [user.is_enabled for user in accounts_at(split, "c").read().users.values()] == [
        False
    ] * 3
    assert merged_users(split) == some_accounts().users
