"""`zs3 status` understands the reports of earlier releases, as it must during an upgrade."""

import http.server
import json
import threading

import pytest

from releases import RELEASES
from support.servers import ACL, run_zs3
from tools.tests.commands.earlier_reports import REPORTS

RECORDED = json.loads(REPORTS.read_text())


@pytest.fixture
def port(name):
    """The port of a server that responds with a recorded report."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            body = json.dumps(RECORDED[name]).encode()
            self.send_response(200)
            self.send_header("content-type", "application/json")
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_):
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server.server_port
        server.shutdown()


@pytest.mark.parametrize("name", RECORDED)
def test_the_status_shows_the_report_of_an_earlier_release(port, name):
    version, kind = name.split()
    done = run_zs3("status", f"--port={port}", ACL)
    assert done.stderr == "" and f"zs3 {version} at " in done.stdout
    assert ("2 of 2 online" if kind == "cluster" else "cache: ") in done.stdout
    assert done.returncode == (0 if "Nothing needs attention" in done.stdout else 1)


def test_the_reports_of_the_last_release_have_been_recorded():
    last = next(iter(RELEASES))
    assert {f"{last} standalone", f"{last} cluster"} <= RECORDED.keys()
