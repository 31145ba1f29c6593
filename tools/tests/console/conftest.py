"""Servers, Chromium and signed-in tabs for the tests of the web console."""

import contextlib
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import zs3
from support.boto import raw_client
from support.browser import Browser, Tab, running_chromium
from support.client import Client
from support.signatures import ADMIN
from tools.tests.console.faulty_proxy import FaultyProxy, faulty_proxy
from tools.tests.console.pages import console_host
from tools.tests.console.visits import Visit


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The data directory of `server`."""
    folder = tmp_path_factory.mktemp("console")
    yield folder
    shutil.rmtree(folder)


@pytest.fixture(scope="module")
def server(data: Path) -> Iterator[zs3.RunningServer]:
    with zs3.start(bucket="photos", data_dir=data) as running:
        yield running


@pytest.fixture
def versioned() -> Iterator[zs3.RunningServer]:
    """A server whose bucket `photos` is versioned, with a user for each role."""
    acl = "admin:ANN:first,writer:WIM:second,reader:BOB:third"
    with zs3.start(acl=acl, bucket="photos") as server:
        enabled = {"Status": "Enabled"}
        server.client().put_bucket_versioning(Bucket="photos", VersioningConfiguration=enabled)
        yield server


@pytest.fixture(scope="session")
def shared_chromium(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with running_chromium(tmp_path_factory.mktemp("profile")) as browser:
        yield browser


@pytest.fixture(scope="module")
def chromium(shared_chromium: Browser) -> Iterator[Browser]:
    """Chromium, without the tabs of other test files. Starting it again would take seconds."""
    yield shared_chromium
    for context in shared_chromium.call("Target.getBrowserContexts")["browserContextIds"]:
        shared_chromium.call("Target.disposeBrowserContext", browserContextId=context)


@pytest.fixture(scope="module")
def first_tab(chromium: Browser, server: zs3.RunningServer) -> Tab:
    return Tab(chromium, server.url)


@pytest.fixture
def browser(chromium: Browser) -> Iterator[Browser]:
    """Chromium. The test fails if a script logs a message or throws an exception."""
    chromium.events.clear()
    yield chromium
    messages = [
        event["params"]
        for event in chromium.events
        if event["method"] in ("Runtime.consoleAPICalled", "Runtime.exceptionThrown")
        or (event["method"] == "Log.entryAdded" and event["params"]["entry"]["source"] != "network")
    ]
    assert not messages


@pytest.fixture
def s3(server: zs3.RunningServer) -> Any:
    """A boto3 client; the bucket `photos` is empty."""
    server.reset()
    return server.client()


@pytest.fixture
def tab(browser: Browser, first_tab: Tab, s3: Any) -> Tab:
    """The console, after signing in."""
    # Until it is left, the previous test's page may still finish signing in.
    first_tab.run("addEventListener('pagehide', () => sessionStorage.clear())")
    first_tab.run("history.replaceState(null, '', '/')")
    first_tab.reload()
    first_tab.sign_in()
    first_tab.see("photos")
    return first_tab


@pytest.fixture
def phone(tab: Tab) -> Iterator[Tab]:
    """The console on a phone: the window is narrow, and fingers tap."""
    screen = {"width": 375, "height": 667, "deviceScaleFactor": 1, "mobile": True}
    tab.call("Emulation.setDeviceMetricsOverride", **screen)
    tab.call("Emulation.setTouchEmulationEnabled", enabled=True)
    tab.is_phone = True
    tab.reload()
    tab.see("photos")
    yield tab
    tab.is_phone = False
    tab.call("Emulation.setTouchEmulationEnabled", enabled=False)
    tab.call("Emulation.clearDeviceMetricsOverride")


@pytest.fixture(scope="module")
def docs_server() -> Iterator[zs3.RunningServer]:
    """A server with users, Object Lock, the bucket docs, and the evicting bucket cache."""
    options = {"acl": ":".join(ADMIN), "extension": "users,object-lock", "evict": "cache=10M"}
    with zs3.start(bucket="docs", **options) as running:
        yield running


@pytest.fixture
def root(docs_server: zs3.RunningServer) -> Iterator[Client]:
    """An admin's client for the empty bucket docs."""
    docs_server.reset()
    with contextlib.closing(raw_client(docs_server, "docs", ADMIN)) as client:
        yield client


@pytest.fixture
def visit(browser: Browser, first_tab: Tab, root: Client) -> Any:
    """A function that opens a place of `docs_server`, as an admin or another identity."""
    return lambda *arguments: Visit(first_tab, root, *arguments)


@pytest.fixture
def proxy(docs_server: zs3.RunningServer, root: Client) -> Iterator[FaultyProxy]:
    """A proxy in front of `docs_server`, to which a test adds faults."""
    with faulty_proxy(console_host(docs_server)) as running:
        yield running


@pytest.fixture
def visit_by_proxy(browser: Browser, first_tab: Tab, root: Client, proxy: FaultyProxy) -> Any:
    """Like `visit`, but through `proxy`."""
    return lambda *arguments: Visit(first_tab, root, *arguments, proxy=proxy.host)
