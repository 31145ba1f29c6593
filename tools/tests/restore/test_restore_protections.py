"""By default, a restore brings back what protects objects, and nothing that exposes them."""

import json

import pytest

import zs3
from support.checksums import md5_base64
from support.mirror_site import Site, run_command, serve
from support.mirrors import EXPIRED, error
from support.writes import configure
from tools.commands import restore

LOCKING = b"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled></ObjectLockConfiguration>"  # noqa: E501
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
