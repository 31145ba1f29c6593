"""What zs3 believes about a client's address and scheme, for policies and default secrets."""

import contextlib
import json
from ipaddress import ip_network

import pytest

import zs3
from support.forms import post_form, signed_form
from support.servers import NODE, Server, distributed
from support.sessions import assume_role
from support.signatures import presign, presign_v2
from zs3_tools.server.policy.addresses import is_secure

DEFAULT = ("admin", "minioadmin", "minioadmin")
OWN = ("writer", "app", "the-secret-of-app")
FORWARDED = [
    {"x-forwarded-for": "127.0.0.1"},
    {"x-forwarded-proto": "https"},
    {"x-forwarded-host": "s3.example"},
    {"x-real-ip": "127.0.0.1"},
    {"forwarded": "for=127.0.0.1"},
    {"via": "1.1 cache"},
]
ANYONE = {"Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::photos/*"}
ALLOW = ANYONE | {"Effect": "Allow"}
DENY = ANYONE | {"Effect": "Deny"}
# Each of these policies lets 127.0.0.1 read.
POLICIES = {
    "one network": [ALLOW | {"Condition": {"IpAddress": {"aws:SourceIp": "127.0.0.0/8"}}}],
    "all but one network": [ALLOW | {"Condition": {"NotIpAddress": {"aws:SourceIp": "6.0.0.0/8"}}}],
    "no outsiders": [ALLOW, DENY | {"Condition": {"NotIpAddress": {"aws:SourceIp": "127.0.0.1"}}}],
    "banned": [ALLOW, DENY | {"Condition": {"IpAddress": {"aws:SourceIp": "6.0.0.0/8"}}}],
}


@contextlib.contextmanager
def serve(folder, *flags):
    acl = f"--acl={':'.join(DEFAULT)},{':'.join(OWN)}"
    with (
        Server(acl, "--bucket=photos", "--workers=1", *flags, data=folder) as server,
        contextlib.closing(server.client("photos", DEFAULT)) as s3,
    ):
        s3.put("k", b"private").ok()
        yield s3


@pytest.fixture(scope="module")
def s3(tmp_path_factory):
    with serve(tmp_path_factory.mktemp("addresses") / "data", "--extension=temporary-keys") as s3:
        yield s3


def set_policy(s3, statements):
    s3.on_bucket("PUT", "policy", json.dumps({"Statement": statements}).encode()).ok()


@pytest.mark.parametrize("name", POLICIES)
def test_an_unknown_address_counts_against_access(s3, name):
    set_policy(s3, POLICIES[name])
    s3.unsigned("GET", "/photos/k").ok()
    for headers in FORWARDED:
        response = s3.unsigned("GET", "/photos/k", headers)
        assert response.error == "AccessDenied" and "--trusted-proxy" in response.text("Message")
    s3.on_bucket("DELETE", "policy", headers=FORWARDED[0]).ok()


def test_a_proxy_changes_nothing_for_other_grants(s3):
    set_policy(s3, POLICIES["one network"])
    s3.get("k", x_forwarded_for="10.1.1.1").ok()
    set_policy(s3, [ALLOW])
    s3.unsigned("GET", "/photos/k", FORWARDED[0]).ok()
    s3.on_bucket("DELETE", "policy").ok()


def test_a_trusted_proxy_has_to_name_its_client(folder):
    with serve(folder, "--trusted-proxy=127.0.0.1") as s3:
        set_policy(s3, POLICIES["banned"])
        s3.unsigned("GET", "/photos/k").ok()
        s3.unsigned("GET", "/photos/k", {"x-forwarded-for": "6.6.6.6, 7.7.7.7"}).ok()
        for headers in [{"x-forwarded-for": "6.6.6.6"}, {"x-forwarded-for": ""}, *FORWARDED[1:]]:
            assert s3.unsigned("GET", "/photos/k", headers).error == "AccessDenied"


HTTPS_POLICIES = {
    "allow HTTPS": [ALLOW | {"Condition": {"Bool": {"aws:SecureTransport": "true"}}}],
    "deny HTTP": [ALLOW, DENY | {"Condition": {"Bool": {"aws:SecureTransport": "false"}}}],
    "deny HTTPS": [ALLOW, DENY | {"Condition": {"Bool": {"aws:SecureTransport": "true"}}}],
}


@pytest.mark.parametrize("name", HTTPS_POLICIES)
def test_an_unknown_scheme_counts_against_access(s3, name):
    set_policy(s3, HTTPS_POLICIES[name])
    for headers in FORWARDED:  # their Host is 127.0.0.1, as some proxies send it
        response = s3.unsigned("GET", "/photos/k", headers)
        assert response.error == "AccessDenied" and "--trusted-proxy" in response.text("Message")
    s3.on_bucket("DELETE", "policy", headers=FORWARDED[0]).ok()


def test_only_the_scheme_that_a_trusted_proxy_has_seen_counts(folder):
    with serve(folder, "--trusted-proxy=127.0.0.1,10.0.0.1") as s3:
        set_policy(s3, HTTPS_POLICIES["deny HTTP"])
        for senders, schemes, status in (
            ("10.7.7.7", "https", 200),
            ("10.7.7.7", "http", 403),
            ("10.7.7.7", "", 403),
            ("10.7.7.7", "https, http", 403),  # the client has sent the first entry
            ("10.7.7.7, 10.0.0.1", "https, http", 200),
            ("10.7.7.7, 10.0.0.1", "https", 200),
            ("unknown", "https", 200),
        ):
            headers = {"x-forwarded-for": senders, "x-forwarded-proto": schemes}
            assert s3.unsigned("GET", "/photos/k", headers).status == status, headers


@pytest.mark.parametrize(
    ("peer", "expected"),
    [("127.0.0.1", True), ("::1", True), ("172.17.0.1", True), ("192.168.1.7", None)],
)
def test_only_this_machine_or_a_trusted_sender_can_claim_to_be_localhost(peer, expected):
    settings = zs3.Settings({}, zs3.API, options={"trusted_proxy": [ip_network("172.17.0.1")]})
    request = zs3.Request("GET", "/", "", {"host": "localhost:9000"}, settings, client=peer)
    assert is_secure(request) is expected


@pytest.mark.parametrize(
    ("address", "is_public"),
    [
        ("11.0.0.1", True),
        ("::ffff:11.0.0.1", True),
        ("2a00::1", True),
        ("172.17.0.3", False),
        ("192.168.1.7", False),
        ("100.101.102.103", False),  # Tailscale
        ("fe80::1%eth0", False),
        ("fd00::1", False),
    ],
)
def test_the_default_secret_key_depends_on_the_peers_address(address, is_public):
    settings = zs3.Settings({each[1]: zs3.Credential(*each) for each in (DEFAULT, OWN)}, zs3.API)
    request = zs3.Request("GET", "/", "", {}, settings, client=address)
    assert zs3.find_user(request, "app")
    with pytest.raises(zs3.S3Error, match="--acl") if is_public else contextlib.nullcontext():
        zs3.find_user(request, "minioadmin")


@pytest.mark.parametrize(
    "headers",
    [
        {"x-forwarded-for": "192.168.1.7, 11.0.0.1"},
        {"x-forwarded-for": "11.0.0.1:4711, 192.168.1.7"},
        {"x-real-ip": "11.0.0.1"},
        {"forwarded": 'For="[2a00::1]:4711";proto=https'},
    ],
)
def test_no_way_of_signing_with_the_default_secret_key_works_from_the_internet(s3, headers):
    session = assume_role(s3)
    responses = [
        s3.on_key("GET", "k", headers=headers),
        s3.request("GET", "/_zs3/status", headers=headers),
        s3.unsigned("GET", presign("GET", s3.host, "/photos/k", credential=DEFAULT), headers),
        s3.unsigned("GET", presign_v2("GET", "/photos/k", credential=DEFAULT), headers),
        post_form(s3, signed_form("photos", {"key": "k"}, credential=DEFAULT), **headers),
        session.on_key("GET", "k", headers=headers),
    ]
    session.close()
    assert [each.error for each in responses] == ["AccessDenied"] * len(responses)
    s3.unsigned("GET", "/_zs3/health", headers).ok()
    with contextlib.closing(s3.using(OWN)) as app:
        app.on_key("GET", "k", headers=headers).ok()
    s3.get("k", forwarded="for=192.168.1.7;by=11.0.0.1").ok()


@pytest.mark.parametrize("has_own_password", [False, True])
def test_only_who_can_be_an_admin_may_ask_a_node_for_a_guessed_file(folder, has_own_password):
    admin = ("admin", "ann", "the-secret-of-ann") if has_own_password else DEFAULT
    path = f"/_zs3/providers/{'0' * 64}"
    outside = {"x-forwarded-for": "11.0.0.1"}
    with (
        Server(f"--acl={':'.join(admin)}", *distributed([]), data=folder, prelude=NODE) as node,
        contextlib.closing(node.client("", admin)) as s3,
    ):
        s3.request("GET", path).ok()
        assert s3.unsigned("GET", path).status == (403 if has_own_password else 200)
        assert s3.unsigned("GET", path, outside).status == 403
        message = s3.unsigned("POST", "/_zs3/hello", outside).body
        assert (b"private addresses" in message) != has_own_password
