"""The status names the dates for which clients reject a certificate, and no other dates."""

import contextlib
import json
import os
import ssl
import time

import pytest

import zs3
from support.chains import issue
from support.client import Client
from support.servers import ACL
from zs3_tools.program.arguments import read_arguments
from zs3_tools.server.serving.own_paths import STATUS_PATH

DAY = 86400
ROOT = issue("root", days=(-999, 999), is_ca=True)
MIDDLE = issue("middle", ROOT, (-900, 900), is_ca=True)
OWN = issue("localhost", MIDDLE, (-1, 89))


def problems(directory, content, written_days=-1):
    """Serve a PEM file, and return what the status says about it."""
    path = directory / "server.pem"
    path.write_text(content)
    os.utime(path, (0, time.time() + written_days * DAY))
    with zs3.start(extension="https", certificate=str(path), acl=ACL.partition("=")[2]) as server:
        port = int(server.url.rpartition(":")[2])
        with contextlib.closing(Client([port], "photos")) as client:
            report = json.loads(client.request("GET", STATUS_PATH).ok().body)
    return " ".join(report["certificate"]["problems"])


def assert_says(text, expected):
    assert expected in text if expected else text == ""


def middle(begins, ends):
    """Return another certificate of the same intermediate CA."""
    return issue("middle", ROOT, (begins, ends), is_ca=True, key=MIDDLE.key).pem


@pytest.mark.parametrize(
    ("days", "expected"),
    [
        ((-75, 14.1), ""),
        ((-75, 13.9), "expires on"),
        ((-4.4, 1.6), ""),
        ((-4.6, 1.4), "expires on"),
        ((-6, -0.1), "expired on"),
        ((-15000, 13), "expires on"),  # it began in the last century
        ((-15000, -14000), "expired on 19"),
        ((-1, 15000), ""),  # the end has four digits for its year
        ((0.1, 90), "not valid before"),
        ((364, 400), "not valid before"),
        ((366, 400), ""),  # the clock has not been set
    ],
    ids=str,
)
def test_the_warning_depends_on_the_lifetime(tmp_path, days, expected):
    own = issue("localhost", ROOT, days)
    assert_says(problems(tmp_path, own.pem + own.key_pem), expected)


def test_a_clock_that_is_behind_the_files_date_causes_no_alarm(tmp_path):
    own = issue("localhost", ROOT, (2, 92))
    assert problems(tmp_path, own.pem + own.key_pem, written_days=2) == ""


CROSS_SIGNED = issue("root", issue("old", is_ca=True), (-999, -1), is_ca=True, key=ROOT.key)
CHAINS = {
    "valid": (middle(-900, 14.1), ""),
    "expiring": (middle(-900, 13.9), "server.pem expires on"),
    "expired": (middle(-900, -1), "server.pem expired on"),
    "short-lived": (middle(-1, 6), ""),
    "renewal first": (MIDDLE.pem + middle(-900, -1), ""),
    "renewal last": (middle(-900, -1) + MIDDLE.pem, ""),
    "cross-signed root": (MIDDLE.pem + CROSS_SIGNED.pem, ""),
}


@pytest.mark.parametrize("label", [" CERTIFICATE", " TRUSTED CERTIFICATE"])
@pytest.mark.parametrize("name", CHAINS)
def test_the_issuing_intermediate_counts(tmp_path, name, label):
    chain, expected = CHAINS[name]
    own = OWN.pem.replace(" CERTIFICATE", label)
    assert_says(problems(tmp_path, OWN.key_pem + own + chain + ROOT.pem), expected)


@pytest.mark.parametrize("name", ["aaaa", "zzzz"])
def test_an_expired_intermediate_counts_whatever_its_name(tmp_path, name):
    issuer = issue(name, ROOT, (-900, -1), is_ca=True)
    own = issue("localhost", issuer)
    assert "server.pem expired on" in problems(tmp_path, own.key_pem + own.pem + issuer.pem)


def test_an_intermediate_that_outlasts_the_certificate_needs_no_attention(tmp_path):
    own = issue("localhost", MIDDLE, (-1, 5))
    assert problems(tmp_path, own.key_pem + own.pem + middle(-900, 6)) == ""


def test_an_old_root_and_a_commented_certificate_do_not_count(tmp_path):
    own = issue("localhost", ROOT)
    old = issue("root", days=(-999, -1), is_ca=True, key=ROOT.key).pem
    commented = "".join(f"# {line}\n" for line in old.splitlines())
    assert problems(tmp_path, commented + own.pem + old + own.key_pem) == ""


def test_a_certificate_from_the_year_0_loads(tmp_path):
    own = issue("localhost", ROOT, (15000, 15001))
    before, tag, after = ssl.PEM_cert_to_DER_cert(own.pem).partition(b"\x30\x22\x18\x0f")
    changed = ssl.DER_cert_to_PEM_cert(before + tag + b"00000101" + after[8:])
    assert problems(tmp_path, changed + own.key_pem) == ""


@pytest.mark.parametrize("part", ["node", "intermediate", "CA"])
@pytest.mark.parametrize(
    ("days", "is_due"),
    [((-4.4, 1.6), False), ((-4.6, 1.4), True), ((-300, 31), False), ((-300, 29), True)],
    ids=str,
)
def test_cluster_certificates_follow_the_same_rule(tmp_path, part, days, is_due):
    dates = dict.fromkeys(["node", "intermediate", "CA"], (-1, 900)) | {part: days}
    root = issue("root", days=dates["CA"], is_ca=True)
    issuer = issue("middle", root, dates["intermediate"], is_ca=True)
    own = issue("node.zs3.invalid", issuer, dates["node"])
    (tmp_path / "ca.pem").write_text(root.pem)
    (tmp_path / "node.pem").write_text(own.pem + issuer.pem + own.key_pem)
    files = f"--cluster-certificate={tmp_path}/node.pem", f"--cluster-ca={tmp_path}/ca.pem"
    args = read_arguments(["--distributed", "--extension=cluster-tls", *files])
    text = " ".join(args.api.transport_class(args).report([])["problems"])
    assert_says(text, f"{'CA' if part == 'CA' else 'certificate'} that expires on" * is_due)
