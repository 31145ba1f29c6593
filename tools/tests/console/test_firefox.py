"""What depends most on the browser works in Firefox too: Back, uploads, downloads and previews."""

import os
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.client import Client
from support.corruption import flip_bit
from support.firefox import Firefox, FirefoxTab, running_firefox
from support.servers import wait_until
from support.signatures import ADMIN
from tools.tests.console.pages import console_host
from tools.tests.console.samples import sample_files, see_previews

pytestmark = pytest.mark.heavy

DOWNLOAD_END = "browsingContext.downloadEnd"
ESCAPE = "\ue00c"  # WebDriver's code for that key


@pytest.fixture(scope="module")
def firefox(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Firefox]:
    with running_firefox(tmp_path_factory.mktemp("firefox")) as running:
        yield running


@pytest.fixture
def open_docs(firefox: Firefox, docs_server, root: Client):
    """A function that opens the bucket docs. The test fails if a script has a bug."""
    tabs = []

    def open_tab(host: str = "") -> FirefoxTab:
        tab = FirefoxTab(firefox, f"http://{host or console_host(docs_server)}/#/docs/")
        tabs.append(tab)
        tab.sign_in(*ADMIN[1:])
        tab.see("Upload")
        return tab

    firefox.events.clear()
    yield open_tab
    for tab in tabs:
        tab.call("browsingContext.close")
    # Firefox also logs the errors that the console has shown to the user.
    logged = [entry["text"] for entry in firefox.received("log.entryAdded")]
    assert not [text for text in logged if text.startswith(("TypeError", "ReferenceError"))]


def downloaded(firefox: Firefox, name: str) -> Path:
    """Wait for a download. Until it is complete, the file is empty."""
    path = firefox.downloads / name
    wait_until(lambda: path.exists() and path.stat().st_size)
    return path


def test_back_after_signing_out_revives_no_session(open_docs, docs_server, root):
    root.put("payroll").ok()
    tab = open_docs()
    tab.see("payroll")
    tab.open(f"http://{root.host}/_zs3/health")
    tab.open(f"http://{console_host(docs_server)}/")
    tab.see("docs")
    with tab.loading():
        tab.click("Sign out")
    with tab.loading():
        tab.call("browsingContext.traverseHistory", delta=-2)
    tab.wait("window.signin?.hidden === false")
    assert tab.run("location.hash") == "#/docs/" and "payroll" not in tab.text()
    assert ADMIN[1] not in tab.run("JSON.stringify([sessionStorage, credentials])")


def test_small_and_multipart_uploads_arrive_without_added_headers(open_docs, root, tmp_path):
    files = {"é 1.txt": b"text", "large": os.urandom(9 * 2**20)}
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    tab = open_docs()
    tab.choose_files("$('file-input')", *(tmp_path / name for name in files))
    tab.see("Uploaded: 2 files in docs/ (é 1.txt, large).")
    for name, content in files.items():
        stored = root.get(name).ok()
        assert stored.body == content and "cache-control" not in stored.headers
    assert root.head("é 1.txt").headers["content-type"] == "text/plain; charset=utf-8"


def test_escape_cancels_an_upload(open_docs, proxy, tmp_path):
    (tmp_path / "a").write_bytes(b"new")
    tab = open_docs(proxy.host)
    held = proxy.add("delay", "PUT")
    tab.choose_files("$('file-input')", tmp_path / "a")
    held.wait()
    tab.type(ESCAPE)
    tab.see("Canceled.\nUnknown whether uploaded: 1 file.\ndocs/a")


def test_a_file_and_an_archive_are_downloaded(open_docs, firefox, root):
    files = {"f/small": b"small", "f/large": os.urandom(5 * 2**20), "f/empty/": b""}
    for key, content in (files | {"é 1.bin": b"alone"}).items():
        root.put(key, content).ok()
    tab = open_docs()
    for name in ("é 1.bin", "f"):
        tab.select(name)
        tab.click("Download")
        tab.see(f"Sent to your downloads: {'f.zip' if name == 'f' else 'docs/'}")
        tab.click("Clear")
    assert downloaded(firefox, "é 1.bin").read_bytes() == b"alone"
    with zipfile.ZipFile(downloaded(firefox, "f.zip")) as archive:
        assert {name: archive.read(name) for name in archive.namelist()} == files


def test_a_large_download_is_left_to_the_browser(open_docs, firefox, docs_server):
    with open(Path(docs_server.data_dir, "docs", "huge"), "wb") as file:
        file.truncate(65 * 2**20)
    tab = open_docs()
    tab.select("huge")
    tab.click("Download")
    tab.see("Started downloading: docs/huge.")
    assert downloaded(firefox, "huge").stat().st_size == 65 * 2**20


def put_rotten(server, root: Client, size: int) -> None:
    """Store a corrupted file, whose download the server breaks off near its end."""
    root.put("rotten", bytes(size)).ok()
    flip_bit(Path(server.data_dir, "docs", "rotten"))


@pytest.mark.parametrize("names", ["rotten", "rotten other"], ids=["alone", "archive"])
def test_a_download_that_breaks_off_is_not_saved(open_docs, firefox, docs_server, root, names):
    put_rotten(docs_server, root, 3 * 2**20)
    root.put("other").ok()
    tab = open_docs()
    for name in names.split():
        tab.select(name)
    tab.click("Download")
    tab.see("docs/rotten: The object's file is corrupted")
    assert not firefox.received(DOWNLOAD_END)


def test_a_large_download_that_breaks_off_is_not_complete(open_docs, firefox, docs_server, root):
    put_rotten(docs_server, root, 65 * 2**20)
    tab = open_docs()
    tab.select("rotten")
    tab.click("Download")
    # On a busy machine, the console's own check can already reach the end.
    wait_until(lambda: firefox.received(DOWNLOAD_END) or "is corrupted" in tab.text())
    assert "complete" not in [download["status"] for download in firefox.received(DOWNLOAD_END)]


def test_files_without_a_content_type_have_previews(open_docs, root):
    tab = open_docs()
    for name, content in sample_files(tab).items():
        root.put(name, content).ok()
    tab.run("reloadView()")
    see_previews(tab)
