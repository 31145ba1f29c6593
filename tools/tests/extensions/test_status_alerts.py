"""Each problem of `zs3 status` raises one alert with the manual's key, until its remedy.

A story is a generator. It yields once its servers have started, once it has caused a problem, and
once it has applied the remedy. Prometheus's rules are then evaluated on the three real scrapes.
"""

import ast
import base64
import contextlib
import datetime
import json
import re
import signal

import pytest
import trustme

from ports import reserve_port
from support.corruption import flip_bit
from support.docs import read
from support.servers import HERE, NODE, Server, distributed, run_zs3, wait_for_peers, wait_until
from support.signatures import ADMIN
from support.webhooks import Receiver
from tools.tests.extensions.alert_rules import check_rules, needs_promtool, rule_test

PHASE_MINUTES = 75  # longer than any rule's `for`
MONITOR_ROLE = re.search(r'echo "(\S+):monitor:', read("docs/guides/deployment.md"))[1]
CREDENTIALS = f"{':'.join(ADMIN)}\n{MONITOR_ROLE}:monitor:monitor-secret\n"
ADMIN_URL = f"http://{ADMIN[1]}:{ADMIN[2]}@127.0.0.1"


class Site(contextlib.ExitStack):
    """The servers that Prometheus scrapes. They share a credentials file, and have `photos`."""

    def __init__(self, top):
        super().__init__()
        self.top = top
        self.data = top / "data"
        self.servers = []
        self.credentials = top / "credentials"
        self.credentials.write_text(CREDENTIALS)

    def start(self, *options, data="data", command="server", credentials=None, disk=""):
        options = "--bucket=photos", "--workers=1", "--host=127.0.0.1", *options
        environment = {"ZS3_ACL_FILE": str(credentials or self.credentials)}
        server = Server(
            *options,
            data=self.top / data,
            environment=environment,
            command=command,
            prelude=disk + NODE,
        )
        self.servers.append(self.enter_context(server))
        self.s3 = self.enter_context(contextlib.closing(server.client("photos")))
        return server

    def start_cluster(self, *options):
        for name in "123":
            self.start(*options, *distributed(self.servers), "--gossip-interval-ms=200", data=name)
        wait_for_peers(self.servers)

    def stop(self):
        self.servers.pop().stop()

    def reload(self):
        self.servers[-1].process.send_signal(signal.SIGHUP)

    def wait_for_problems(self, wanted):
        """Wait until each server's status has problems in exactly these sections."""

        def has_them(server):
            return {
                name for name, part in sections_of(server).items() if part["problems"]
            } == wanted

        wait_until(lambda: all(map(has_them, self.servers)), 60)

    def scrape(self):
        """Return the value of each series."""
        values = {}
        given = {"authorization": "Basic " + base64.b64encode(b"monitor:monitor-secret").decode()}
        for server in self.servers:
            with contextlib.closing(server.client()) as client:
                page = client.unsigned("GET", "/_zs3/metrics", given).ok().body.decode()
            assert "photos" not in page
            page = re.sub(',?server="[^"]*"', "", page)  # the port changes with each start
            for name, labels, value in re.findall(r"(?m)^(\w+){(.*)} (\S+)$", page):
                series = f'{name}{{job="zs3",instance="{server.data.name}",{labels}}}'
                values[series] = float(value)
        return values


def sections_of(server):
    """Return the parts of a server's status that can have problems."""
    with contextlib.closing(server.client()) as client:
        report = json.loads(client.request("GET", "/_zs3/status").ok().body)
    parts = {"server": report, **report}
    return {
        name: part for name, part in parts.items() if isinstance(part, dict) and "problems" in part
    }


# --- Stories ---


def failed_reload(site):
    site.start()
    yield
    site.credentials.write_text(f"{CREDENTIALS}a line without colons\n")
    site.reload()
    yield
    site.credentials.write_text(CREDENTIALS)
    site.reload()
    yield


def forgotten_extension(site):
    """The server starts without the extension that knows the stored access keys."""
    server = site.start()
    options = "--bucket=photos", f"--port={server.port}", f"--acl={':'.join(ADMIN)}"
    assert run_zs3("users", "add", "app", *options).returncode == 0
    yield
    site.stop()
    site.start("--extension=metrics", command="")
    yield
    site.stop()
    site.start("--extension=metrics,users", command="")
    yield


def corrupted_accounts(site):
    server = site.start()
    options = "--bucket=photos", f"--port={server.port}", f"--acl={':'.join(ADMIN)}"
    assert run_zs3("users", "add", "app", *options).returncode == 0
    yield
    path = site.data / ".users/accounts.json"
    intact = path.read_bytes()
    path.write_bytes(intact[:20])
    yield
    path.write_bytes(intact)
    yield


def failed_backup(site):
    site.start()
    yield
    command = "backup", str(site.top / "usb"), f"--data-dir={site.data}"
    assert run_zs3(*command).returncode == 2
    yield
    (site.top / "usb").mkdir()
    assert run_zs3(*command).returncode == 0
    yield


def expiring_certificate(site):
    def issue(days_left):
        end = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days_left)
        dates = {"not_before": end - datetime.timedelta(90), "not_after": end}
        certificate = trustme.CA().issue_cert("localhost", **dates)
        certificate.private_key_and_cert_chain_pem.write_to_path(site.top / "new.pem")
        (site.top / "new.pem").replace(site.top / "zs3.pem")

    issue(80)
    site.start("--extension=https", f"--certificate={site.top}/zs3.pem")
    for days_left in (2, 80):
        yield
        issue(days_left)
        site.reload()
    yield


def offline_node(site):
    site.start_cluster()
    yield
    port = site.servers[-1].port
    site.stop()
    yield
    site.start(*distributed(site.servers), f"--port={port}", data="3")
    yield


def node_with_a_revoked_key(site):
    site.start_cluster()
    yield
    outdated = site.top / "outdated"
    outdated.write_text(f"{CREDENTIALS}read-write@photos:leaked:the-leaked-secret\n")
    port = site.servers[-1].port
    site.stop()
    site.start(*distributed(site.servers), f"--port={port}", data="3", credentials=outdated)

    def reports_only_the_key(server):  # at first, it also reports that the node is offline
        return all("revoked key" in text for text in sections_of(server)["cluster"]["problems"])

    wait_until(lambda: all(map(reports_only_the_key, site.servers)), 60)
    yield
    outdated.write_text(CREDENTIALS)
    site.reload()
    yield


def failing_receiver(site):
    receiver = site.enter_context(Receiver())
    site.callback(receiver.shutdown)
    site.start(f"--events=http://127.0.0.1:{receiver.server_port}/hook")
    yield
    receiver.status = 503
    site.s3.put("cat").ok()
    yield
    receiver.status = 200
    yield


def eviction_beyond_the_disk(site):
    for size in ("1M", "9000T", "1M"):
        site.start("--extension=eviction", f"--evict=photos={size}")
        yield
        site.stop()


def start_target(site, port):
    options = f"--acl={':'.join(ADMIN)}", f"--port={port}", "--workers=1"
    return site.enter_context(Server(*options, data=site.top / "target"))


def offline_target(site):
    port = reserve_port()
    target = start_target(site, port)
    site.start("--extension=mirror", f"--mirror={ADMIN_URL}:{port}")
    yield
    target.stop()
    site.s3.put("cat").ok()
    yield
    start_target(site, port)
    yield


def objects_only_on_the_target(site):
    target = start_target(site, 0)
    options = "--extension=mirror", f"--mirror={ADMIN_URL}:{target.port}"
    server = site.start(*options)
    site.s3.put("cat", b"meow").ok()
    wait_until(lambda: sections_of(server)["mirror"]["caught_up"])
    yield
    site.stop()
    (site.data / "photos/cat").unlink()
    site.start(*options)
    yield
    site.stop()
    restore = run_zs3(
        "restore", f"{ADMIN_URL}:{target.port}", f"--data-dir={site.data}", "--overwrite"
    )
    assert restore.returncode == 0, restore.stderr
    site.start(*options)
    yield


def fill_and_empty(site):
    yield
    site.s3.put("cat", bytes(1024)).ok()
    yield
    site.s3.delete("cat").ok()
    yield


def full_quota(site):
    site.start("--quota=photos=1K")
    yield from fill_and_empty(site)


def full_quota_in_a_cluster(site):
    site.start_cluster("--quota=photos=1K")
    yield from fill_and_empty(site)


def corrupted_object(site):
    site.start()
    site.s3.put("cat", b"meow").ok()
    yield
    flip_bit(site.data / "photos/cat")
    assert run_zs3("verify", f"--data-dir={site.data}").returncode == 1
    yield
    site.s3.put("cat", b"meow").ok()
    assert run_zs3("verify", f"--data-dir={site.data}").returncode == 0
    yield


# A story -> the section of the status that reports its problem, and its only alert.
STORIES = {
    forgotten_extension: ("server", "Zs3NeedsAttention"),
    failed_reload: ("server", "Zs3NeedsAttention"),
    corrupted_accounts: ("accounts", "Zs3NeedsAttention"),
    failed_backup: ("backup", "Zs3BackupFailing"),
    expiring_certificate: ("certificate", "Zs3CertificateExpiring"),
    offline_node: ("cluster", "Zs3NodeOffline"),
    node_with_a_revoked_key: ("cluster", "Zs3ClusterNeedsAttention"),
    failing_receiver: ("events", "Zs3EventsBehind"),
    eviction_beyond_the_disk: ("eviction", "Zs3EvictionFailing"),
    offline_target: ("mirror", "Zs3MirrorFailing"),
    objects_only_on_the_target: ("mirror", "Zs3NeedsAttention"),
    full_quota: ("usage", "Zs3NeedsAttention"),
    full_quota_in_a_cluster: ("usage", "Zs3ClusterNeedsAttention"),
    corrupted_object: ("verification", "Zs3ObjectsCorrupted"),
}
NEVER_A_PROBLEM = {"cloud_headers", "disk", "startup_files", "users"}


def as_series(scrapes):
    """Let each scrape last PHASE_MINUTES. Whatever waits in a queue gets older meanwhile."""
    series = {}
    for name in {name for scrape in scrapes for name in scrape}:
        phases = []
        for value in (scrape.get(name) for scrape in scrapes):
            growth = 60 if value and "events_lag_seconds" in name else 0
            is_missing = value is None
            phases.append(
                f"stale _x{PHASE_MINUTES - 1}"
                if is_missing
                else f"{value:f}+{growth}x{PHASE_MINUTES - 1}"
            )
        series[name] = " ".join(phases)
    return series


@pytest.mark.slow
@pytest.mark.heavy_after_first
@needs_promtool
@pytest.mark.parametrize("story", STORIES)
def test_a_problem_raises_one_alert_until_its_remedy(story, tmp_path):
    section, alert = STORIES[story]
    scrapes = []
    with Site(tmp_path) as site:
        for wanted, _ in zip((set(), {section}, set()), story(site), strict=False):
            site.wait_for_problems(wanted)
            scrapes.append(site.scrape())
    alerts = {PHASE_MINUTES - 1: [], 2 * PHASE_MINUTES - 1: [alert], 2 * PHASE_MINUTES + 1: []}
    alerts[3 * PHASE_MINUTES - 1] = []
    ignored = "Zs3DiskNearlyFull"  # it depends on this machine
    check_rules([rule_test(as_series(scrapes), alerts, ignored)], tmp_path)


FULL_DISK = """
import os
os.statvfs = lambda _: os.statvfs_result((4096, 4096, 1000, 0, 0, 0, 0, 0, {flags}, 255))
"""


@pytest.mark.slow
@pytest.mark.heavy_after_first
@needs_promtool
@pytest.mark.parametrize(
    ("flags", "options", "alerts"),
    [
        ("os.ST_RDONLY", ["--read-only"], []),
        ("os.ST_RDONLY", [], ["Zs3NeedsAttention"]),
        ("0", [], ["Zs3DiskNearlyFull"]),
    ],
)
def test_a_full_disk_alerts_unless_it_is_read_only_on_purpose(flags, options, alerts, tmp_path):
    with Site(tmp_path) as site:
        (site.data / "photos").mkdir(parents=True)
        site.start("--extension=metrics", *options, command="", disk=FULL_DISK.format(flags=flags))
        site.wait_for_problems({"server"} if alerts else set())
        series = as_series([site.scrape()])
    assert series['minio_node_drive_free_bytes{job="zs3",instance="data",}'].startswith("0.")
    check_rules([rule_test(series, {20: alerts})], tmp_path)


def sections_in_the_source():
    """Yield the names that extensions add to the status, also if that needs their options."""
    for path in HERE.glob("tools/extensions/**/*.py"):
        for function in ast.parse(path.read_text("utf-8")).body:
            if "step(REPORTED)" in map(ast.unparse, getattr(function, "decorator_list", ())):
                yield from re.findall(r"return \{'(\w+)':", ast.unparse(function))


def test_each_section_of_the_status_has_a_story(tmp_path):
    with Site(tmp_path) as site:
        site.start()
        report = json.loads(site.s3.request("GET", "/_zs3/status").ok().body)
    sections = {name for name, part in report.items() if part is None or isinstance(part, dict)}
    sections |= {"server", *sections_in_the_source()}
    assert sections == {section for section, _ in STORIES.values()} | NEVER_A_PROBLEM
