"""Which certificates zs3 accepts as an HTTPS client: in the mirror, webhooks and commands."""

import ssl


def client_context() -> ssl.SSLContext:
    """Return a new context that verifies a server's chain, dates and host name.

    It trusts the system's CAs, or SSL_CERT_FILE, and verifies as curl and MinIO do. Python's
    default rejects a CA that a plain `openssl req -x509` has made."""
    context = ssl.create_default_context()
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
