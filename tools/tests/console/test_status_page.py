"""The status page of the web console, in headless Chromium."""

import contextlib
import os
import time
from pathlib import Path

import pytest

from ports import reserve_port
from support.browser import Browser, Tab
from support.corruption import find_file, flip_bit
from support.eviction import copy_in
from support.servers import (
    ACL,
    CHANGED,
    NODE,
    Server,
    distributed,
    run_zs3,
    wait_for_peers,
    wait_until,
)
from support.signatures import ADMIN, READER
from support.usage import PATIENT_REPORTS
from tools.tests.console.situations import set_versioning

pytestmark = pytest.mark.slow

LIMITED = ("admin@photos", "LIMITED", "limited-secret")
MARKUP = "<img src=x onerror=alert(1)>"
SCREENS = {
    "desktop": {"width": 1280, "height": 800, "mobile": False},
    "phone": {"width": 360, "height": 740, "mobile": True},
}


def signed_in(
    browser: Browser,
    server: Server,
    credential: tuple[str, str, str] = ADMIN,
    screen: str = "desktop",
) -> Tab:
    tab = Tab(browser, f"http://127.0.0.1:{server.port}/")
    tab.call("Emulation.setDeviceMetricsOverride", deviceScaleFactor=1, **SCREENS[screen])
    tab.is_phone = screen == "phone"
    tab.call("Emulation.setTouchEmulationEnabled", enabled=tab.is_phone)
    tab.sign_in(*credential[1:])
    return tab


def refresh_until(tab: Tab, text: str) -> None:
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        tab.see("attention")
        if text in tab.text():
            return
        tab.click("Refresh")
    raise AssertionError(f"no {text!r} in {tab.text()}")


def fits(tab: Tab, screen: str) -> bool:
    return tab.run("document.documentElement.scrollWidth") <= SCREENS[screen]["width"]


@pytest.mark.heavy
@pytest.mark.parametrize("screen", SCREENS)
def test_an_admin_sees_sizes_facts_and_problems(
    browser: Browser, tmp_path: Path, screen: str
) -> None:
    flags = (
        ACL,
        "--extension=usage,mirror,events",
        f"--bucket=photos,{'b' * 63}",
        f"--mirror=http://alice:hunter2@127.0.0.1:{reserve_port()}",
        f"--events=http://127.0.0.1:{reserve_port()}/",
    )
    with Server(*flags, data=tmp_path / "data", prelude=CHANGED.format(PATIENT_REPORTS)) as server:
        with contextlib.closing(server.client("photos")) as s3:
            s3.put(MARKUP, bytes(1500)).ok()
        flip_bit(next((server.data / "photos").iterdir()))
        run_zs3("verify", f"--data-dir={server.data}")
        tab = signed_in(browser, server, screen=screen)
        tab.see("1.5 KiB")
        assert fits(tab, screen)
        tab.click("Status")
        refresh_until(tab, "The mirror is not sending")
        text = tab.text()
        for fact in ("Needs attention", "1.5 KiB, 1 object", "free of", "Failing", "Event notif"):
            assert fact in text
        assert f"photos/{MARKUP}" in text and "hunter2" not in text
        assert fits(tab, screen)
        tab.reload()
        tab.see("Needs attention")
        tab.click("Back")
        tab.see("New bucket")
        assert "Needs attention" not in tab.text()


@pytest.mark.heavy
@pytest.mark.parametrize("credential", [READER, LIMITED], ids=["reader", "limited admin"])
def test_other_users_get_no_status(
    browser: Browser, tmp_path: Path, credential: tuple[str, str, str]
) -> None:
    with Server(f"{ACL},{':'.join(LIMITED)}", "--bucket=photos", data=tmp_path / "data") as server:
        tab = signed_in(browser, server, credential)
        tab.see("1 bucket")
        tab.run("location.hash = '#status'")
        tab.see("The status is unknown")
        assert str(server.data) not in tab.text()
        tab.click("Back")
        tab.see("1 bucket")
        assert "Status" not in tab.text()


@pytest.mark.heavy
def test_an_admin_sees_the_last_backup(browser: Browser, tmp_path: Path) -> None:
    (tmp_path / "backups").mkdir()
    with Server(ACL, "--bucket=photos", data=tmp_path / "data") as server:
        tab = signed_in(browser, server)
        tab.click("Status")
        tab.see("None recorded")
        done = run_zs3("backup", str(tmp_path / "backups"), f"--data-dir={server.data}")
        assert done.returncode == 0, done.stderr
        refresh_until(tab, str(tmp_path / "backups"))
        assert (
            "None recorded" not in tab.text() and "Last successful backup\nNone" not in tab.text()
        )
        assert "Last successful backup" in tab.text()


@pytest.mark.heavy
def test_a_stopped_server_does_not_look_healthy(browser: Browser, tmp_path: Path) -> None:
    with Server(ACL, data=tmp_path / "data") as server:
        tab = signed_in(browser, server)
        tab.click("Status")
        tab.see("Nothing needs attention")
    tab.click("Refresh")
    tab.see("The status is unknown")
    assert "Ready" not in tab.text()


@pytest.mark.heavy
def test_an_admin_can_sign_in_to_learn_that_the_disk_is_gone(
    browser: Browser, tmp_path: Path
) -> None:
    with Server(ACL, data=tmp_path / "data") as server:
        server.data.rename(tmp_path / "moved")
        server.data.mkdir()
        tab = signed_in(browser, server)
        tab.see("Not ready")
        assert "mount" in tab.text()


@pytest.mark.heavy
@pytest.mark.parametrize("screen", SCREENS)
def test_a_cluster_shows_its_nodes(browser: Browser, tmp_path: Path, screen: str) -> None:
    pytest.importorskip("blake3", reason="blake3 is not installed")
    flags = (ACL, "--gossip-interval-ms=200")
    with (
        Server(*flags, *distributed([]), data=tmp_path / "a", prelude=NODE) as first,
        Server(*flags, *distributed([first]), data=tmp_path / "b", prelude=NODE) as second,
    ):
        wait_for_peers([first, second])
        tab = signed_in(browser, first, screen=screen)
        tab.click("Status")
        refresh_until(tab, "2 of 2")
        assert f"Node 127.0.0.1:{first.port} (this node)" in tab.text()
        with contextlib.closing(first.client("photos")) as s3:
            s3.on_bucket("PUT").ok()
            for key in "abc":
                s3.put(key, bytes(5632)).ok()
        refresh_until(tab, "16.5 KiB")
        assert "5.5 KiB" in tab.text() and "None recorded on this node" in tab.text()
        second.kill()
        refresh_until(tab, f"Node 127.0.0.1:{second.port} is offline")
        assert "1 of 2" in tab.text() and fits(tab, screen)


@pytest.mark.heavy
def test_an_admin_sees_what_a_bucket_evicts(browser: Browser, tmp_path: Path) -> None:
    copy_in(tmp_path / "data/clips", 11)
    with Server(ACL, "--evict=clips=1M,empty=1G", data=tmp_path / "data") as server:
        with contextlib.closing(server.client("clips")) as s3:
            s3.get("file10").ok()
            s3.get("missing")
        tab = signed_in(browser, server, screen="phone")
        tab.click("Status")
        refresh_until(tab, "Unused for")
        for text in ("900", "50% of 2 reads", "2 objects", "No reads"):
            assert text in tab.text()
        assert fits(tab, "phone")


@pytest.mark.heavy
def test_the_status_refreshes_by_itself_and_by_its_link(visit_by_proxy, proxy) -> None:
    tab = visit_by_proxy("").tab
    tab.click("Status")
    tab.see("Nothing needs attention")
    offline = proxy.add("cut")
    tab.see("The status is unknown. The server is not responding.")
    assert "Ready" not in tab.text()
    offline.end()
    tab.see("Nothing needs attention")
    proxy.add("delay")
    tab.click("Status")
    tab.see("Asking the server")


@pytest.mark.heavy
def test_a_corrupted_previous_version_is_named_by_its_key(browser: Browser, tmp_path: Path) -> None:
    with Server(ACL, "--bucket=docs", data=tmp_path / "data") as server:
        with contextlib.closing(server.client("docs")) as root:
            set_versioning(root, "Enabled")
            version = root.put("a `b` c", b"previous").ok().headers["x-amz-version-id"]
            root.put("a `b` c", b"current").ok()
            flip_bit(find_file(server.data, b"previous"))
            assert root.get("a `b` c", {"versionId": version}).status == 500
        tab = signed_in(browser, server)
        for _ in ("found by a read", "found by the command"):
            tab.click("Status")
            tab.see(f"docs/a `b` c (version {version})")
            text = tab.text().replace("`b`", "")
            assert ".versions" not in text
            assert "--repair" not in text or "If you have a mirror" in text
            assert "zs3 verify" in text and "`" not in text
            run_zs3("verify", f"--data-dir={server.data}")


@pytest.mark.heavy
def test_a_mirrors_problem_and_last_resync_read_well(browser: Browser, tmp_path: Path) -> None:
    limited = (ACL, "--extension=usage", "--quota=docs=1K", "--bucket=docs")
    with Server(*limited, data=tmp_path / "target") as target:
        url = f"http://{ADMIN[1]}:{ADMIN[2]}@127.0.0.1:{target.port}"
        flags = (ACL, "--bucket=docs", "--extension=mirror", f"--mirror={url}")
        with Server(*flags, data=tmp_path / "data") as server:
            tab = signed_in(browser, server)
            tab.click("Status")
            refresh_until(tab, "caught up")
            assert "or later" not in tab.text()
            with contextlib.closing(server.client("docs")) as root:
                root.put("large", bytes(9999)).ok()
            refresh_until(tab, "The mirror could not send 1 change.")
            assert ".." not in tab.text()
    with Server(*flags, data=tmp_path / "data") as server:
        tab = signed_in(browser, server)
        tab.click("Status")
        tab.see("or later; a resync is pending")


@pytest.mark.heavy
def test_an_outage_of_a_cluster_is_explained_and_ends_without_a_reload(
    browser: Browser, tmp_path: Path
) -> None:
    pytest.importorskip("blake3", reason="blake3 is not installed")

    def start(name: str, *flags: str) -> Server:
        node = Server(ACL, "--gossip-interval-ms=200", *flags, data=tmp_path / name, prelude=NODE)
        return stack.enter_context(node)

    with contextlib.ExitStack() as stack:
        first = start("a", *distributed([]))
        second, third = (start(name, *distributed([first])) for name in "bc")
        wait_for_peers([first, second, third])
        with contextlib.closing(first.client("docs")) as root:
            root.on_bucket("PUT").ok()
            for number in range(40):
                root.put(str(number), os.urandom(5632)).ok()
        uploader = signed_in(browser, first)
        uploader.click("docs")
        watcher = signed_in(browser, first)
        watcher.click("Status")
        refresh_until(watcher, "Nothing needs attention")
        third.kill()
        refresh_until(watcher, "Blocks with too few copies: 40.")
        assert "All can be read" in watcher.text()

        second.kill()
        refresh_until(watcher, "no quorum")
        assert "Blocks with too few copies: at least" in watcher.text()
        assert "All can be read" not in watcher.text()
        uploader.run("void upload([['new', new File(['new'], 'new')]])")
        wait_until(lambda: "Error" in uploader.text(), seconds=90)  # it tries four times
        assert "The cluster has no quorum. Unreachable cluster nodes: 127." in uploader.text()

        late = signed_in(browser, first)
        late.see("Not ready")
        start("b", *distributed([first]), f"--port={second.port}")
        refresh_until(late, "2 of 3")
        late.click("Back")
        late.see("New bucket")
