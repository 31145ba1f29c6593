"""tools/extensions/users.py: its file, with workers, crashes, corruption and other servers."""

import contextlib
import errno
import json
import os
import sys
from pathlib import Path

import pytest

import zs3
from support.boto import raw_client
from support.client import race
from support.servers import ACL, CHANGED, Server, wait_until
from support.signatures import READER
from support.users import Admin, keys_of
from zs3_tools.server.accounts import (
    ServiceAccount,
    UnreadableAccounts,
    User,
    accounts_path,
    changing_accounts,
    read_accounts,
)

ALICE = keys_of("alice")


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """A data directory with the user alice."""
    (tmp_path / "data").mkdir()
    with changing_accounts(str(tmp_path / "data")) as accounts:
        accounts.users["alice"] = User(ALICE[2], ["readwrite"])
    return tmp_path / "data"


def serve(data: Path, *options: str, change: str = "") -> Server:
    flags = ACL, "--host=127.0.0.1", "--extension=users", *options
    return Server(*flags, data=data, prelude=CHANGED.format(change))


def start(data: Path, **options):
    return zs3.start(bucket="photos", extension="users", data_dir=data, **options)


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no modes or directory flushes")
def test_the_file_is_private_and_is_flushed_before_and_after_the_rename(data, monkeypatch):
    path = Path(accounts_path(str(data)))
    flushes = []

    def record(file: int) -> None:
        flushes.append((os.fstat(file).st_ino, "alice" in path.read_text()))

    monkeypatch.setattr(os, "fsync", record)
    with changing_accounts(str(data)) as accounts:
        del accounts.users["alice"]
    assert flushes == [(each.stat().st_ino, each == path) for each in (path, path.parent, data)]
    assert [each.stat().st_mode & 0o77 for each in (path, path.parent)] == [0, 0]


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no modes")
@pytest.mark.slow
def test_a_copy_that_lost_its_mode_becomes_private_again(data):
    (data / ".users").chmod(0o755)
    with serve(data, "--workers=1"):
        wait_until(lambda: (data / ".users").stat().st_mode & 0o77 == 0)


def test_a_failed_flush_is_an_error_and_keeps_the_old_accounts(data, monkeypatch):
    def fail(file: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(OSError, match="No space"), changing_accounts(str(data)) as accounts:
        accounts.users.clear()
    assert "alice" in read_accounts(str(data)).users


def test_every_flipped_bit_and_every_truncation_is_noticed(data):
    path = Path(accounts_path(str(data)))
    good = path.read_bytes()
    accounts = read_accounts(str(data))
    for at, byte in enumerate(good):
        for bad in (good[:at], good[:at] + bytes([byte ^ 1]) + good[at + 1 :]):
            path.unlink()
            path.write_bytes(bad)
            with contextlib.suppress(UnreadableAccounts):
                assert read_accounts(str(data)) == accounts
                # The revisions grant nothing, so their damage need not lock the users out.
                assert at > good.index(b'"revisions"') and len(bad) == len(good)


def test_a_corrupted_file_grants_nothing_and_the_root_user_learns_why(data):
    path = Path(accounts_path(str(data)))
    good = path.read_bytes()
    with start(data) as server:
        root = raw_client(server)
        root.using(ALICE).put("a").ok()
        path.write_bytes(good[:-1])
        assert root.using(ALICE).get("a").error == "InvalidAccessKeyId"
        root.get("a").ok()
        [problem] = json.loads(root.request("GET", "/_zs3/status").body)["accounts"]["problems"]
        assert "accounts.json is corrupted" in problem
        for route in ("list-users", "remove-user"):
            assert Admin(root).call(route, accessKey="alice").text("Message") == problem
        assert path.read_bytes() == good[:-1]
        path.write_bytes(good)
        root.using(ALICE).get("a").ok()


def test_acl_wins_if_an_access_key_is_in_both(data):
    with start(data, acl="admin:root:secret,reader:alice:from-acl") as server:
        assert (
            raw_client(server, credential=ALICE).on_bucket("GET").error == "SignatureDoesNotMatch"
        )
        alice = raw_client(server, credential=("", "alice", "from-acl"))
        assert (alice.on_bucket("GET").status, alice.put("a").status) == (200, 403)


def test_a_service_account_gains_nothing_when_acl_takes_its_users_access_key(data):
    with changing_accounts(str(data)) as accounts:
        accounts.users["alice"].policies = ["readonly"]
        accounts.service_accounts["job"] = ServiceAccount(keys_of("job")[2], "alice")
    with start(data, acl="admin:alice:from-acl") as server:
        job = raw_client(server, credential=keys_of("job"))
        assert job.put("a").error == "AccessDenied"
        Admin(raw_client(server)).call("remove-user", accessKey="alice").ok()
        assert job.put("a").error == "InvalidAccessKeyId"


@pytest.mark.parametrize(("parent", "status"), [("root", 200), (READER[1], 403), ("gone", 403)])
def test_a_service_account_without_a_user_needs_an_admin_as_its_parent(data, parent, status):
    with changing_accounts(str(data)) as accounts:
        accounts.service_accounts["job"] = ServiceAccount(keys_of("job")[2], parent)
    with start(data, acl=f"admin:root:secret,{':'.join(READER)}") as server:
        Admin(raw_client(server)).add_user("gone", built_in="readwrite")  # it adopts no keys
        assert raw_client(server, credential=keys_of("job")).on_bucket("GET").status == status


@pytest.mark.heavy
def test_changes_reach_all_workers_at_once_and_survive_a_crash(data):
    coarse_disk = "patch_names(file_state=lambda status: ())"
    with contextlib.ExitStack() as stack:
        server = serve(data, "--workers=3", change=coarse_disk)
        stack.callback(server.kill)
        admin = Admin(server.client())
        clients = [server.client(credential=ALICE) for _ in range(12)]
        for name, expected in [("writeonly", 403), ("readwrite", 200)] * 5:
            admin.attach(name, user="alice")  # the file keeps its size
            answers = race(12, lambda number: clients[number].service())
            assert {answer.status for answer in answers} == {expected}
        race(12, lambda number: Admin(server.client()).add_user(f"user{number}"))
        admin.add_service_account("job", "alice").service().ok()
        admin.call("remove-user", accessKey="alice").ok()
    assert "secret-key" not in str(server.lines)
    with serve(data, "--workers=1") as server:
        assert len(Admin(server.client()).read("list-users")) == 12
        for name in ("alice", "job"):
            assert server.client(credential=keys_of(name)).service().error == "InvalidAccessKeyId"


@pytest.mark.slow
def test_without_cryptography_users_work_and_mc_learns_what_to_install(data):
    with serve(data, "--workers=1", change="sys.modules['cryptography'] = None") as server:
        server.client(credential=ALICE).service().ok()
        admin = Admin(server.client())
        for answer in (admin.call("list-users"), admin.call("add-service-account", {})):
            assert "pip install 'cryptography" in answer.text("Message")


@pytest.mark.slow
def test_a_read_only_server_has_users_but_does_not_change_them(data):
    serve(data, "--workers=1").stop()
    with serve(data, "--workers=1", "--read-only") as server:
        assert Admin(server.client()).call("remove-user", accessKey="alice").status >= 400
        server.client(credential=ALICE).service().ok()


def test_an_unchanged_file_is_not_read_again(data, monkeypatch):
    opened = []
    real_open = open

    def record(path, *arguments, **options):
        opened.append(path)
        return real_open(path, *arguments, **options)

    monkeypatch.setattr("zs3_tools.server.accounts.open", record)
    with start(data) as server:
        alice = server.client(aws_access_key_id=ALICE[1], aws_secret_access_key=ALICE[2])
        alice.list_objects_v2(Bucket="photos")
        assert accounts_path(str(data)) in opened
        opened.clear()
        alice.list_objects_v2(Bucket="photos")
        assert accounts_path(str(data)) not in opened


@pytest.mark.skipif(sys.platform == "win32", reason="Windows cannot replace an open file")
def test_a_key_that_is_revoked_while_the_file_is_read_stops_working(data, monkeypatch):
    real_open = open

    def open_and_revoke(path, *arguments, **options):
        file = real_open(path, *arguments, **options)
        if path == accounts_path(str(data)):
            monkeypatch.setattr("zs3_tools.server.accounts.open", real_open)
            with changing_accounts(str(data)) as accounts:
                del accounts.users["alice"]
        return file

    with start(data) as server, contextlib.closing(raw_client(server, credential=ALICE)) as s3:
        s3.on_bucket("GET").ok()
        with changing_accounts(str(data)) as accounts:  # so that the server reads the file again
            accounts.users["bob"] = User(keys_of("bob")[2], [])
        monkeypatch.setattr("zs3_tools.server.accounts.open", open_and_revoke)
        s3.on_bucket("GET")
        assert s3.on_bucket("GET").status == 403
