"""A pytest plugin that makes the test client speak HTTPS to all servers:

python3 tools/tests -p support.over_https test_zs3.py"""

import socket
import ssl
import tempfile

import trustme

from support.client import Client, Connection
from support.servers import CORE, Server

ISSUER, FOLDER = trustme.CA(), tempfile.TemporaryDirectory()
ISSUER.issue_cert("localhost").private_key_and_cert_chain_pem.write_to_path(f"{FOLDER.name}/pem")
CONTEXT = ssl.create_default_context(cadata=ISSUER.cert_pem.bytes().decode())
connect, start = Connection.__init__, Server.__init__
SECURE = set()  # the ports that speak HTTPS; part 1 alone cannot load the extension


class HalfClosing(ssl.SSLSocket):
    """A TLS socket that still decrypts after shutdown()."""

    shutdown = socket.socket.shutdown


def connect_securely(self, port):
    connect(self, port)
    if port in SECURE:
        self.file.close()
        self.socket = CONTEXT.wrap_socket(self.socket, server_hostname="localhost")
        self.file = self.socket.makefile("rb")


def start_securely(self, *arguments, **others):
    start(self, "--extension=https", f"--certificate={FOLDER.name}/pem", *arguments, **others)
    (SECURE.discard if others.get("prelude") == CORE else SECURE.add)(self.port)


CONTEXT.sslsocket_class, Client.scheme = HalfClosing, "https"
Connection.__init__, Server.__init__ = connect_securely, start_securely
