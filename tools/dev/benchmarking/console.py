"""Time a ZIP download, a deletion and an Undo of small files in the web console, in Chromium.

    build/python3.15/bin/python tools/dev/benchmarking/console.py

It needs the packages of the tests. Each run has a new server with flushing and a versioned bucket.
The user selects either the folder, or all files in it. A time lasts from the click until the
archive has been saved, or the list has been reloaded. The table has the median of the runs.
Its column CPU is Chromium's CPU time, which depends less on what else the machine does.
"""

import argparse
import contextlib
import os
import statistics
import sys
import tempfile
import time
import zipfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarking.launcher import REPOSITORY
from support.browser import Browser, Tab, named, running_chromium
from support.servers import ACL, Server
from support.signatures import ADMIN

FILE_BYTES = 2048
MAX_SECONDS = 600
VERSIONING = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"

type Result = tuple[float, float, int]  # seconds, CPU seconds and requests


def fill(server: Server, count: int) -> None:
    with contextlib.closing(server.client("docs")) as s3, ThreadPoolExecutor(4) as pool:
        s3.on_bucket("PUT").ok()
        s3.on_bucket("PUT", "versioning", VERSIONING).ok()
        list(pool.map(lambda at: s3.put(f"f/{at}", os.urandom(FILE_BYTES)).ok(), range(count)))


def cpu_seconds(browser: Browser) -> float:
    processes = browser.call("SystemInfo.getProcessInfo")["processInfo"]
    return float(sum(process["cpuTime"] for process in processes))


def measure(browser: Browser, tab: Tab, button: str, is_done: Callable[[], object]) -> Result:
    """Click a button, and wait for its result. Raises RuntimeError."""
    place = tab.place(named(button))
    requests = tab.run("startedRequests")
    cpu = cpu_seconds(browser)
    began = time.perf_counter()
    tab.press_at(place)
    while not is_done():
        if time.perf_counter() - began > MAX_SECONDS:
            raise RuntimeError(f"{button} has not finished: {tab.text()}")
        time.sleep(0.05)
    seconds = time.perf_counter() - began
    return seconds, cpu_seconds(browser) - cpu, tab.run("startedRequests") - requests


def run(browser: Browser, script: Path, count: int, is_folder: bool) -> dict[str, Result]:
    """Download, delete and restore a number of files. Raises RuntimeError."""
    with (
        tempfile.TemporaryDirectory() as folder,
        Server(ACL, "--workers=1", "--fsync", data=Path(folder, "data"), script=script) as server,
    ):
        fill(server, count)
        tab = Tab(browser, f"http://127.0.0.1:{server.port}/#/docs/{'' if is_folder else 'f/'}")
        tab.call("Network.disable")  # its events would slow down each request
        tab.sign_in(*ADMIN[1:])
        shown = "1 folder" if is_folder else f"{count:,} files"
        tab.see(shown)
        tab.key("a", modifiers=2)  # Ctrl
        saving = {"behavior": "allow", "downloadPath": folder}
        browser.call("Browser.setDownloadBehavior", **saving, **tab.context)
        archive = Path(folder, "f.zip")
        is_empty = "$('note').checkVisibility() && !document.querySelector('progress')"
        is_full = f"$('count').textContent.startsWith('{shown}')"
        results = {
            "ZIP": measure(browser, tab, "Download", lambda: tab.run("true") and archive.exists()),
            "Delete": measure(browser, tab, "Delete", lambda: tab.run(is_empty)),
            "Undo": measure(browser, tab, "Undo", lambda: tab.run(is_full)),
        }
        browser.call("Target.disposeBrowserContext", **tab.context)
        with zipfile.ZipFile(archive) as saved:
            if len(saved.namelist()) != count or saved.testzip():
                raise RuntimeError("the archive is incomplete")
        return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, nargs="+", default=[150, 1500])
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--script", type=Path, default=REPOSITORY / "zs3.py", help="another zs3.py")
    options = parser.parse_args()
    print(f"{'Files':>6}  {'Selected':10}{'Action':8}{'Seconds':>8}{'CPU':>8}{'Requests':>10}")
    with running_chromium(Path(tempfile.mkdtemp())) as browser:
        for count in options.files:
            for selected in ("folder", "files"):
                arguments = browser, options.script, count, selected == "folder"
                runs = [run(*arguments) for _ in range(options.runs)]
                for action in runs[0]:
                    columns = zip(*(each[action] for each in runs), strict=True)
                    seconds, cpu, requests = map(statistics.median, columns)
                    row = f"{count:6}  {selected:10}{action:8}"
                    print(f"{row}{seconds:8.2f}{cpu:8.2f}{requests:10.0f}", flush=True)


if __name__ == "__main__":
    main()
