"""A certificate chain that was put together by hand works, or a message names the mistake."""

import contextlib
import datetime
import re
import socket
import ssl
import textwrap

import pytest
import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

import zs3
from support.servers import ACL, Server, run_zs3
from zs3_tools.program.arguments import read_arguments

ROOT = trustme.CA()
INTERMEDIATE = ROOT.create_child_ca()
ISSUED = INTERMEDIATE.issue_cert("localhost", common_name="server")
OWN, MIDDLE = (pem.bytes().decode() for pem in ISSUED.cert_chain_pems)
KEY = ISSUED.private_key_pem.bytes().decode()
TOP = ROOT.cert_pem.bytes().decode()
STRANGER = ROOT.create_child_ca().cert_pem.bytes().decode()
OTHER = INTERMEDIATE.issue_cert("localhost").cert_chain_pems[0].bytes().decode()


def issue(subject, *extensions):
    """Return another certificate from the intermediate CA, for the server's key."""
    signer = serialization.load_pem_private_key(INTERMEDIATE.private_key_pem.bytes(), None)
    own = x509.load_pem_x509_certificate(OWN.encode())
    dates = datetime.datetime(2020, 1, 1), datetime.datetime(2049, 1, 1)
    builder = x509.CertificateBuilder(own.issuer, subject, own.public_key(), 1, *dates)
    for extension in extensions:
        builder = builder.add_extension(extension, critical=False)
    return builder.sign(signer, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()


def outcome(directory, caplog, chain, key=KEY):
    """Return whether a client can verify the server, and the server's error or warnings."""
    (directory / "chain.pem").write_bytes(chain.encode())
    (directory / "key.pem").write_bytes(key.encode())
    try:
        server = zs3.start(
            extension="https", certificate=f"{directory}/chain.pem,{directory}/key.pem"
        )
    except ValueError as error:
        return False, str(error).replace(str(directory), "")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    ROOT.configure_trust(context)
    address = "127.0.0.1", int(server.url.rpartition(":")[2])
    messages = "\n".join(caplog.messages).replace(str(directory), "")
    with server, socket.create_connection(address) as plain, contextlib.suppress(ssl.SSLError):
        context.wrap_socket(plain, server_hostname="localhost").close()
        return True, messages
    return False, messages


USABLE = {
    "clean": OWN + MIDDLE,
    "with the root": OWN + MIDDLE + TOP,
    "root before intermediate": OWN + TOP + MIDDLE,
    "repeated": OWN + OWN + MIDDLE,
    "from Windows": "\ufeff" + (OWN + MIDDLE).replace("\n", "\r\n"),
    "with comments": f"subject=CN = MIG-1\n{OWN}\n# issuer\n{MIDDLE}\n",
    "commented out": OWN + MIDDLE + textwrap.indent(STRANGER, "# "),
    "with the key": KEY + OWN + MIDDLE,
    "no final line break": OWN + MIDDLE.rstrip(),
}


@pytest.mark.parametrize("name", USABLE)
def test_a_usable_chain_causes_no_warning(tmp_path, caplog, name):
    assert outcome(tmp_path, caplog, USABLE[name]) == (True, "")


SUBJECT = x509.load_pem_x509_certificate(OTHER.encode()).subject
MISTAKES = {
    "reversed": (MIDDLE + OWN, "wrong order"),
    "reversed with the root": (TOP + MIDDLE + OWN, "wrong order"),
    "root first": (TOP + OWN + MIDDLE, "wrong order"),
    "renewal appended": (OTHER + MIDDLE + issue(SUBJECT), "several certificates for the server"),
    "another key": (OTHER + MIDDLE + TOP, "the key belongs to another certificate"),
    "indented": (OWN + textwrap.indent(MIDDLE, "  "), "is ignored: .* indented"),
    "first line indented": (f"{OWN}\t{MIDDLE}", "is ignored: .* indented"),
    "no-break spaces": (OWN + textwrap.indent(MIDDLE, "\xa0"), "is ignored: .* indented"),
    "server indented": (textwrap.indent(OWN, " ") + MIDDLE, "indented"),
    "quoted from a mail": (OWN + textwrap.indent(MIDDLE, "> "), "in front of a BEGIN line"),
    "byte order mark": (f"{OWN}\n\ufeff{MIDDLE}", "invisible"),
    "dashes": (OWN + MIDDLE.replace("-----", "\u2014\u2013"), "five ordinary hyphens"),
    "a hyphen is missing": (OWN + MIDDLE[1:], "five ordinary hyphens"),
    "no BEGIN line": (OWN + MIDDLE.partition("\n")[2], "a BEGIN line is missing"),
    "no END line": (OWN + MIDDLE.partition("-----END")[0], "a line is missing"),
    "joined": (OWN.rstrip() + MIDDLE, "a line break is missing"),
    "one line": (OWN + MIDDLE.replace("\n", " "), "line breaks are missing"),
    "from JSON": (OWN + MIDDLE.replace("\n", "\\n"), "instead of line breaks"),
    "wrong intermediate": (OWN + STRANGER, "no certificate in .* has issued the first"),
    "signing request": (OWN.replace("CERTIFICATE", "CERTIFICATE REQUEST"), "signing request"),
    "PKCS #7": (OWN.replace("CERTIFICATE", "PKCS7"), "openssl pkcs7"),
}


@pytest.mark.parametrize("name", MISTAKES)
def test_a_message_names_the_mistake(tmp_path, caplog, name):
    chain, cause = MISTAKES[name]
    works, message = outcome(tmp_path, caplog, chain)
    assert not works and re.search(cause, message)


def test_an_intermediate_in_the_file_of_the_key_is_reported(tmp_path, caplog):
    works, message = outcome(tmp_path, caplog, OWN, KEY + MIDDLE)
    assert not works
    assert "the certificates in /key.pem are ignored. Append them to /chain.pem" in message


def test_a_third_file_is_rejected_instead_of_ignored():
    with pytest.raises(ValueError, match="it must be one or two paths"):
        zs3.start(extension="https", certificate="server.pem,chain.pem,key.pem")


def test_a_public_certificate_without_its_chain_gets_a_hint(tmp_path, caplog):
    url = x509.UniformResourceIdentifier("http://ca.example/")
    access = x509.AccessDescription(x509.AuthorityInformationAccessOID.CA_ISSUERS, url)
    alone = issue(SUBJECT, x509.AuthorityInformationAccess([access]))
    assert outcome(tmp_path, caplog, OWN) == (False, "")  # clients may trust its issuer directly
    assert outcome(tmp_path, caplog, alone + MIDDLE)[1] == ""
    assert "has no intermediate certificate" in outcome(tmp_path, caplog, alone)[1]


def test_the_status_shows_an_ignored_certificate_until_the_file_is_corrected(tmp_path, folder):
    path = tmp_path / "both.pem"
    path.write_text(KEY + OWN + textwrap.indent(MIDDLE, "  "))
    options = ACL, "--extension=https", f"--certificate={path}", "--workers=1"
    with Server(*options, data=folder) as server:
        server.wait_for_line("WARNING: .* indented")
        assert "indented" in run_zs3("status", ACL, f"--port={server.port}").stdout
        path.write_text(KEY + OWN + MIDDLE)
        assert "indented" not in run_zs3("status", ACL, f"--port={server.port}").stdout


def test_a_tilde_in_a_path_is_the_home_directory(tmp_path, monkeypatch):
    (tmp_path / "chain.pem").write_text(OWN + MIDDLE)
    (tmp_path / "key.pem").write_text(KEY)
    for name in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(name, str(tmp_path))
    args = read_arguments(["--extension=https", "--certificate=~/chain.pem, ~/key.pem\n"])
    assert args.certificate.paths == [str(tmp_path / "chain.pem"), str(tmp_path / "key.pem")]
