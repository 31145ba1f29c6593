"""Every action of the web console, with every identity and kind of bucket, keeps laws.py."""

import contextlib
import itertools
import random
import re
from collections.abc import Iterator
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

import zs3
from support.boto import raw_client
from support.browser import Browser, Tab
from support.client import Client
from support.docs import read
from support.releases import RELEASES, unpack
from support.servers import ACL, Server
from support.signatures import ADMIN
from tools.tests.console.actions import ACTIONS
from tools.tests.console.caching_proxy import caching_proxy, requested_targets, visitors_view
from tools.tests.console.laws import Scenario, run_scenario, violations
from tools.tests.console.pages import console_host
from tools.tests.console.situations import EVICT, EXPIRED, IDENTITIES, KINDS, RIVALS, UNVERSIONED

EXTENSIONS = "users,object-lock"
SAMPLE_SIZE = 20


def has_place(action: str, kind: str) -> bool:
    """Return whether a kind of bucket has the versions or deleted files that an action needs."""
    return "?" not in ACTIONS[action].place or kind not in UNVERSIONED


def rivals_of(action: str) -> tuple[str, ...]:
    """Return the other clients that change something on which an action depends."""
    if action in ("existing folder", "existing bucket", "add a user"):
        return ()
    if action in ("new folder", "new bucket"):
        return ("overwrites",)
    if action in ("versioning", "days", "public access"):
        return ("publishes", "suspends", "reconfigures")
    is_into_folder = "open/" in ACTIONS[action].names or action == "delete a bucket"
    return tuple(rival for rival in RIVALS if is_into_folder or rival != "reconfigures")


def all_scenarios() -> Iterator[Scenario]:
    choose = random.Random(1).choice
    for action in ACTIONS:
        kinds = [kind for kind in KINDS if has_place(action, kind)]
        yield from (Scenario(action, "admin", kind) for kind in kinds)
        if "?" in ACTIONS[action].place or action in ("upload", "rename", "undo"):
            identities = ("admin", "writer") if "restore" in action else ("admin",)
            yield from itertools.starmap(Scenario, itertools.product([action], identities, EXPIRED))
        for identity in IDENTITIES[1:]:
            # An append-only key needs versioning, and may not copy tags.
            unfit = ("evicting", "another tool") if identity.startswith("append-only") else ()
            yield Scenario(action, identity, choose([each for each in kinds if each not in unfit]))
        for rival, moment in itertools.product(rivals_of(action), ("list", "dialog")):
            for kind in set(kinds).intersection(RIVALS[rival][1]):
                yield Scenario(action, "admin", kind, rival, moment)


SCENARIOS = sorted(all_scenarios())
SAMPLE = random.Random(1).sample(SCENARIOS, SAMPLE_SIZE)
BEHIND_PROXY = [
    Scenario("replace", "admin", "public"),
    Scenario("rename", "admin", "another tool"),
    Scenario("public access", "admin", "public"),
    *random.Random(2).sample(SCENARIOS, 2 * SAMPLE_SIZE),
]


@pytest.fixture(scope="module")
def shared_tab(chromium: Browser, server: zs3.RunningServer) -> Tab:
    return Tab(chromium, server.url)


@pytest.fixture(scope="module")
def servers() -> Iterator[dict[bool, zs3.RunningServer]]:
    """Two servers, by whether their bucket docs evicts."""
    options = {"acl": ACL.removeprefix("--acl="), "extension": EXTENSIONS}
    with zs3.start(**options) as ordinary, zs3.start(**options, evict=EVICT) as evicting:
        yield {False: ordinary, True: evicting}


@pytest.mark.slow
@pytest.mark.parametrize(
    "scenario",
    [
        pytest.param(each, id=str(each), marks=() if each in SAMPLE else pytest.mark.heavy)
        for each in SCENARIOS
    ],
)
def test_an_action_keeps_the_laws(
    scenario: Scenario, browser: Browser, shared_tab: Tab, servers: dict, tmp_path: Path
) -> None:
    server = servers[scenario.kind == "evicting"]
    server.reset()
    with contextlib.closing(raw_client(server, "docs", ADMIN)) as root:
        trial = run_scenario(scenario, shared_tab, root, tmp_path, server.advance)
    assert not violations(trial), (trial.questions, trial.errors)
    is_for_all = scenario.action in ("upload", "replace", "rename", "drag", "delete")
    if scenario.identity in ("writer", "read-write") and is_for_all:
        assert trial, "the page does not offer the action"
    lacks_days = scenario.action == "days" and scenario.kind in ("another tool", *UNVERSIONED)
    if scenario.identity == "admin" and not lacks_days:
        assert trial or scenario.moment == "list", "the page does not offer the action"


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize("scenario", BEHIND_PROXY, ids=str)
def test_behind_a_cache_an_action_keeps_the_laws_and_leaves_visitors_alone(
    scenario: Scenario, browser: Browser, shared_tab: Tab, servers: dict, tmp_path: Path
) -> None:
    server = servers[scenario.kind == "evicting"]
    server.reset()
    with (
        contextlib.closing(raw_client(server, "docs", ADMIN)) as root,
        caching_proxy(tmp_path, console_host(server)) as proxy,
    ):
        trial = run_scenario(scenario, shared_tab, root, tmp_path, server.advance, proxy)
        for target in requested_targets(browser, proxy) | {"/docs/a", "/docs/new", "/docs/gone"}:
            assert visitors_view(proxy, target) == visitors_view(root.host, target), target
        assert shared_tab.run("location.host") == proxy and any((tmp_path / "cache").iterdir())
    assert not violations(trial), (trial.questions, trial.errors)


@pytest.mark.slow
def test_the_documented_cache_settings_keep_signed_requests_apart(
    root: Client, docs_server: zs3.RunningServer, tmp_path: Path
) -> None:
    settings = re.findall(r"```nginx\n(.*?)```", read("docs/guides/https.md"), re.S)[1]
    root.put("open", b"x", x_amz_acl="public-read").ok()
    root.put("private", b"x").ok()
    with caching_proxy(tmp_path, root.host, settings) as proxy:
        s3 = docs_server.client(endpoint_url=f"http://{proxy}")
        urlopen(Request(f"http://{proxy}/docs/open", method="HEAD")).close()
        for key in ("open", "private") * 2:
            s3.head_object(Bucket="docs", Key=key)
            assert s3.get_object(Bucket="docs", Key=key)["Body"].read() == b"x"
            assert visitors_view(proxy, f"/docs/{key}") == visitors_view(root.host, f"/docs/{key}")


@pytest.fixture(scope="module")
def old_release(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The zs3.py of an earlier release, beside its extensions."""
    folder = tmp_path_factory.mktemp("release")
    paths = ("zs3.py", "tools/extensions", "tools/_minio", "tools/_shared")
    unpack(RELEASES[request.param], folder, *paths)
    return folder / "zs3.py"


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("old_release", "law", "scenario"),
    [
        ("1.16.0", 1, Scenario("existing bucket", "admin", "versioned")),
        ("1.16.0", 1, Scenario("replace", "admin", "private files")),
        ("1.16.0", 1, Scenario("delete permanently", "admin", "versioned", "rolls back", "list")),
        ("1.16.0", 1, Scenario("rename", "admin", "evicting")),
        ("1.16.0", 1, Scenario("drag", "admin", "another tool")),
        ("1.16.0", 2, Scenario("delete", "admin", "another tool")),
        ("1.16.0", 2, Scenario("public access", "admin", "blocked")),
        ("1.16.0", 3, Scenario("rename", "read-write", "plain")),
        ("1.16.0", 3, Scenario("delete a bucket", "admin", "another tool")),
        ("1.17.0", 1, Scenario("replace", "admin", "public files")),
        ("1.17.0", 1, Scenario("restore a version", "admin", "public files")),
        ("1.17.0", 1, Scenario("rename", "admin", "public files")),
        ("1.17.0", 1, Scenario("undo", "admin", "public files")),
        ("1.17.0", 1, Scenario("restore a deleted file", "admin", "past date")),
        ("1.17.0", 1, Scenario("upload", "admin", "past date")),
    ],
    ids=str,
    indirect=["old_release"],
)
def test_the_console_of_an_earlier_release_breaks_a_law(
    law: int, scenario: Scenario, old_release: Path, shared_tab: Tab, tmp_path: Path
) -> None:
    options = [ACL, f"--extension={EXTENSIONS}", "--workers=1"]
    options += [f"--evict={EVICT}"] if scenario.kind == "evicting" else []
    with (
        Server(*options, data=tmp_path / "data", script=old_release) as server,
        contextlib.closing(server.client("docs")) as root,
    ):
        assert law in dict(violations(run_scenario(scenario, shared_tab, root, tmp_path)))
