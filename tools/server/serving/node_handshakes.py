"""The server's side of a TLS handshake with another node, on the port that S3 clients use too."""

import ssl

from zs3 import SMALL_BYTES, ClientDisconnected, TlsConnection

RECORD_HEAD_BYTES = 5  # a type, a version and a length (RFC 8446, 5.1)


class NodeHandshakes(TlsConnection):
    """A connection that can choose its TLS context by the client's first message."""

    def first_record(self) -> bytes:
        """Return the client's first message, which has the server's name in clear text."""
        while len(self.buffer) < RECORD_HEAD_BYTES + int.from_bytes(self.buffer[3:5]):
            if not (data := self._recv(self.socket.recv, SMALL_BYTES)):
                raise ClientDisconnected
            self.buffer += data
        return self.buffer

    def shake_hands(self, context: ssl.SSLContext) -> ssl.SSLObject:
        """Switch to TLS, and finish the handshake. Raises SSLError or ClientDisconnected."""
        self.start_tls(context)
        assert self.tls is not None
        while True:
            try:
                self.tls.do_handshake()
                return self.tls
            except ssl.SSLWantReadError:  # it is the client's turn
                pass
            finally:
                self.flush()
            if not self.receive_encrypted():
                raise ClientDisconnected
