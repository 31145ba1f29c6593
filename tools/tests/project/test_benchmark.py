"""benchmark.py: its load generators count correctly, and short runs report every row."""

import http.server
import itertools
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, contextmanager
from xml.etree import ElementTree

import pytest

from support.servers import HERE
from zs3_tools.server.storage import listing_caches

if sys.platform != "linux":
    pytest.skip("benchmark.py runs on Linux", allow_module_level=True)

from benchmarking import reports
from benchmarking.load import GENERATORS
from benchmarking.servers import Server
from benchmarking.workloads import Runner, choose_plan, signed_request

OLD = f"old={HERE / 'zs3.py'}"


def needs(program):
    return pytest.mark.skipif(not shutil.which(program), reason=f"{program} is not installed")


each_generator = pytest.mark.parametrize(
    "generator", ["built-in", pytest.param("wrk", marks=needs("wrk"))]
)


def benchmark(*arguments):
    command = [sys.executable, HERE / "benchmark.py", "--rounds=1", "--seconds=0.05", *arguments]
    return subprocess.run(command, check=False, capture_output=True, text=True)


def output_of(*arguments):
    done = benchmark(*arguments)
    assert done.returncode == 0, done.stderr
    assert not re.search("failed|not measured", done.stderr), done.stderr
    return done.stdout


@pytest.mark.heavy
def test_the_lone_file_gets_a_column_without_the_workloads_that_it_lacks():
    output = output_of("zs3-lone", "--workloads=start*,objects 1KB c1,version*,bytecodes")
    assert "zs3.py alone" in output
    assert "START" in output and "GET 1KB c1" in output
    assert not re.search("installed|VERSIONS|bytecodes", output)


class RecordingServer(http.server.ThreadingHTTPServer):
    request_queue_size = 64


@contextmanager
def serving(handler):
    with RecordingServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield server.server_address
        finally:
            server.shutdown()


def recording_server(seen, delay=0):
    """Return a server that records GET /NUMBER, and rejects every fourth number."""

    class Handler(http.server.BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self):
            number = int(self.path[1:])
            seen.append(number)
            time.sleep(delay)
            self.send_response_only(200 if number % 4 else 503)
            self.send_header("Content-Length", "0")
            self.end_headers()

    return serving(Handler)


def numbered_requests(count):
    return [[b"GET /%d HTTP/1.1\r\nHost: test\r\n\r\n" % number] for number in range(count)]


@each_generator
@pytest.mark.parametrize("nodes", [1, 3])
def test_each_request_is_sent_once_and_only_successes_count(generator, nodes):
    seen = [[] for _ in range(nodes)]
    with ExitStack() as stack:
        addresses = [stack.enter_context(recording_server(numbers)) for numbers in seen]
        outcome = GENERATORS[generator](addresses, numbered_requests(100), 8, 60)
    assert all(seen)
    assert sorted(number for numbers in seen for number in numbers) == list(range(100))
    assert sorted(outcome.sent) == list(range(100))
    assert outcome.successes == 75


@each_generator
def test_sending_stops_in_time_and_outstanding_responses_count(generator):
    seen = []
    with recording_server(seen, delay=0.05) as address:
        outcome = GENERATORS[generator]([address], numbered_requests(1000), 4, 0.2)
    assert 0 < len(seen) <= 4 * 5
    assert sorted(outcome.sent) == sorted(seen)
    assert outcome.successes == sum(number % 4 != 0 for number in seen)
    assert outcome.seconds >= 0.2
    assert outcome.latency(0.5) >= 0.05


def test_requests_for_one_object_have_different_signatures(tmp_path):
    server = Server("other=http://127.0.0.1:1,access,secret", tmp_path)
    heads = [signed_request(server, "GET", "/bucket/key")[0] for _ in range(100)]
    assert len({re.search(rb"Signature=(\w+)", head)[1] for head in heads}) == 100


def listing_server(listings, workers):
    """Return a server whose workers take connections in turn, and record (worker, page, time)."""
    turns = itertools.cycle(range(workers))

    class Handler(http.server.BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def handle(self):
            self.worker = next(turns)
            super().handle()

        def respond(self, body=b""):
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            self.send_response_only(200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def do_GET(self):
            listings.append((self.worker, self.path, time.monotonic()))
            self.respond(b"<Key>" * 100 + b"<Version>" * 2)

        do_HEAD = do_PUT = respond

    return serving(Handler)


@pytest.mark.parametrize("workload", ["list 100 c1", "versions 2 c1"])
def test_every_worker_has_time_to_cache_a_repeated_listing(workload, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "sync", lambda: None)  # it would hold up the other tests
    listings = []
    with listing_server(listings, workers=4) as (host, port):
        server = Server(f"other=http://{host}:{port},access,secret", tmp_path)
        list(Runner(server, choose_plan("comparison"), "built-in", 0.01).run(workload))
    _, timed_page, _ = listings[-1]
    for number in range(4):
        times = [when for worker, page, when in listings if (worker, page) == (number, timed_page)]
        assert max(times) - min(times) > listing_caches.RACY_SECONDS


def test_markdown_has_medians_and_puts_clusters_in_rows_of_their_own():
    rates = {"zs3": [1000, 3000, 2000], "garage": [4000, 4000, 1000], "zs3-cluster": [50, 60, 70]}
    cells = {name: [{"rate": rate} for rate in values] for name, values in rates.items()}
    lines = reports.markdown({"GET 1KB c50": cells}, list(rates)).splitlines()
    assert lines[0] == "| Workload | Unit | zs3 | garage | zs3 / garage |"
    assert lines[2] == "| GET 1 KB, 50 connections | requests/s | 2,000 | 4,000 | 0.50 |"
    assert lines[3] == "| Three nodes, GET 1 KB, 50 connections | requests/s | 60.0 |  |  |"


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["zs3", "--workloads=lsit*"], "no workload matches 'lsit*'"),
        (["zs3", "--rounds=0"], "must be greater than zero"),
        (["zs3", "--picture=missing/chart.svg"], "does not exist"),
        (["zs3", "zs3"], "a different name"),
        (["old=missing.py"], "is not a file"),
        (["unheard-of"], "unknown server"),
    ],
)
def test_a_bad_argument_is_reported_before_anything_runs(arguments, message):
    done = benchmark(*arguments)
    assert done.returncode == 2
    assert message in done.stderr


@pytest.mark.heavy
@each_generator
def test_benchmark_prints_the_ratios_of_two_versions(generator):
    workloads = "objects 1KB c8*,list 2K c1,bytecodes"
    output = output_of("zs3", OLD, f"--generator={generator}", f"--workloads={workloads}")
    assert f"Load generator: {generator}." in output
    ratios = output.partition("zs3 / old")[2]
    for row in ("PUT 1KB c8", "GET 1KB c8", "DELETE 1KB c8", "GET 1KB c8 close", "LIST 2K c1"):
        assert ratios.count(f"\n{row}  ") == 1
    assert re.search(r"\nLIST +- .* 1 ±0% +-\n", ratios)


@pytest.mark.heavy
def test_the_order_of_the_names_favors_neither_of_two_equal_servers():
    done = benchmark("zs3", OLD, "--workloads=objects 1KB c1")
    assert re.findall(r"(?m)^round .* (\w+)$", done.stderr) == ["zs3", "old", "old", "zs3"]
    peaks = done.stdout.partition(reports.TITLES["peak"])[2]
    first, second = map(float, re.search(r"PUT 1KB c1 +([\d.]+) \S+ +([\d.]+)", peaks).groups())
    assert first == pytest.approx(second, rel=0.03)


@pytest.mark.heavy
def test_the_comparison_has_the_same_rows_in_its_table_and_its_chart(tmp_path):
    chart = tmp_path / "chart.svg"
    options = ["--workloads=comparison", "--markdown", f"--picture={chart}"]
    output = output_of("zs3", "zs3-cluster", *options)
    labels = re.findall(r"^\| (.+?) \| \S+ \| [\d,.]+(?:\\\*)? \|$", output, re.MULTILINE)
    assert labels == [
        "PUT 1 KB, 50 connections",
        "GET 1 KB, 50 connections",
        "HEAD 1 KB, 50 connections",
        "OVERWRITE 1 KB, 50 connections",
        "GET of a missing key, 50 connections",
        "LIST of 100 keys, 8 connections",
        "LIST of 20 folders with 5 keys each, 8 connections",
        "COPY 1 KB, 8 connections",
        "New metadata for 64 MB, 1 connection",
        "LIST of 600 versions, 1 connection (first)",
        "LIST of 600 versions, 1 connection",
        "Versioned overwrite 1 KB, 8 connections",
        "DELETE that adds a marker, 8 connections",
        "DeleteObjects of 500 versions, 1 connection",
        "PUT 1 MB, 8 connections",
        "GET 1 MB, 8 connections (first)",
        "GET 1 MB, 8 connections",
        "PUT 8 MB with CRC64NVME, 2 connections",
        "PUT 8 MB with CRC32C, 2 connections",
        "Startup",
        "Startup of the installed command",
        "Idle memory",
        "Three nodes, PUT 1 KB, 50 connections",
        "Three nodes, GET 1 KB, 50 connections",
        "Three nodes, PUT 16 KB, 16 connections",
        "Three nodes, GET 16 KB, 16 connections",
    ]
    assert [text.text for text in ElementTree.parse(chart).findall("*[@class='title']")] == labels
    assert re.search(r"\n- zs3 \(zs3 [\d.]+\): flushes each write", output)


@pytest.mark.heavy
@pytest.mark.parametrize(
    "name",
    [
        "zs3-app",
        pytest.param("minio", marks=needs("minio")),
        pytest.param("minio-app", marks=[needs("minio"), needs("mc")]),
        pytest.param("garage", marks=needs("garage")),
        pytest.param("garage-cluster", marks=needs("garage")),
    ],
)
def test_another_server_is_set_up_and_measured(name):
    assert re.search(r"\nLIST 100 c8 +\d", output_of(name, "--workloads=list 100 c8"))


@pytest.mark.heavy
@pytest.mark.skipif(not shutil.which("mc"), reason="MinIO's client is not installed")
def test_benchmark_times_a_session_with_a_real_client():
    output = output_of("zs3-fsync", "--workloads=mc 64MB")
    for row in ("UPLOAD 64MB", "COPY 64MB", "DOWNLOAD 64MB", "UPLOAD 125 x", "DELETE 127 objects"):
        assert re.search(rf"\n{row}.* [\d.]+ ±0%\n", output)
    assert "flushes each write" in output


@pytest.mark.heavy
def test_benchmark_times_a_full_listing_in_both_states():
    output = output_of("zs3-no-fsync", "--workloads=listing 2K-uploads")
    for state in ("idle", "in use"):
        assert re.search(rf"\nLISTING 2K-uploads {state} +[\d.]+ ±0%\n", output)


@pytest.mark.heavy
def test_benchmark_times_each_kind_of_client_in_a_crowd():
    output = output_of("zs3", "--workloads=crowd c20")
    for row in ("upload", "slowest first upload", "health check", "slowest health check"):
        assert re.search(rf"\nCROWD {row} c20 +[\d.]+ ±0%\n", output)


@pytest.mark.heavy
def test_ctrl_c_cleans_up_without_a_traceback(tmp_path):
    with subprocess.Popen(
        [sys.executable, HERE / "benchmark.py", "--seconds=0.5", "--workloads=list 100 c8", "zs3"],
        env=os.environ | {"TMPDIR": str(tmp_path)},
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as process:
        assert any("round 1" in line for line in process.stderr)
        os.killpg(process.pid, signal.SIGINT)
        assert "Traceback" not in process.stderr.read()
    assert process.returncode == 130 and not os.listdir(tmp_path)
