"""The TLS that nodes use by default, and when they may use clear text instead."""

import contextlib
import http.client
import http.server
import json
import re
import socket
import ssl
import subprocess
import threading
import time
import types

import pytest
import trustme

import zs3
import zs3_dist
from certificates import Authority
from cluster import CREDENTIAL, ROOT, Client, Cluster, Node, wait_until
from releases import RELEASES
from support.commands import ZS3
from support.patches import patch_cluster
from support.releases import unpack
from zs3_dist import Contact, Question, Seal
from zs3_tools.cluster.encryption import KEY_NAME, KeyTransport, read_reply
from zs3_tools.cluster.opening import open_store
from zs3_tools.program.arguments import parse_arguments

SECRET = "the-secret-of-the-cluster"
FLAGS = ("--gossip-interval-ms=500", f"--cluster-secret={SECRET}")
OFF = "--cluster-encryption=off"
SECONDS = 90
PRIVATE = {b"private-bucket", b"private-key", b"private-content", b"private-note"}
SECRETS = {SECRET.encode(), CREDENTIAL[1].encode()}


def is_complete(cluster):
    return wait_until(lambda: all(node.ping().get("complete") for node in cluster.nodes), SECONDS)


def logs(node, text):
    return wait_until(lambda: node.log.exists() and text in node.log.read_text(), SECONDS)


def reports(node, text):
    return wait_until(lambda: text in str(node.ping().get("problems")), SECONDS)


def status(node):
    command = [*ZS3, "status", f"--port={node.port}"]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout


def restart(cluster, node):
    node.kill()
    node.start()
    assert is_complete(cluster)


def use(cluster):
    """Store a small and a large object through each node, and read them through the next node."""
    Client(cluster.nodes[0]).retry("PUT", "/private-bucket")
    note = {"x-amz-meta-note": "private-note"}
    for node in cluster.nodes:
        for count in 1, 100_000:
            path = f"/private-bucket/private-key-{node.index}-{count}"
            body = f"private-content {node.process.pid}".encode() * count
            assert Client(node, SECONDS).call("PUT", path, body, note).status == 200
            assert Client(cluster.nodes[node.index - 1], SECONDS).call("GET", path).body == body


def readable(streams):
    """Return the private texts that an eavesdropper has seen."""
    assert sum(len(data) for _, data in streams) > 2_000_000  # the recording has the objects
    return {text for text in PRIVATE | SECRETS for _, data in streams if text in data}


def clear_links(node):
    return sorted(node.ping()["nodes"][0]["encryption"]["clear_text"])


def send_in_clear_text(port, request):
    with socket.create_connection(("127.0.0.1", port), SECONDS) as plain:
        plain.sendall(request)
        return read_reply(plain)


@contextlib.contextmanager
def serving(handler, context=None):
    """Provide the address of an HTTP server, or with a TLS context, of an HTTPS server."""
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        if context:
            server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    default_request_version = "HTTP/1.1"

    def log_message(self, *_):
        pass

    def reply(self, status, body, proof):
        self.wfile.write(zs3_dist.REPLY_FRAME % (status, proof.encode(), len(body), body))


# --- What an eavesdropper sees ---


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "seen"), [((), set()), pytest.param([OFF], PRIVATE, marks=pytest.mark.heavy)]
)
def test_the_traffic_of_a_new_cluster_is_readable_only_by_choice(flags, seen):
    cluster = Cluster(3, flags=[*FLAGS, *flags])
    cluster.network.capture = streams = []
    with cluster:
        use(cluster)
        summary = "exchange objects in clear text" if seen else "all links use TLS 1.3"
        assert wait_until(lambda: summary in status(cluster.nodes[0]), SECONDS)
    assert readable(streams) == seen
    assert not cluster.violations


@pytest.mark.slow
@pytest.mark.heavy
def test_a_cluster_of_2_0_0_is_private_after_its_last_upgrade_and_can_go_back(tmp_path):
    unpack(RELEASES["2.0.0"], tmp_path, "zs3.py", "zs3_dist.py", "tools")
    cluster = Cluster(3, modules=tmp_path, flags=FLAGS)
    cluster.network.capture = streams = []
    with cluster:
        first, second, last = cluster.nodes
        for node, old in (first, [second, last]), (second, [last]):
            node.modules = ROOT
            restart(cluster, node)
            use(cluster)
            assert clear_links(node) == sorted(each.address for each in old)
        assert re.search(rf"1 of 2 +{last.address}", status(second))
        assert readable(streams) == PRIVATE
        sent = (data for sender, data in streams if sender == last.index)
        recorded = next(data for data in sent if data.startswith(b"POST /_zs3/hello"))
        frame = zs3_dist.FRAME.match(recorded)
        replay = recorded[: frame.end() + int(frame[3])]

        last.kill()
        for _, data in streams:  # the connections that remain open are still recorded
            data.clear()
        last.modules = ROOT
        restart(cluster, last)
        use(cluster)
        assert readable(streams) == set()
        assert [clear_links(node) for node in cluster.nodes] == [[], [], []]
        assert {send_in_clear_text(node.port, replay).status for node in cluster.nodes} == {426}

        first.modules = tmp_path
        restart(cluster, first)
        use(cluster)
        assert clear_links(last) == [first.address]
    assert not cluster.violations


@pytest.mark.slow
@pytest.mark.heavy
def test_nodes_that_serve_https_encrypt_their_traffic_without_another_option(tmp_path):
    Authority(tmp_path / "ca.pem").issue(tmp_path / "https.pem", name="localhost")
    cluster = Cluster(2, flags=[*FLAGS, f"--certificate={tmp_path}/https.pem"])
    cluster.network.capture = streams = []
    with cluster:
        use(cluster)
        context = ssl.create_default_context(cafile=tmp_path / "ca.pem")
        client = http.client.HTTPSConnection("localhost", cluster.nodes[0].port, context=context)
        with contextlib.closing(client):
            client.request("GET", "/_zs3/ready")
            assert client.getresponse().status == 200
    assert readable(streams) == set()


# --- What passes for a node ---


@pytest.fixture
def seal(monkeypatch):
    monkeypatch.setattr(zs3_dist, "KEY_ROUNDS", 1)
    return Seal(Contact(7, "127.0.0.1:7"), SECRET)


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_an_https_server_does_not_pass_for_a_node(seal, version, tmp_path, monkeypatch):
    """Not even with a certificate for the right name, from a CA that the machine trusts."""
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.maximum_version = version
    authority.issue_cert(KEY_NAME).configure_cert(context)
    transport = KeyTransport(seal)
    with serving(Handler, context) as address, pytest.raises(ConnectionError):
        zs3_dist.Link(address, SECONDS, transport)
    assert transport.report([address])["encrypted"] == []


@pytest.mark.parametrize("answer", ["unsigned", "replayed", "edited"])
def test_only_a_fresh_and_signed_answer_allows_clear_text(seal, answer):
    old = json.dumps({"working": []}).encode()
    new = json.dumps({"working": [], "encrypts": True}).encode()
    proofs = []

    class WasOld(Handler):
        """Answers the first probe as an old node does, and the next as an attacker could."""

        def do_POST(self):
            mac = self.headers["x-zs3-seal"].split()[-1]
            proofs.append(seal.proof(mac, 200, old))
            forged = {"unsigned": "", "replayed": proofs[0], "edited": seal.proof(mac, 200, new)}
            self.reply(200, old, proofs[0] if len(proofs) == 1 else forged[answer])

    transport = KeyTransport(seal)
    with serving(WasOld) as address:
        zs3_dist.Link(address, SECONDS, transport).socket.close()
        assert transport.report([address])["clear_text"] == [address]
        with pytest.raises(zs3_dist.Obstacle):
            zs3_dist.Link(address, SECONDS, transport)


@pytest.mark.parametrize(("status", "is_old"), [(404, True), (400, False), (503, False)])
def test_a_node_from_before_the_pulse_is_seen_to_be_running(seal, status, is_old):
    class Peer(Handler):
        def do_POST(self):
            mac = self.headers["x-zs3-seal"].split()[-1]
            self.reply(status, b"{}", seal.proof(mac, status, b"{}"))

    transport = KeyTransport(seal)
    with serving(Peer) as address, contextlib.suppress(zs3_dist.Obstacle):
        zs3_dist.Link(address, SECONDS, transport).socket.close()
    assert transport.report([address])["clear_text"] == [address] * is_old


@pytest.fixture
def clock(monkeypatch):
    """The cluster's clock, which a test can move forward."""
    clock = types.SimpleNamespace(**vars(time), skipped=0.0)
    clock.monotonic = lambda: time.monotonic() + clock.skipped
    patch_cluster(monkeypatch, "time", clock)
    return clock


@contextlib.contextmanager
def probed_peer(seal, clock):
    """Provide a peer that signs its responses to probes. At first, it needs clear text."""
    peer = types.SimpleNamespace(encrypts=False, delay=0)

    class Peer(Handler):
        def do_POST(self):
            clock.skipped += peer.delay
            body = json.dumps({"encrypts": peer.encrypts}).encode()
            self.reply(200, body, seal.proof(self.headers["x-zs3-seal"].split()[-1], 200, body))

    with serving(Peer) as peer.address:
        yield peer


def test_a_response_to_a_probe_allows_clear_text_for_only_a_minute(seal, clock):
    transport = KeyTransport(seal)
    with probed_peer(seal, clock) as peer:
        link = zs3_dist.Link(peer.address, SECONDS, transport)
        link.socket.close()
        assert link.expires <= link.used + 60
        peer.delay = 61
        with pytest.raises(TimeoutError):
            zs3_dist.Link(peer.address, SECONDS, transport)


def test_a_signed_request_in_clear_text_is_rejected_unless_its_sender_needs_that(seal, clock):
    with (
        zs3.start(distributed=True, cluster_secret=SECRET) as node,
        probed_peer(seal, clock) as peer,
    ):
        port = int(node.url.rpartition(":")[2])
        seal.own = Contact(7, peer.address)
        request, _ = seal.request(Question(Contact(0, ""), f"fetch/{'0' * 64}", b""))
        assert send_in_clear_text(port, request).status == 404
        peer.encrypts = True
        clock.skipped += 61
        assert send_in_clear_text(port, request).status == zs3_dist.NEEDS_TLS


# --- Mistakes ---


@pytest.mark.slow
@pytest.mark.heavy
def test_a_wrong_secret_gets_one_message_on_each_side():
    with Cluster(2, flags=FLAGS) as cluster:
        good = cluster.nodes[0]
        cluster.network.capture = streams = []
        wrong = cluster.add("--cluster-secret=another-secret-than-theirs")
        assert logs(wrong, f"{good.address} is running, but it has another cluster secret")
        assert wait_until(lambda: sum(b"POST" in data for _, data in streams) > 12, SECONDS)
        assert good.log.read_text().count("check the sender's cluster secret") == 1
        assert wrong.log.read_text().count(f"{good.address} is running, but") == 1
        for node in good, wrong:
            assert "TLS" not in node.log.read_text()


@pytest.mark.slow
@pytest.mark.heavy
def test_a_node_behind_an_http_proxy_says_so_and_works_in_clear_text():
    class Proxy(Handler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers["content-length"]))
            with (
                contextlib.closing(http.client.HTTPConnection(hidden.host)) as node,
                contextlib.suppress(OSError),  # the node is restarting
            ):
                node.request("POST", self.path, body, dict(self.headers))
                response = node.getresponse()
                self.reply(response.status, response.read(), response.getheader("x-zs3-proof", ""))

    with Cluster(2, flags=FLAGS) as cluster, serving(Proxy) as address:
        hidden = Node(next(cluster.indexes), cluster)
        hidden.address = address
        cluster.nodes = [*cluster.nodes, hidden]
        cluster.network.capture = streams = []
        hidden.start()
        assert logs(hidden, "this node is behind a proxy that passes only HTTP")
        assert reports(hidden, OFF)
        assert not any(b"/_zs3/hello" in data for _, data in streams)
        cluster.flags = [*FLAGS, OFF]
        for node in cluster.nodes:
            node.kill()
            node.start()
        assert is_complete(cluster)
        use(cluster)


@pytest.mark.slow
@pytest.mark.heavy
def test_the_status_names_a_node_that_has_turned_encryption_off():
    with Cluster(2, flags=FLAGS) as cluster:
        usual, odd = cluster.nodes
        odd.flags = [OFF]
        restart(cluster, odd)
        assert reports(usual, f"exchanges clear text with {odd.address}, which has {OFF}")
        odd.flags = []
        restart(cluster, odd)
        assert wait_until(lambda: not usual.ping()["problems"], SECONDS)


@pytest.mark.parametrize(
    ("flags", "message"),
    [([], "pre-shared keys for TLS 1.3"), (["--cluster-encryption=optional"], "--cluster-ca")],
)
def test_a_node_that_cannot_encrypt_does_not_start(flags, message, tmp_path, monkeypatch):
    monkeypatch.setattr(ssl, "HAS_PSK_TLS13", False)
    arguments = ["--distributed", "--advertise=127.0.0.1:9", f"--data-dir={tmp_path}", *flags]
    with pytest.raises(SystemExit, match=message):
        open_store(parse_arguments(arguments))


def test_an_unquoted_off_in_a_yaml_file_turns_encryption_off():
    arguments = parse_arguments(["--distributed", "--cluster-encryption=false"])
    assert arguments.cluster_encryption == "off"
