"""The web console shows what can delete, lock or publish a bucket's files."""

import json
from pathlib import Path

import pytest

import zs3
from support.boto import error_of
from support.browser import Tab
from tools.tests.console.pages import SCRIPT

pytestmark = pytest.mark.slow
SUBJECTS = ["Lifecycle rules", "Object Lock", "Bucket policy", "CORS rules", "Quota"]


def facts(tab: Tab) -> dict[str, str]:
    tab.wait("document.querySelector('dialog dt') !== null")
    pairs = "term => [term.innerText, term.nextSibling.textContent]"
    return dict(tab.run(f"[...document.querySelectorAll('dialog dt')].map({pairs})"))


def summary(tab: Tab) -> dict[str, str]:
    tab.click("photos")
    tab.click("Settings")
    return facts(tab)


def set_rules(s3, *rules) -> None:
    configuration = {"Rules": [{"Status": "Enabled", "Filter": {}} | rule for rule in rules]}
    s3.put_bucket_lifecycle_configuration(Bucket="photos", LifecycleConfiguration=configuration)


def set_policy(s3, **statement) -> None:
    policy = {"Statement": {"Principal": "*"} | statement}
    s3.put_bucket_policy(Bucket="photos", Policy=json.dumps(policy))


@pytest.mark.heavy
def test_a_new_bucket_has_none_of_them(tab):
    assert summary(tab) == dict.fromkeys(SUBJECTS, "None")
    tab.see("Allow anyone to read all files")


@pytest.mark.heavy
def test_the_admin_of_one_bucket_sees_all_of_them(browser):
    options = {"extension": "object-lock,usage", "quota": "photos=2G"}
    with zs3.start(acl="admin:root:first,admin@photos:ann:second", **options) as server:
        s3 = server.client()
        s3.create_bucket(Bucket="photos", ObjectLockEnabledForBucket=True)
        retention = {"DefaultRetention": {"Mode": "COMPLIANCE", "Years": 7}}
        lock = {"ObjectLockEnabled": "Enabled", "Rule": retention}
        s3.put_object_lock_configuration(Bucket="photos", ObjectLockConfiguration=lock)
        cors = {"AllowedOrigins": ["*"], "AllowedMethods": ["GET", "PUT"]}
        s3.put_bucket_cors(Bucket="photos", CORSConfiguration={"CORSRules": [cors]})
        set_policy(s3, Effect="Allow", Action="s3:GetObject", NotResource="arn:aws:s3:::photos/a*")
        set_rules(
            s3,
            {"Filter": {"Prefix": SCRIPT}, "Expiration": {"Days": 180}},
            {"Status": "Disabled", "NoncurrentVersionExpiration": {"NoncurrentDays": 1}},
        )
        tab = Tab(browser, server.url)
        tab.sign_in("ann", "second")
        shown = summary(tab)
        tab.see("Keep this bucket partly public")
    assert f'Files starting with "{SCRIPT}": delete after 180 days.' in shown["Lifecycle rules"]
    assert "(Disabled) All files: delete previous versions after 1 day." in shown["Lifecycle rules"]
    assert "7 years, in compliance mode" in shown["Object Lock"]
    assert shown["Bucket policy"] == "Allow anyone: s3:GetObject on all except photos/a*"
    assert shown["CORS rules"] == "GET, PUT from any website"
    assert shown["Quota"] == "2.0 GiB"


@pytest.mark.heavy
def test_the_servers_origins_are_shown_but_are_not_the_buckets_configuration(browser):
    with zs3.start(acl="admin:root:first", bucket="photos", cors_origin="*") as server:
        tab = Tab(browser, server.url)
        tab.sign_in("root", "first")
        assert summary(tab)["CORS rules"] == "GET, PUT, HEAD, POST, DELETE from any website"
        s3 = server.client()
        assert error_of(s3.get_bucket_cors, Bucket="photos") == "NoSuchCORSConfiguration"


@pytest.mark.heavy
def test_unreadable_rules_are_not_shown_as_none_and_cannot_be_replaced(tab, s3):
    set_rules(s3, {"Expiration": {"Days": 1}})
    set_policy(s3, Effect="Deny", Action="s3:GetLifecycle*", Resource="arn:aws:s3:::photos")
    assert summary(tab)["Lifecycle rules"].startswith("Not readable")
    assert "Days to keep" not in tab.text()


@pytest.mark.heavy
def test_a_file_shows_its_expiration_even_if_it_was_just_copied_in(tab, s3, data: Path):
    set_rules(
        s3,
        {"Filter": {"Prefix": "old"}, "Expiration": {"Days": 180}},
        {"Filter": {"Tag": {"Key": "a", "Value": "b"}}, "Expiration": {"Days": 1}},
    )
    s3.put_object(Bucket="photos", Key="old-upload")
    for name in ("old-copy", "kept"):
        (data / "photos" / name).touch()
    tab.click("photos")
    shown = {}
    for name in ("old-upload", "old-copy", "kept"):
        tab.click(name)
        shown[name] = facts(tab).get("Expires")
        tab.click("Close")
    assert shown["old-upload"].endswith("by a lifecycle rule")
    assert shown["old-copy"] == "In about 180 days, by a lifecycle rule"
    assert shown["kept"] is None
