"""By default, a restore brings back what protects objects, and nothing that exposes them."""

import json

import pytest

import zs3
from support.checksums import md5_base64
from support.mirror_site import Site, run_command, serve
from support.mirrors import EXPIRED, error
from support.writes import LOCKING, configure
from zs3_tools.commands import restore

BLOCKING = b"<PublicAccessBlockConfiguration><BlockPublicAcls>true</BlockPublicAcls></PublicAccessBlockConfiguration>"  # noqa: E501
LOCKS = {
    "held": {"x-amz-object-lock-legal-hold": "ON"},
    "retained": {
        "x-amz-object-lock-mode": "COMPLIANCE",
        "x-amz-object-lock-retain-until-date": "2099-01-01T00:00:00Z",
    },
    "free": {},
}
READING = {"Principal": "*", "Action": "s3:GetObject"}
ALLOW = READING | {"Effect": "Allow", "Resource": "arn:aws:s3:::photos/*"}
DENY = READING | {"Effect": "Deny", "Resource": "arn:aws:s3:::photos/secret"}
SAVED_POLICY = ".zs3-mirror/configuration/policy"


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path, extension="mirror,object-lock") as site:
        yield site


def set_policy(s3, *statements):
    s3.on_bucket("PUT", "policy", json.dumps({"Statement": statements}).encode()).ok()


def policy_of(s3):
    answer = s3.on_bucket("GET", "policy")
    return json.loads(answer.body)["Statement"] if answer.status == 200 else []


def protect(site):
    site.enable_versioning()
    configure(site.here, "object-lock", LOCKING).ok()
    configure(site.here, "publicAccessBlock", BLOCKING).ok()
    configure(site.here, "lifecycle", EXPIRED).ok()
    set_policy(site.here, ALLOW, DENY)
    for key, lock in LOCKS.items():
        site.here.on_key("PUT", key, "", b"1", {"content-md5": md5_base64(b"1")} | lock).ok()


def own_url(site):
    return site.source.url.replace("//", "//" + site.url.split("//")[1].split("@")[0] + "@")


def restored(site):
    return serve(site, site.top / "new", extension="object-lock")[1]


@pytest.mark.parametrize("options", [(), ("--current-only",)], ids=["all", "current"])
@pytest.mark.parametrize("origin", ["target", "server"])
def test_locks_and_denials_come_back_but_no_grant_or_expiration(site, origin, options):
    protect(site)
    if origin == "server":
        site.url = own_url(site)
    for _ in range(2):
        assert site.restore(*options, into=site.top / "new") == 0, site.output
        assert "WITHOUT" not in site.output and "keeps its own" not in site.output
    s3 = restored(site)
    versions = {key: s3.head(key).ok().headers["x-amz-version-id"] for key in LOCKS}
    deletions = [s3.on_key("DELETE", key, {"versionId": versions[key]}).status for key in LOCKS]
    assert deletions == [403, 403, 204]
    assert policy_of(s3) == [DENY] and s3.on_bucket("GET", "lifecycle").status == 404
    assert s3.on_bucket("GET", "publicAccessBlock").text("BlockPublicAcls") == "true"


def test_a_denial_that_a_client_has_removed_does_not_come_back(site):
    set_policy(site.here, DENY)
    set_policy(site.here, ALLOW)
    assert site.restore(into=site.top / "new") == 0
    assert policy_of(restored(site)) == []


def test_the_target_of_a_bucket_without_protections_gets_only_its_objects(site):
    set_policy(site.here, ALLOW)
    site.put(k=b"1")
    site.start()
    assert site.there.keys() == ["k"]


def test_a_later_run_without_the_option_keeps_the_whole_policy(site):
    set_policy(site.there, ALLOW, DENY)
    for options in (), ("--configuration",), ():
        assert site.restore(*options, into=site.top / "new") == 0, site.output
    assert policy_of(restored(site)) == [ALLOW, DENY]


def test_what_protects_only_the_replication_target_is_not_restored(site):
    set_policy(site.there, DENY)
    status, output = run_command(restore, f"--mirror={site.url}", f"--data-dir={site.top}/new")
    assert status == 0, output
    assert policy_of(restored(site)) == []


def test_a_saved_policy_cannot_displace_the_servers_own_denials(site):
    other = DENY | {"Action": "s3:DeleteObject"}
    set_policy(site.here, other)
    set_policy(site.there, DENY)
    assert site.restore(into=site.top / "new") == 0
    assert policy_of(restored(site)) == [DENY, other]


def test_a_bucket_of_the_owner_keeps_its_settings(site):
    set_policy(site.there, DENY)
    assert site.restore() == 0 and "did not get the server's ?policy" in site.output
    assert policy_of(site.here) == []


def test_credentials_that_may_read_no_settings_get_the_objects_and_a_note(site):
    site.put(k=b"1")
    with site.provider() as provider:
        provider.answer = lambda asked: (
            error(403, "AccessDenied") if "?policy" in asked.target else provider.forward(asked)
        )
        site.url = provider.url
        assert site.restore(into=site.top / "new") == 0
    assert "did not allow reading ?policy" in site.output


def test_a_private_object_stays_private_when_its_bucket_gets_its_public_acl_again(site):
    site.here.put("invoice", b"1", x_amz_acl="private").ok()
    assert site.restore(into=site.top / "new") == 0
    s3 = restored(site)
    s3.on_bucket("PUT", "acl", headers={zs3.ACL: "public-read"}).ok()
    assert s3.unsigned("GET", "/photos/invoice").status == 403


def test_an_acl_that_minio_has_ignored_publishes_nothing_after_a_migration(site):
    def answer(asked):
        answered = provider.forward(asked)
        return answered._replace(headers=answered.headers | {"server": "MinIO"})

    with site.provider() as provider:
        provider.answer = answer
        site.url = provider.url
        assert site.restore(into=site.top / "new") == 0
    s3 = restored(site)
    s3.put("k", b"1", x_amz_acl="public-read").ok()
    assert s3.unsigned("GET", "/photos/k").status == 403
    assert s3.on_bucket("GET", "publicAccessBlock").text("IgnorePublicAcls") == "true"
    s3.on_bucket("DELETE", "publicAccessBlock").ok()
    assert s3.unsigned("GET", "/photos/k").status == 200


def test_a_server_that_was_restored_without_its_grants_has_caught_up(site):
    protect(site)
    site.recover()
    site.wait()
    assert site.problems() == "" and site.status()["mirror"]["caught_up"]
    assert b"Allow" in site.there.get(SAVED_POLICY).body


def test_a_server_that_has_lost_one_of_its_denials_is_reported(site):
    set_policy(site.here, DENY)
    assert site.restore(into=site.top / "new") == 0
    set_policy(site.here, DENY, DENY | {"Action": "s3:DeleteObject"})
    site.switch_to(site.top / "new")
    assert SAVED_POLICY in site.problems()


def test_keys_from_before_the_mirror_saved_locks_fail_no_restore(site):
    site.enable_versioning()
    site.put(kept=b"1")
    version = site.here.put("expired", b"1").ok().headers["x-amz-version-id"]
    site.here.on_key("DELETE", "expired", {"versionId": version}).ok()
    configure(site.here, "object-lock", LOCKING).ok()
    assert site.restore(into=site.top / "new") == 0, site.output
    assert "2 keys got no lock" in site.output


def test_a_denial_that_zs3_cannot_evaluate_is_reported_and_costs_no_other_denial(site):
    def answer(asked):
        answered = provider.forward(asked)
        body = json.dumps({"Statement": [DENY | {"Condition": outside_vpc}, DENY]}).encode()
        return answered._replace(body=body) if "?policy" in asked.target else answered

    outside_vpc = {"StringNotEquals": {"aws:SourceVpce": "vpce-1"}}
    set_policy(site.there, DENY)
    with site.provider() as provider:
        provider.answer = answer
        site.url = provider.url
        for _ in range(2):
            assert site.restore(into=site.top / "new") == 1 and "aws:SourceVpce" in site.output
        s3 = restored(site)
        assert policy_of(s3) == [DENY]
        set_policy(s3, DENY, DENY | {"Action": "s3:DeleteObject"})
        assert site.restore(into=site.top / "new") == 0, site.output


@pytest.mark.parametrize("body", [b'"Deny"', b"[" * 10**5 + b'"Deny"'], ids=["text", "nested"])
def test_an_invalid_saved_policy_does_not_cost_the_servers_own_denials(site, body):
    set_policy(site.there, DENY)
    site.there.put(SAVED_POLICY, body).ok()
    assert site.restore(into=site.top / "new") == 1 and SAVED_POLICY in site.output
    assert policy_of(restored(site)) == [DENY]


def test_protections_that_a_client_could_have_written_get_a_note(site):
    site.there.put(SAVED_POLICY, json.dumps({"Statement": [DENY]}).encode()).ok()
    assert site.restore(into=site.top / "new") == 0 and "a client has put them" in site.output


def test_saved_protections_that_cannot_be_read_get_a_note(site):
    set_policy(site.here, DENY)
    site.reject("AccessDenied", lambda request: request.key == SAVED_POLICY)
    assert site.restore(into=site.top / "new") == 0
    assert f"did not allow reading {SAVED_POLICY}" in site.output


def test_an_object_whose_lock_cannot_be_read_is_restored_and_a_later_run_locks_it(site):
    protect(site)
    site.reject("AccessDenied", lambda request: request.key.startswith(".zs3-mirror/locks/"))
    assert site.restore(into=site.top / "new") == 1 and "photos/held?retention" in site.output
    assert (site.top / "new/photos/held").read_bytes() == b"1"
    site.heal()
    assert site.restore(into=site.top / "new") == 0, site.output
    assert restored(site).head("held").headers["x-amz-object-lock-legal-hold"] == "ON"


def test_a_target_with_its_own_mirror_is_not_alarmed_by_saved_protections(site):
    site.here.put(SAVED_POLICY, b"from the first server").ok()
    site.wait()
    assert site.there.keys("") == [] and site.problems() == ""
    assert "reserves this key" in str(site.status()["mirror"])


def test_the_servers_shorter_retention_does_not_replace_the_saved_retention(site):
    protect(site)
    site.url = own_url(site)  # which has both its own locks and, from here on, saved locks
    for key in site.there.keys(".zs3-mirror/"):
        saved = site.there.get(key).body.replace(b"2099-", b"2100-")
        site.here.on_key("PUT", key, "", saved, {"content-md5": md5_base64(saved)}).ok()
    assert site.restore(into=site.top / "new") == 0, site.output
    headers = restored(site).head("retained").headers
    assert headers["x-amz-object-lock-retain-until-date"].startswith("2100-")


def test_the_targets_block_public_access_does_not_displace_the_saved_setting(site):
    ignoring = BLOCKING.replace(b"BlockPublicAcls", b"IgnorePublicAcls")
    configure(site.here, "publicAccessBlock", ignoring).ok()
    configure(site.there, "publicAccessBlock", BLOCKING).ok()
    assert site.restore(into=site.top / "new") == 0
    answer = restored(site).on_bucket("GET", "publicAccessBlock")
    assert answer.text("IgnorePublicAcls") == answer.text("BlockPublicAcls") == "true"
