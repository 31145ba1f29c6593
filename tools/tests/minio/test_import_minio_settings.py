"""zs3 import-minio translates bucket settings that MinIO stores in forms that S3 does not have."""

import json

import pytest

import zs3
from support.minio_volumes import Old
from zs3_tools.server.features.lifecycle_rules import parse_lifecycle
from zs3_tools.server.storage.store import ServerStore

ARN = "arn:aws:s3:::"
READ = {
    "Effect": "Allow",
    "Principal": {"AWS": ["*"]},
    "Action": ["s3:GetObject"],
    "Resource": [f"{ARN}photos/*"],
}
DENY = READ | {"Effect": "Deny", "Action": ["s3:GetObject*"]}
WHOLE_BUCKET = {"Resource": [f"{ARN}photos", f"{ARN}photos/*"]}
UNKNOWN_CONDITION = {"Condition": {"StringEquals": {"s3:authType": ["REST-HEADER"]}}}
USER = {"Principal": {"AWS": ["app"]}}


@pytest.fixture
def old(tmp_path):
    return Old(tmp_path)


def imported(old, setting, **fields):
    """Import a bucket with these fields, and return the exit status and a setting in zs3."""
    old.remove("photos")
    old.put("photos/cat", b"meow")
    old.put_settings("photos", **fields)
    data = old.drives[0].with_name("data")
    status = old.copy(data)
    return status, ServerStore(str(data)).stat_bucket("photos").settings.get(setting)


def imported_policy(old, *statements):
    policy = {"ID": "mine", "Version": "2012-10-17", "Statement": statements}
    status, text = imported(old, "policy", PolicyConfigJSON=json.dumps(policy).encode())
    assert text is None or json.loads(text)["Id"] == "mine"
    return status, text and json.loads(text)["Statement"]


@pytest.mark.parametrize(
    ("stored", "expected"),
    [
        (READ | {"Sid": "", "NotAction": None}, READ),
        (READ | {"Resource": [f"{ARN}photos*"]}, READ | WHOLE_BUCKET),
        (READ | {"Resource": [f"{ARN}*"]}, READ | WHOLE_BUCKET),
        (DENY | {"Resource": ["*"]}, DENY | WHOLE_BUCKET),
        (READ | {"Resource": [f"{ARN}ph*/*"]}, READ),
        (READ | {"Resource": [f"{ARN}ph*/a/*"]}, READ | {"Resource": [f"{ARN}photos/a/*"]}),
        (READ | {"Action": ["s3:HeadBucket", "s3:GetObject", "s3:ListenBucketNotification"]}, READ),
        (READ | {"Principal": {"AWS": ["app", "*"]}}, READ | {"Principal": "*"}),
        (DENY | USER, DENY | USER),
    ],
)
def test_a_statement_is_translated(old, stored, expected):
    assert imported_policy(old, stored) == (0, [expected])


@pytest.mark.parametrize(
    "statement",
    [
        READ | USER | {"Action": ["s3:PutObject"]},
        READ | {"Resource": [f"{ARN}photos/${{aws:username}}/*"]},
        READ | {"Action": ["s3:HeadBucket"]},
    ],
)
def test_an_allow_that_has_no_effect_is_left_out_with_a_note(old, capsys, statement):
    assert imported_policy(old, statement, READ) == (0, [READ])
    assert "changed: policy of the bucket photos: left out " in capsys.readouterr().out


def test_an_allow_that_zs3_cannot_evaluate_is_reported_by_every_run(old, capsys):
    for _ in range(2):
        assert imported_policy(old, READ | UNKNOWN_CONDITION, READ) == (1, [READ])
        assert "do not support StringEquals on s3:authType" in capsys.readouterr().out


@pytest.mark.parametrize("change", [UNKNOWN_CONDITION, {"Resource": [f"{ARN}ph*/secret"]}])
def test_a_deny_that_zs3_cannot_evaluate_makes_the_bucket_private(old, capsys, change):
    assert imported_policy(old, READ) == (0, [READ])
    assert imported_policy(old, READ, DENY | change) == (1, None)
    assert "the bucket stays private because of `Deny s3:GetObject" in capsys.readouterr().out


def test_a_deny_also_covers_the_versions_and_the_folder_key_that_it_covered_in_minio(old):
    deny = READ | {"Effect": "Deny", "Resource": [f"{ARN}photos/a/secret"]}
    _, [stored] = imported_policy(old, deny)
    assert {"s3:GetObject", "s3:GetObjectVersion"} <= {*stored["Action"]}
    assert stored["Resource"] == [f"{ARN}photos/a/secret", f"{ARN}photos/a/secret/"]


def test_a_wildcard_allows_no_acls(old):
    _, [stored] = imported_policy(old, READ | {"Action": ["s3:*"]})
    assert "s3:PutObject" in stored["Action"] and "Acl" not in str(stored)


def test_a_missing_referer_counts_as_empty(old):
    condition = {"StringLike": {"aws:Referer": ["*"]}}
    _, stored = imported_policy(old, DENY | {"Condition": condition})
    assert [each["Condition"] for each in stored] == [condition, {"Null": {"aws:Referer": "true"}}]


def test_an_allow_for_any_other_referer_does_not_cover_a_missing_referer(old):
    condition = {"StringNotLike": {"aws:Referer": ["*"]}}
    _, [stored] = imported_policy(old, READ | {"Condition": condition})
    assert stored["Condition"] == condition | {"Null": {"aws:Referer": "false"}}


def lifecycle(*rules):
    texts = [f"<Rule><ID>{name}</ID><Status>Enabled</Status>{text}</Rule>" for name, text in rules]
    return f"<LifecycleConfiguration>{''.join(texts)}</LifecycleConfiguration>".encode()


EXPIRE = "<Expiration><Days>30</Days></Expiration>"


def test_a_lifecycle_rule_without_a_filter_applies_to_all_objects(old):
    rules = lifecycle(("all", EXPIRE), ("some", f"<Prefix>tmp/</Prefix>{EXPIRE}"))
    status, text = imported(old, "lifecycle", LifecycleConfigXML=rules)
    found = [(rule.id, rule.prefix, rule.days) for rule in parse_lifecycle(text)]
    assert (status, found) == (0, [("all", "", 30), ("some", "tmp/", 30)])


@pytest.mark.parametrize(
    "unsupported",
    [
        "<Transition><Days>1</Days><StorageClass>WARM</StorageClass></Transition>",
        "<DelMarkerExpiration><Days>1</Days></DelMarkerExpiration>",
        f"<Filter><Unknown>tmp/</Unknown></Filter>{EXPIRE}",
    ],
)
def test_only_the_lifecycle_rules_that_zs3_rejects_are_left_out(old, capsys, unsupported):
    rules = lifecycle(("bad", unsupported), ("good", EXPIRE))
    status, text = imported(old, "lifecycle", LifecycleConfigXML=rules)
    assert (status, [rule.id for rule in parse_lifecycle(text)]) == (1, ["good"])
    assert "not copied: lifecycle of the bucket photos: rule bad: " in capsys.readouterr().out


def test_versioning_with_excluded_prefixes_is_enabled_for_all_objects(old, capsys):
    state = (
        b"<VersioningConfiguration><Status>Enabled</Status>"
        b"<ExcludedPrefixes><Prefix>tmp/*</Prefix></ExcludedPrefixes>"
        b"<ExcludeFolders>true</ExcludeFolders></VersioningConfiguration>"
    )
    assert imported(old, zs3.VERSIONING, VersioningConfigXML=state) == (0, "Enabled")
    assert "changed: versioning of the bucket photos" in capsys.readouterr().out
