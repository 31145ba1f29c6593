"""Encrypts the traffic between nodes: TLS 1.3, with a key that comes from the cluster's secret.

Both sides prove in the handshake that they have this *pre-shared key* (RFC 8446, 2.2), so there are
no certificates. The handshake also has a key exchange, so the secret doesn't decrypt a recording.

A node uses clear text only with a peer that has just proved that it doesn't encrypt, because it
runs release 2.0.0 or has --cluster-encryption=off. The proof is the signed response to a *probe*:
a pulse in clear text, which has a new nonce and no data. Without the secret, nobody can forge it.
"""

import argparse
import contextlib
import enum
import hmac
import math
import socket
import ssl
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import cast

import zs3
from zs3 import ClientDisconnected, warn_once
from zs3_dist import (
    CLEAR_TEXT,
    CONNECT_SECONDS,
    DISK_HANGS,
    HANGING_DISK,
    SMALL_BYTES,
    Contact,
    DistributedStore,
    Message,
    Obstacle,
    Question,
    Reply,
    Seal,
    Transport,
    open_socket,
    parse_json,
    parse_reply,
    rejection_in,
)

from ..server.api import ServerApi
from ..server.serving.connections import NODE_DOMAIN, FairConnection
from ..server.serving.node_handshakes import NodeHandshakes

KEY_NAME = f"peer{NODE_DOMAIN}"  # the server name with which a client asks for the pre-shared key
KEY_LABEL = b"pre-shared key for TLS"  # no other text that nodes sign can be equal to it
LINK_SECONDS = 600.0  # keeps a connection below the limit for one key of AES (RFC 8446, 5.5)
PROOF_SECONDS = 60.0  # how long the response to a probe counts
BLOCKED_PROBE = "pulse/blocked"  # also tells the peer that handshakes keep failing to reach it
NEVER = 253_402_214_400  # 9999-12-31, as for a certificate that doesn't expire (RFC 5280, 4.1.2.5)
# The ciphers that fit a pre-shared key for SHA-256. AES is faster only if the processor helps.
AES = "TLS_AES_128_GCM_SHA256"
CHACHA = "TLS_CHACHA20_POLY1305_SHA256"
PROXY_ADVICE = (
    "Let the proxy pass TCP through, or start all nodes with --cluster-encryption=off if you trust"
    " the network"
)


class State(enum.Enum):
    """What the last attempt to connect to an address has shown."""

    ENCRYPTED = enum.auto()
    OLD = enum.auto()  # its release does not encrypt
    OFF = enum.auto()  # it has --cluster-encryption=off
    FAILED = enum.auto()  # it encrypts, but a handshake has failed, perhaps during its restart
    BLOCKED = enum.auto()  # that has happened again


IN_CLEAR_TEXT = (State.OLD, State.OFF)


class KeyTransport(Transport):
    """TLS with the pre-shared key, and clear text with peers that have proved to need it."""

    encrypts = True

    def __init__(self, seal: Seal) -> None:
        self.seal = seal
        self.states: dict[str, State] = {}  # by address
        self.proved: dict[str, float] = {}  # by address, when a probe last allowed clear text
        self.blocked: dict[str, float] = {}  # by address, when a peer last sent BLOCKED_PROBE
        # This client verifies certificates, and trusts no CA. So only the key can end a handshake.
        # With CERT_NONE, any server could ignore the key, and pass with a certificate instead.
        self.client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.client.set_psk_client_callback(lambda _hint: ("zs3", seal.sign(KEY_LABEL)))
        # This server has no certificate, so it needs the key too.
        self.server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.server.set_psk_server_callback(lambda _identity: seal.sign(KEY_LABEL))
        self.server.num_tickets = 0  # a resumed session would outlive a change of the secret
        for context in self.client, self.server:
            context.minimum_version = ssl.TLSVersion.TLSv1_3
            context.set_ciphersuites(f"{AES}:{CHACHA}" if has_aes_instructions() else CHACHA)

    def link_seconds(self) -> float:
        """A connection in clear text is soon replaced, so that it needs a new proof."""
        return PROOF_SECONDS if self.proved else LINK_SECONDS

    # --- Connections to other nodes ---

    def connect(self, address: str, open_socket: Callable[[], socket.socket]) -> socket.socket:
        self.seal.sign(KEY_LABEL)  # at startup, wait for the key before any timeout runs
        before = self.states.get(address)
        if before in IN_CLEAR_TEXT and (plain := self._probe(address, open_socket())):
            return plain
        opened = open_socket()
        try:
            secured = self.client.wrap_socket(opened, server_hostname=KEY_NAME)
        except ssl.SSLError, ConnectionError:
            return self._fall_back(address, open_socket)
        self._note_encrypted(address)
        return secured

    def _note_encrypted(self, address: str) -> None:
        self.states[address] = State.ENCRYPTED
        self.proved.pop(address, None)

    def _fall_back(self, address: str, open_socket: Callable[[], socket.socket]) -> socket.socket:
        """Find out why a handshake has failed. Raises OSError unless the peer needs clear text."""
        is_repeated = self.states.get(address) in (State.FAILED, State.BLOCKED)
        try:
            plain = self._probe(address, open_socket(), BLOCKED_PROBE if is_repeated else "pulse")
        except OSError:  # whatever is at this address has not shown that it is a node
            self.states.pop(address, None)
            raise
        if plain:
            return plain
        self.states[address] = State.BLOCKED if is_repeated else State.FAILED
        if is_repeated:
            raise Obstacle(f"it is behind a proxy that passes only HTTP. {PROXY_ADVICE}")
        raise ConnectionAbortedError("the TLS handshake has failed")

    def _probe(
        self, address: str, plain: socket.socket, path: str = "pulse"
    ) -> socket.socket | None:
        """Return `plain` if the peer proves that it needs clear text. Raises OSError."""
        with contextlib.ExitStack() as undo:
            undo.enter_context(plain)
            asked = time.monotonic()
            encrypts = self._ask(plain, Question(Contact(0, address), path, b"")).get("encrypts")
            if encrypts:
                self.proved.pop(address, None)
                return None
            if not is_recent(asked):  # it may have been held back until the peer was upgraded
                raise TimeoutError
            self.proved[address] = asked
            self.states[address] = State.OLD if encrypts is None else State.OFF
            remedy = "is upgraded" if encrypts is None else "runs without --cluster-encryption=off"
            warn_once(f"the traffic with {address} is in clear text until that node {remedy}")
            undo.pop_all()
            return plain

    def _ask(self, plain: socket.socket, question: Question) -> Message:
        """Return the authentic response to a request without a body. Raises OSError."""
        head, mac = self.seal.request(question)
        plain.sendall(head)
        reply = read_reply(plain)
        if not hmac.compare_digest(self.seal.proof(mac, reply.status, reply.body), reply.proof):
            raise rejection_in(reply)
        if reply.status == 404:  # a release before 1.9.0, which --forget must see running
            return {}
        if reply.status != 200:
            raise Obstacle(HANGING_DISK if reply.status == DISK_HANGS else "")
        return cast(Message, parse_json(reply.body.decode()))

    # --- Requests from other nodes ---

    def rejection(self, connection: object, sender: Contact, path: str) -> str:
        """Reject clear text unless its sender needs it now: it may be an eavesdropper's replay."""
        if isinstance(connection, KeyConnection) and connection.has_key:
            self.blocked.pop(sender.address, None)
            return ""
        if path == BLOCKED_PROBE:
            self.blocked[sender.address] = time.monotonic()
            warn_once(f"this node {behind_proxy(sender.address)}")
        if path in ("pulse", BLOCKED_PROBE) or self._needs_clear_text(sender.address):
            return ""
        return "This node accepts clear text only from a node that it can reach."

    def _needs_clear_text(self, address: str) -> bool:
        if is_recent(self.proved.get(address, -math.inf)):
            return True
        with contextlib.suppress(OSError, UnicodeError):  # it is unreachable, so there is no proof
            if plain := self._probe(address, open_socket(address, 2 * CONNECT_SECONDS)):
                plain.close()
                return True
        return False

    # --- The status ---

    def report(self, addresses: Sequence[str]) -> Message:
        states = self.states.copy()

        def having(*wanted: State) -> list[str]:
            return [address for address in addresses if states.get(address) in wanted]

        problems = [
            f"exchanges clear text with {address}, which has --cluster-encryption=off. Give that"
            " option to all nodes or to none."
            for address in having(State.OFF)
        ]
        problems += [
            f"cannot reach {address}, which is behind a proxy that passes only HTTP."
            f" {PROXY_ADVICE}."
            for address in having(State.BLOCKED)
        ]
        problems += [
            f"{behind_proxy(address)}."
            for address, moment in self.blocked.copy().items()
            if is_recent(moment)
        ]
        return {
            "key": "secret",
            "required": not having(*IN_CLEAR_TEXT),
            "expires": NEVER,
            "ca_expires": NEVER,
            "encrypted": having(State.ENCRYPTED),
            "clear_text": having(*IN_CLEAR_TEXT),
            "problems": problems,
        }


def has_aes_instructions() -> bool:
    """Return whether the processor has them. A Raspberry Pi 4, for example, does not."""
    try:
        return b"aes" in Path("/proc/cpuinfo").read_bytes().split()
    except OSError:  # macOS, whose processors all have them
        return True


def is_recent(moment: float) -> bool:
    """Return whether a probe at this monotonic time still counts."""
    return time.monotonic() < moment + PROOF_SECONDS


def behind_proxy(sender: str) -> str:
    """Return a sentence without its subject, which is this node."""
    return f"is behind a proxy that passes only HTTP, so {sender} cannot reach it. {PROXY_ADVICE}"


def read_reply(plain: socket.socket) -> Reply:
    """Read a short response from a blocking socket. Raises OSError."""
    data = bytearray()
    while (parsed := parse_reply(data)) is None:
        received = plain.recv(SMALL_BYTES)
        data += received
        if not received or len(data) > SMALL_BYTES:
            raise ConnectionAbortedError("the response is malformed")
    return parsed[0]


class KeyConnection(NodeHandshakes):
    """A connection that uses the pre-shared key if the client asks for KEY_NAME."""

    has_key = False  # whether the client has proved that it has the key

    def begin_handshake(self) -> bool:
        hello = self.first_record()
        if KEY_NAME.encode() in hello:
            return self._use_key()
        # Another node's attempt with a certificate is not a client's attempt at HTTPS.
        if NODE_DOMAIN.encode() in hello and not self.settings.options.get("cluster_certificate"):
            return False
        return super().begin_handshake()

    def _use_key(self) -> bool:
        store = cast(DistributedStore, self.server.service.store)
        if not (context := store.cluster.peers.transport.server):
            return False
        try:
            self.shake_hands(context)
        except ssl.SSLError:  # a node sends a probe next, for which both sides log the cause
            raise ClientDisconnected from None
        self.has_key = True
        return True


def transport_maker(args: argparse.Namespace) -> Callable[[Seal], Transport]:
    """Check a node's options for encryption, or exit. Return what makes the node's transport."""
    if args.cluster_encryption == "off":
        return lambda _: CLEAR_TEXT
    certified = args.api.transport_class and args.api.transport_class(args)  # see cluster-tls
    if certified and args.cluster_encryption == "required":
        return lambda _: cast(Transport, certified)
    if not certified and args.cluster_encryption == "optional":
        raise SystemExit(
            "zs3: --cluster-encryption=optional needs --cluster-certificate and --cluster-ca."
            " Without these three options, nodes encrypt with a key from the cluster secret"
        )
    if not ssl.HAS_PSK_TLS13:
        raise SystemExit(
            f"zs3: nodes encrypt with pre-shared keys for TLS 1.3, which {ssl.OPENSSL_VERSION}"
            " lacks. Use another build of Python, or see docs/cluster/reference.md for certificates"
        )
    if certified:
        return lambda seal: cast(Transport, certified.falling_back_to(KeyTransport(seal)))
    return KeyTransport


def accept_handshakes(api: ServerApi) -> None:
    """Let a server's connections, which an extension may have chosen, answer nodes' handshakes."""
    chosen: type[zs3.Connection] = api.connection_class or FairConnection
    if not issubclass(chosen, KeyConnection):
        api.connection_class = type(chosen.__name__, (KeyConnection, chosen), {})
