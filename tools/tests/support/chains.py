"""Certificates with any dates, and as few extensions as `openssl req` gives them.

trustme cannot choose a CA's dates, and adds all that strict verification asks for."""

from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat


class Issued(NamedTuple):
    subject: x509.Name
    key: ec.EllipticCurvePrivateKey
    pem: str

    @property
    def key_pem(self):
        return self.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()


def issue(name, issuer=None, days=(-1, 90), is_ca=False, key=None):
    """Return a certificate, by default self-signed, that begins and ends `days` from now."""
    key = key or ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name.from_rfc4514_string(f"CN={name}")
    issuer = issuer or Issued(subject, key, "")
    begins, ends = (datetime.now(UTC) + timedelta(each) for each in days)
    certificate = (
        x509.CertificateBuilder(issuer.subject, subject, key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(begins)
        .not_valid_after(ends)
        .add_extension(x509.BasicConstraints(is_ca, None), critical=True)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=False)
        .sign(issuer.key, hashes.SHA256())
    )
    return Issued(subject, key, certificate.public_bytes(Encoding.PEM).decode())
