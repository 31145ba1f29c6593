"""The page "Status" shows every fact that `zs3 status` shows."""

import contextlib
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from ports import reserve_port
from support.browser import Browser, Tab
from support.servers import ACL, Server
from support.signatures import ADMIN
from tools.tests.commands.earlier_reports import REPORTS
from tools.tests.console.situations import OWN_RULE, set_rules
from zs3_tools.commands.status import all_problems, screen_lines

pytestmark = pytest.mark.slow

DAY = 86400
LATER = 4_000_000_000
QUEUE = {"online": True, "queued": 1, "rejected": 1, "lost": 1, "oldest_seconds": 60}
# What a server reports only after faults, or with further options and commands.
RARE_SECTIONS = {
    "certificate": {"expires": LATER},
    "verification": dict.fromkeys(
        ("finished", "intact", "corrupted", "repaired", "unreadable", "unchecked", "edited"), 1
    ),
    "backup": {"destinations": [{"directory": "/mnt", "finished": DAY, "failure": ""}]},
    "lifecycle": [{"bucket": "docs", "last_run": "2026-01-01", "finished": True}],
}
RARE_MIRROR = QUEUE | {
    **dict.fromkeys(("same", "differences", "unreadable", "only_on_target", "saved"), 1),
    **{f"{kind}_buckets": ["docs"] for kind in ("archived", "unversioned", "other")},
    "last_resync": DAY,
}
ENCRYPTION = {"required": True, "encrypted": ["b"], "clear_text": ["c"]}
RARE_CLUSTER = {"zones": {"survives_loss": False, "reasons": ["why"], "names": [""]}}
LOST = {"objects": [{"bucket": "b", "key": "k", "version_id": "v"}], "truncated": True}


def variants(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield copies of a report in which one number, text or flag differs, with its path."""
    if isinstance(value, dict):
        for name, part in value.items():
            for place, changed in variants(part, f"{path}/{name}"):
                yield place, value | {name: changed}
    elif isinstance(value, list):
        for at, part in enumerate(value):
            for place, changed in variants(part, f"{path}/{at}"):
                yield place, [*value[:at], changed, *value[at + 1 :]]
    elif isinstance(value, bool):
        yield path, not value
    elif isinstance(value, str):
        yield path, f"x{value}"
    elif value is not None:
        yield path, value // 2 if value > DAY else value + 2 * DAY


def screen(report: dict[str, Any]) -> str:
    """Return what the command prints, without the distances from now."""
    added = {"url": "https://zs3.test", "reachable": True, "problems": all_problems(report)}
    return re.sub(
        r"\((in |counted )?[\d,]+ \w+( ago)?\)", "", "\n".join(screen_lines(report | added))
    )


def omitted_facts(tab: Tab, report: dict[str, Any]) -> list[str]:
    """Return the fields that change the command's output, but not the page."""
    shown = {path: each for path, each in variants(report) if screen(each) != screen(report)}
    assert len(shown) > 30
    first, *pages = tab.run(f"""{json.dumps([report, *shown.values()])}.map((report) => {{
        renderStatus(report);
        return $("status-page").textContent.replace(/Updated.*?:\\d\\d:\\d\\d/, "");
    }})""")
    return [path for path, page in zip(shown, pages, strict=True) if page == first]


@pytest.mark.heavy
def test_each_field_of_a_servers_status_is_on_the_page(tab: Tab, tmp_path: Path) -> None:
    flags = (
        "--extension=usage,mirror,events",
        "--bucket=docs",
        "--evict=cache=1M",
        f"--mirror=http://alice:secret@127.0.0.1:{reserve_port()}",
        f"--events=http://127.0.0.1:{reserve_port()}/",
    )
    with (
        Server(ACL, *flags, data=tmp_path / "data") as server,
        contextlib.closing(server.client("docs")) as root,
    ):
        report = json.loads(root.request("GET", "/_zs3/status").body)
    report["eviction"]["buckets"]["cache"] |= {"bytes": 1, "evictions": 1, "unused_seconds": 60}
    report["usage"]["buckets"]["docs"] = {"bytes": 1, "objects": 1, "quota": 9}
    assert omitted_facts(tab, report) == []
    rare = report | RARE_SECTIONS | {"mirror": report["mirror"] | RARE_MIRROR}
    assert omitted_facts(tab, rare) == []


def test_each_field_of_a_clusters_status_is_on_the_page(tab: Tab) -> None:
    report = [each for each in json.loads(REPORTS.read_text()).values() if each["cluster"]][-1]
    assert omitted_facts(tab, report) == []
    report["cluster"] |= RARE_CLUSTER
    report["cluster"]["nodes"][0]["encryption"] = ENCRYPTION | {
        "expires": LATER,
        "ca_expires": LATER,
    }
    report["lost"] = LOST | {"unreachable_nodes": ["b"]}
    assert omitted_facts(tab, report) == []


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("option", "fact"),
    [("--read-only", "Clients cannot change anything"), ("--no-fsync", "a power failure can lose")],
)
def test_the_page_has_options_unapplied_rules_and_all_buckets(
    browser: Browser, tmp_path: Path, option: str, fact: str
) -> None:
    names = [f"bucket-{number}" for number in range(25)]
    with (
        Server(ACL, f"--bucket=docs,{','.join(names)}", data=tmp_path / "data") as server,
        contextlib.closing(server.client("docs")) as root,
    ):
        set_rules(root, OWN_RULE)
    with Server(ACL, "--extension=usage", option, data=tmp_path / "data") as server:
        tab = Tab(browser, f"http://127.0.0.1:{server.port}/#status")
        tab.sign_in(*ADMIN[1:])
        tab.see(fact)
        for text in (*names, "Never applied"):
            assert text in tab.text()
