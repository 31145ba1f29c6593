"""Which certificates zs3's own clients accept, and that the guides' certificates work."""

import re
import shutil
import subprocess

import pytest
from cryptography import x509

import zs3
from support.chains import issue
from support.docs import read
from support.mirror_site import run_command
from zs3_tools.commands import restore, status

ROOT = issue("root", is_ca=True)
MIDDLE = issue("middle", ROOT, is_ca=True)
# The server's certificate, the trusted CA, and the error.
SITES = {
    "private CA": (issue("localhost", MIDDLE), ROOT, ""),
    "trusted intermediate": (issue("localhost", MIDDLE), MIDDLE, ""),
    "another CA": (issue("localhost", MIDDLE), issue("other", is_ca=True), "local issuer"),
    "another host": (issue("other", MIDDLE), ROOT, "mismatch"),
    "expired": (issue("localhost", MIDDLE, (-9, -1)), ROOT, "has expired"),
    "early": (issue("localhost", MIDDLE, (1, 9)), ROOT, "not yet valid"),
}


@pytest.mark.parametrize("name", SITES)
def test_clients_accept_a_private_ca_and_still_verify(tmp_path, monkeypatch, name):
    own, trusted, error = SITES[name]
    (tmp_path / "server.pem").write_text(own.pem + MIDDLE.pem + own.key_pem)
    (tmp_path / "ca.pem").write_text(trusted.pem)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    monkeypatch.setattr(restore, "OUTAGE_SECONDS", 0)
    options = {"certificate": f"{tmp_path}/server.pem", "acl": "admin:ann:secret-key"}
    with zs3.start(extension="https", bucket="photos", **options) as server:
        port = server.url.rpartition(":")[2]
        place = "--host=localhost", f"--port={port}", f"--acl={options['acl']}"
        url = f"https://ann:secret-key@localhost:{port}"  # `restore` uses the mirror's client
        for code, output in (
            run_command(status, "--https", *place),
            run_command(restore, url, f"--data-dir={tmp_path}/new"),
        ):
            assert bool(code) == bool(error) and error in " ".join(output.split()), output


@pytest.fixture(params=["https.md", "deployment.md"])
def from_guide(request, tmp_path):
    """A directory in which a guide's commands have created a certificate."""
    if not shutil.which("openssl"):
        pytest.skip("needs openssl")
    text = read(f"docs/guides/{request.param}").replace("\\\n", "").replace("/etc/zs3/", "")
    for command in re.findall(r"(?m)^(?:\$ )?(openssl .*)", text):
        subprocess.run(command, shell=True, cwd=tmp_path, check=True, capture_output=True)
    return tmp_path


@pytest.mark.slow
def test_a_guides_certificate_is_no_ca(from_guide):
    certificate = x509.load_pem_x509_certificate((from_guide / "fullchain.pem").read_bytes())
    assert not certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca


@pytest.mark.heavy
def test_a_rust_client_accepts_a_guides_certificate(from_guide, monkeypatch):
    stores = pytest.importorskip("obstore.store", reason="obstore is not installed")
    monkeypatch.setenv("SSL_CERT_FILE", f"{from_guide}/fullchain.pem")
    files = f"{from_guide}/fullchain.pem,{from_guide}/privkey.pem"
    options = {"certificate": files, "acl": "admin:ann:secret-key"}
    with zs3.start(extension="https", bucket="photos", **options) as server:
        store = stores.S3Store(
            "photos",
            endpoint=f"https://localhost:{server.url.rpartition(':')[2]}",
            region="us-east-1",
            access_key_id="ann",
            secret_access_key="secret-key",
        )
        store.put("cat", b"meow")
        assert store.get("cat").bytes() == b"meow"
