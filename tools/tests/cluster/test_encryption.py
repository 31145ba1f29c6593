"""The extension cluster-tls, with real processes."""

import codecs
import concurrent.futures
import contextlib
import itertools
import re
import shutil
import socket
import ssl
import subprocess
import threading
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import trustme

from certificates import NODE_NAME, Authority
from cluster import ROOT, Client, Cluster, wait_until
from support.commands import ZS3
from zs3_tools.program.arguments import parse_arguments
from zs3_tools.program.extensions import find_extension

pytestmark = pytest.mark.slow

FLAGS = ("--gossip-interval-ms=500",)
SECONDS = 90


def is_complete(cluster):
    return wait_until(lambda: all(node.ping().get("complete") for node in cluster.nodes), SECONDS)


def logs(node, text):
    return wait_until(lambda: text in node.log.read_text(), SECONDS)


def reports(node, text):
    return wait_until(lambda: text in str(node.ping().get("problems")), SECONDS)


def restart(node):
    node.kill()
    node.start()


def status(node):
    command = [*ZS3, "status", f"--port={node.port}"]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@contextlib.contextmanager
def load(nodes):
    """Upload through these nodes. Provides the acknowledged objects and the failed requests."""
    written = {}
    failures = []
    stop = threading.Event()

    def upload(node):
        client = Client(node, SECONDS)
        for number in itertools.takewhile(lambda _: not stop.wait(0.05), itertools.count()):
            path = f"/bucket/secret-key-{node.index}-{id(stop)}-{number}"
            body = f"secret-content {path}".encode() * (1, 500)[number % 2]
            if (answer := client.call("PUT", path, body)).status == 200:
                written[path] = body
            else:
                failures.append(answer)

    with concurrent.futures.ThreadPoolExecutor() as pool:
        uploads = [pool.submit(upload, node) for node in nodes]
        try:
            assert wait_until(lambda: len(written) > 5, SECONDS)
            yield written, failures
        finally:
            stop.set()
    for each in uploads:
        each.result()


def assert_has(node, written):
    client = Client(node, SECONDS)
    assert {path: client.call("GET", path).body for path in written} == written


@pytest.fixture(scope="module")
def shared():
    with Cluster(3, flags=FLAGS, encryption="required") as cluster:
        Client(cluster.nodes[0]).retry("PUT", "/bucket")
        yield cluster
    assert not cluster.violations


@pytest.fixture
def cluster(shared):
    """Three encrypted nodes. A test may change the last node."""
    assert is_complete(shared)
    for node in shared.nodes:
        node.log.write_text("")
    yield shared
    node = shared.nodes[2]
    node.encryption = "required"
    shared.authority.issue(node.certificate)
    restart(node)


@pytest.mark.heavy
def test_a_capture_under_load_and_during_a_repair():
    cluster = Cluster(3, flags=FLAGS, encryption="required")
    cluster.network.capture = []
    with cluster:
        Client(cluster.nodes[0]).retry("PUT", "/bucket")
        with load(cluster.nodes[:2]) as (written, _):
            cluster.nodes[2].replace_disk()
            cluster.nodes[2].start()
            assert wait_until(lambda: len(cluster.nodes[2].blocks()) > 10, SECONDS)
        assert is_complete(cluster)
        assert_has(cluster.nodes[2], written)
    streams = [stream.data for stream in cluster.network.capture]
    for text in b"secret-key", b"secret-content", b"/_zs3/":
        assert not any(text in data for data in streams)


@pytest.mark.heavy
def test_status_shows_the_links_and_the_certificates(cluster):
    assert wait_until(lambda: status(cluster.nodes[0]).returncode == 0, SECONDS)
    rows = re.findall(r"required +\d{4}-\d\d-\d\d +2 of 2 +none", status(cluster.nodes[0]).stdout)
    assert len(rows) == 3


@pytest.mark.heavy
@pytest.mark.parametrize("flaw", ["foreign", "expired", "misnamed"])
def test_a_node_with_a_bad_certificate_is_rejected_and_both_sides_say_why(cluster, tmp_path, flaw):
    good, _, bad = cluster.nodes
    bad.kill()
    if flaw == "foreign":
        Authority(tmp_path / "ca.pem").issue(bad.certificate)
        cause = "it is not from the CA in --cluster-ca"
    elif flaw == "expired":
        cluster.authority.issue(bad.certificate, days=-1)
        cause = "it has expired"
    else:
        cluster.authority.issue(bad.certificate, name="example.com")
        cause = f"it lacks the subjectAltName {NODE_NAME}"
    bad.start()
    assert reports(good, f"this node rejects the other node's certificate: {cause}")
    assert logs(
        good, f"with {bad.address}: this node rejects the other node's certificate: {cause}"
    )
    assert reports(bad, f"unusable cluster certificate: {cause}")
    assert logs(bad, "the other node rejects this node's certificate")
    assert Client(bad, SECONDS).call("PUT", "/bucket/key").status == 503
    assert Client(good, SECONDS).call("PUT", "/bucket/key").status == 200
    cluster.authority.issue(bad.certificate)  # without a restart
    assert is_complete(cluster)


@pytest.mark.heavy
def test_a_node_without_a_certificate_is_rejected_and_gets_no_clear_text(cluster):
    good, _, plain = cluster.nodes
    plain.kill()
    plain.encryption = ""
    cluster.network.capture = streams = []
    plain.start()
    assert logs(plain, "it requires --cluster-certificate and --cluster-ca")
    assert reports(good, "the other node runs without --cluster-certificate")
    assert Client(good, SECONDS).call("PUT", "/bucket/secret", b"secret" * 1000).status == 200
    assert Client(plain, SECONDS).call("GET", "/bucket/secret").status == 503
    cluster.network.capture = None
    sent = [data for sender, data in streams if sender != plain.index]
    assert sent
    assert not any(b"secret" in data or b"x-zs3-" in data for data in sent)


@pytest.mark.heavy
def test_a_client_without_a_certificate_cannot_send_messages(cluster):
    context = ssl.create_default_context(cafile=cluster.authority.path)
    with (
        socket.create_connection(("127.0.0.1", cluster.nodes[0].port), SECONDS) as plain,
        context.wrap_socket(plain, server_hostname=NODE_NAME) as secured,
        pytest.raises(ssl.SSLError, match="CERTIFICATE_REQUIRED"),
    ):
        secured.recv(1)


@pytest.mark.heavy
def test_a_certificate_that_only_one_side_would_accept_is_not_loaded(cluster):
    cluster.authority.issue(cluster.nodes[2].certificate, name="*.zs3.invalid")
    assert reports(cluster.nodes[2], "still uses its previous cluster certificate")
    assert logs(cluster.nodes[2], "it lacks the subjectAltName")


@pytest.mark.heavy
def test_the_status_warns_before_an_intermediate_certificate_expires(cluster, monkeypatch):
    monkeypatch.setattr(trustme, "DEFAULT_EXPIRY", datetime.now(UTC) + timedelta(29))
    intermediate = cluster.authority.issuer.create_child_ca()
    monkeypatch.undo()
    chain = intermediate.issue_cert(NODE_NAME).private_key_and_cert_chain_pem
    chain.write_to_path(cluster.nodes[2].certificate)
    assert reports(cluster.nodes[0], "has a cluster certificate that expires on")


@pytest.mark.heavy
def test_the_status_warns_about_a_certificate_after_a_byte_order_mark(cluster):
    issued = cluster.authority.issuer.issue_cert(
        NODE_NAME, not_after=datetime.now(UTC) + timedelta(29)
    )
    chain = issued.cert_chain_pems[0].bytes() + cluster.authority.issuer.cert_pem.bytes()
    content = codecs.BOM_UTF8 + chain + issued.private_key_pem.bytes()
    cluster.nodes[2].certificate.write_bytes(content)
    assert reports(cluster.nodes[0], "has a cluster certificate that expires on")


@pytest.mark.heavy
def test_a_new_certificate_is_used_without_a_restart_unless_it_is_unusable(cluster, tmp_path):
    node = cluster.nodes[2]
    cluster.authority.issue(node.certificate, days=29)
    assert reports(cluster.nodes[0], "has a cluster certificate that expires on")
    Authority(tmp_path / "ca.pem").issue(node.certificate)
    assert reports(node, "still uses its previous cluster certificate")
    restart(cluster.nodes[1])  # so that it needs new connections
    assert is_complete(cluster)
    cluster.authority.issue(node.certificate, days=31)
    assert wait_until(lambda: not cluster.nodes[0].ping()["problems"], SECONDS)


def test_a_slow_reload_does_not_bring_back_a_ca_that_was_removed(tmp_path, monkeypatch):
    api = parse_arguments(["--extension=cluster-tls"]).api
    extension = api.modules[find_extension("cluster-tls")]
    old = Authority(tmp_path / "old.pem")
    new = Authority(tmp_path / "new.pem")
    trusted = tmp_path / "ca.pem"
    trusted.write_bytes(old.path.read_bytes() + new.path.read_bytes())
    old.issue(tmp_path / "node.pem")
    files = extension["Files"](
        extension["CheckedCertificate"](f"{tmp_path}/node.pem"), str(trusted)
    )
    other_connection = threading.Thread(target=files.current)

    def remove_the_old_ca(_identity):
        monkeypatch.undo()
        shutil.copy(new.path, trusted)
        other_connection.start()
        other_connection.join(1)
        return ""

    # This is the last step of a reload, so the files have been read.
    monkeypatch.setattr(extension["Identity"], "_handshake_with_itself", remove_the_old_ca)
    new.issue(tmp_path / "node.pem")
    files.current()
    other_connection.join()
    assert len(files.current().server.get_ca_certs()) == 1


@pytest.mark.heavy
def test_a_connection_ends_in_time_even_if_it_always_has_another_request(tmp_path):
    """Or a node whose CA was removed could stay connected."""
    Authority(tmp_path / "ca.pem").issue(tmp_path / "node.pem")
    for name in "https.py", "cluster_tls.py":
        source = (ROOT / "tools/extensions" / name).read_text()
        (tmp_path / name).write_text(source.replace("LINK_SECONDS = 60.0", "LINK_SECONDS = 1.0"))
    files = [f"--cluster-certificate={tmp_path}/node.pem", f"--cluster-ca={tmp_path}/ca.pem"]
    context = ssl.create_default_context(cafile=tmp_path / "ca.pem")
    context.load_cert_chain(tmp_path / "node.pem")
    request = b"GET /_zs3/health HTTP/1.1\r\nhost: zs3\r\n\r\n"
    with (
        Cluster(2, flags=[*FLAGS, f"--extension={tmp_path}/cluster_tls.py", *files]) as cluster,
        socket.create_connection(("127.0.0.1", cluster.nodes[0].port), SECONDS) as plain,
        context.wrap_socket(plain, server_hostname=NODE_NAME) as secured,
    ):

        def is_closed():
            with contextlib.suppress(OSError):
                secured.sendall(request[5:] + request[:5])
                return not secured.recv(4096)
            return True

        secured.sendall(request[:5])
        assert not is_closed()
        assert wait_until(is_closed, SECONDS)
        assert is_complete(cluster)  # nodes replace their connections before that


@pytest.mark.heavy
@pytest.mark.parametrize(("before", "after"), [("", "required"), ("required", "")])
def test_a_cluster_adds_or_removes_certificates_under_load_without_clear_text(before, after):
    cluster = Cluster(3, flags=FLAGS, encryption=before)
    cluster.network.capture = streams = []
    with cluster:
        Client(cluster.nodes[0]).retry("PUT", "/bucket")
        everything = {}
        for encryption, node in itertools.product(("optional", after), cluster.nodes):
            cluster.authority.issue(node.certificate)
            node.encryption = encryption
            with load([other for other in cluster.nodes if other is not node]) as (
                written,
                failures,
            ):
                restart(node)
                assert is_complete(cluster)
            assert not failures
            everything |= written
        assert not any(b"secret-" in data for _, data in streams)
        assert_has(cluster.nodes[0], everything)
        assert wait_until(lambda: not cluster.nodes[0].ping()["problems"], SECONDS)


@pytest.mark.heavy
def test_the_commands_of_the_guide_make_usable_certificates(tmp_path):
    guide = (ROOT / "docs/cluster/reference.md").read_text()
    [commands] = re.findall(r"```sh\n(openssl req.*?)```", guide, re.DOTALL)
    subprocess.run(["sh", "-ec", commands], cwd=tmp_path, check=True, capture_output=True)
    files = [f"--cluster-certificate={tmp_path}/node.pem,{tmp_path}/node.key"]
    flags = [*FLAGS, "--extension=cluster-tls", *files, f"--cluster-ca={tmp_path}/ca.pem"]
    with Cluster(2, flags=flags) as cluster:
        assert is_complete(cluster)
        assert cluster.nodes[0].ping()["nodes"][0]["encryption"]["encrypted"]
        assert "--certificate" not in cluster.nodes[0].log.read_text()


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("flag", "message"),
    [
        ("--cluster-ca=", "needs --cluster-certificate and --cluster-ca"),
        ("--cluster-ca=missing.pem", "cannot use --cluster-ca: No such file"),
        (f"--cluster-ca={Path(__file__)}", "it has no certificate in PEM format"),
        ("--cluster-encryption=no", "is not required, optional or off"),
        ("--discover", "--discover sends clear text"),
    ],
    ids=["no CA", "missing CA", "malformed CA", "unknown mode", "discovery"],
)
def test_a_node_does_not_start_with_a_wrong_option(tmp_path, flag, message):
    Authority(tmp_path / "ca.pem").issue(tmp_path / "node.pem")
    command = [*ZS3, "--distributed", "--port=0"]
    command += ["--extension=cluster-tls", "--cluster-certificate=node.pem", "--cluster-ca=ca.pem"]
    done = subprocess.run(
        [*command, flag], cwd=tmp_path, capture_output=True, text=True, check=False, timeout=SECONDS
    )
    assert done.returncode
    assert message in done.stderr
