"""`zs3 server` lets in nobody whom MinIO kept out, and leaves nothing behind unnoticed."""

import os

import pytest

import zs3
from support.minio_volumes import Old
from tools.tests.minio.minio_accounts import OldAccounts
from zs3_tools._minio.migration import inventory
from zs3_tools._minio.migration.accounts import AccountImport
from zs3_tools._minio.volume.volume import Volume

CREDENTIALS = zs3.parse_acl("admin:root:secret,admin:namesake:secret,reader:guest:secret")


@pytest.fixture
def minio(tmp_path):
    return OldAccounts(Old(tmp_path))


def volume_of(minio):
    return Volume([*map(str, minio.old.drives)])


def imported(minio, credentials=CREDENTIALS):
    job = AccountImport(volume_of(minio), credentials)
    job.read()
    return job


def test_a_service_account_keeps_its_limits_and_never_gets_another_parent(minio):
    statement = {"Effect": "Allow", "Action": ["s3:GetObject"], "Resource": ["arn:aws:s3:::a/*"]}
    minio.user("user")
    minio.put("users/namesake/identity.json", b"corrupted")
    for parent in "user", "root", "namesake", "guest", "deleted":
        minio.service_account(f"of-{parent}", parent, statement, expiration="2001-09-09T01:46:40Z")
    accounts = imported(minio).accounts.service_accounts.values()
    assert {each.parent for each in accounts} == {"user", "root"}
    for each in accounts:
        assert (each.policy["Statement"], each.expires) == ([statement], 10**9)


@pytest.mark.parametrize("change", [{"secretKey": ""}, {"sessionToken": "no claims"}])
def test_a_malformed_account_is_left_out_and_reported(minio, change):
    minio.service_account("job", "root", **change)
    found = imported(minio)
    assert not found.accounts.service_accounts and list(found.problems) == ["access key job"]


def test_a_policy_that_is_named_like_an_entry_of_acl_still_restricts_its_users(minio):
    minio.put("policies/app/policy.json", b"corrupted")
    minio.user("web", "readwrite,app")
    found = imported(minio, zs3.parse_acl("read-only@photos:app:long-secret"))
    assert not found.accounts.users and list(found.problems) == ["policy app", "access key web"]


def test_only_a_declared_key_keeps_a_user_of_its_name_from_being_imported(minio):
    for name in "app", "guest":
        minio.user(name, "readwrite")
    found = imported(minio, CREDENTIALS | zs3.parse_acl("read-only@photos:app:long-secret"))
    assert list(found.accounts.users) == ["guest"] and not found.problems


def test_a_policy_that_zs3_cannot_evaluate_is_reported_if_it_applies_to_somebody(minio):
    for name in "used", "unused":
        minio.policy(name, {"Effect": "Allow", "Action": ["s3:*"], "Unknown": "element"})
    minio.user("web", "used")
    assert list(imported(minio).problems) == ["policy used"]


@pytest.mark.parametrize("area", ["photos", ".minio.sys/buckets", ".minio.sys/config/iam"])
def test_a_new_name_size_or_date_of_a_file_shows_that_minio_may_have_written(minio, area):
    directory = minio.old.drives[0] / area / "k"
    directory.mkdir(parents=True)

    def digest_with(name="xl.meta", content="old", date=1000):
        (directory / name).write_text(content)
        os.utime(directory / name, (date, date))
        digest = inventory.files_digest(volume_of(minio))
        (directory / name).unlink()
        return digest

    changed = digest_with(name="xl.json"), digest_with(content="longer"), digest_with(date=2000)
    assert digest_with() == digest_with() not in changed
