"""Try an action of the web console, and compare the server's states with three laws.

1. An action changes only what it names. It never publishes a file, or shortens a file's life,
   without saying so first.
2. What the page says is true.
3. A button that is shown works, or explains why it cannot before it changes anything.
"""

import re
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple

from support.browser import Tab
from support.client import Client
from tools.tests.console import situations
from tools.tests.console.actions import ACTIONS, EVERY_KIND, FILES, UPLOADED, Hidden, User
from tools.tests.console.pages import open_console, rows
from tools.tests.console.situations import OTHER_STATEMENTS, RIVAL_CONTENT, RIVALS
from tools.tests.console.snapshots import Snapshot, take_snapshot

SAYS_PUBLIC = r"(?i)anyone (can|will be able to) read|has become public"
SAYS_PERMANENT = r"cannot be undone|permanently"
SAYS_EVICTION = "least recently used"
# The actions that add a file to the list on which the user sees the badge "Public".
ADDING = ("upload", "drop on a folder", "new folder", "restore a deleted file")
DELETING = ("delete", "delete permanently", "delete a bucket")


class Scenario(NamedTuple):
    action: str
    identity: str
    kind: str
    rival: str = ""
    moment: str = ""  # the rival acts after the "list" or the first "dialog" has opened

    def __str__(self) -> str:
        return ", ".join(filter(None, self))


@dataclass
class Trial:
    """What has happened in a scenario."""

    scenario: Scenario
    before: Snapshot  # after the other client has acted
    after: Snapshot = None
    badge: str = ""  # when the user started
    questions: list[str] = field(default_factory=list)
    known: int = 0  # how many of the questions came before the other client acted
    errors: list[str] = field(default_factory=list)
    notes: str = ""
    has_rival_acted: bool = False
    was_checked: bool = False
    final_badge: str = ""
    final_rows: list[str] = field(default_factory=list)
    final_place: str = ""

    def says(self, pattern: str) -> bool:
        """Return whether the page has said something before the change."""
        return bool(re.search(pattern, "\n".join([*self.questions, self.notes])))


def run_scenario(
    scenario: Scenario,
    tab: Tab,
    root: Client,
    files: Path,
    advance: Callable | None = None,
    proxy: str = "",
) -> Trial | None:
    """Try a scenario on an empty server. Returns None if the page does not offer the action.

    `advance` moves the server's clock, and `proxy` is the host at which the user opens the page.
    """
    action = ACTIONS[scenario.action]
    situations.create_buckets(root, scenario.kind, advance)
    for name in ("a", "new"):
        (files / name).write_bytes(situations.padded(UPLOADED, scenario.kind) + b" " * 9)
    _, access, secret = situations.create_identity(root, scenario.identity)
    open_console(tab, f"http://{proxy or root.host}/#/{action.place}", access, secret)
    if tab.run("Boolean(document.querySelector('dialog, .problem'))"):
        return None  # the user may not list this place
    trial = Trial(scenario, take_snapshot(root), badge=tab.run("$('badge').innerText"))

    def let_rival_act(moment: str) -> None:
        if moment == scenario.moment and not trial.has_rival_acted:
            RIVALS[scenario.rival][0](root, action.target)
            trial.before = take_snapshot(root)
            trial.has_rival_acted = True
            trial.known = len(trial.questions)

    def on_dialog(text: str) -> None:
        (trial.errors if text.startswith("Error") else trial.questions).append(text)
        if not trial.errors:
            let_rival_act("dialog")

    let_rival_act("list")
    user = User(tab, files, on_dialog)
    try:
        action.run(user)
    except Hidden:
        return None
    user.agree()
    trial.after = take_snapshot(root)
    trial.notes = user.notes
    trial.was_checked = user.was_checked
    trial.final_badge = tab.run("$('badge').innerText")
    trial.final_rows = rows(tab)
    trial.final_place = tab.run("location.hash")
    return trial


def changed_names(trial: Trial) -> set[str]:
    """Return the files and the bucket:settings that differ."""
    before, after = trial.before, trial.after
    names = before.histories.keys() | after.histories.keys()
    settings = before.settings.keys() | after.settings.keys()
    files = {name for name in names if before.histories.get(name) != after.histories.get(name)}
    return files | {
        ":".join(key) for key in settings if before.settings.get(key) != after.settings.get(key)
    }


def lost_contents(trial: Trial) -> set[str]:
    lost = trial.before.contents() - trial.after.contents()
    return {content for content in lost if not content.startswith("the folder")}


# --- Law 1 ---


def unnamed_changes(trial: Trial) -> Iterator[str]:
    action = trial.scenario.action
    for name in changed_names(trial):
        is_named = any(fnmatchcase(name, each) for each in ACTIONS[action].names.split())
        if not (is_named or (trial.says(SAYS_EVICTION) and name not in trial.after.histories)):
            yield f"{name} has changed"
    if action == "new bucket" and "fresh" in trial.before.buckets() and changed_names(trial):
        yield "an existing bucket has changed"
    if action == "rename onto a folder" and changed_names(trial) and not trial.says("exists"):
        yield "two folders were merged"
    if "docs" in trial.after.buckets():
        for statement in trial.before.statements("docs"):
            if statement in OTHER_STATEMENTS and statement not in trial.after.statements("docs"):
                yield f"a statement is gone: {statement}"
        for rule in trial.before.rules("docs"):
            if "<Prefix>open/" in rule and rule not in trial.after.rules("docs"):
                yield f"a rule is gone: {rule}"
    for name in trial.after.current_versions() if action in DELETING else ():
        if trial.after.content(name) != trial.before.content(name):
            yield f"deleting has made a version of {name} current"


def unannounced_publications(trial: Trial) -> Iterator[str]:
    scenario, before, after = trial.scenario, trial.before, trial.after
    published = after.public_contents() - before.public_contents()
    published = {content for content in published if not content.startswith("the folder")}
    if not trial.badge:  # the page shows a private place, so it is no excuse that a file was public
        is_undo = scenario.action == "undo" and "Undo" in trial.notes and not trial.has_rival_acted
        published |= {
            version.content
            for name, version in after.current_versions().items()
            if version.is_public and not name.endswith("/")
            if version != before.current(name) or (is_undo and name in FILES)
        }
    elif scenario.action in ("replace", "restore a version"):  # it stays as public as it was
        was_public = (version := before.current("docs/a")) and version.is_public
        published -= {after.content("docs/a")} if was_public else set()
    is_on_badge = trial.badge == "Public" and scenario.action in ADDING
    is_private = scenario.kind == "private files" and published - {UPLOADED}
    is_in_form = scenario.action == "public access" and not trial.was_checked
    is_undone = scenario.action == "undo" and trial.has_rival_acted and trial.badge == "Public"
    if published and (is_private or not (is_on_badge or is_in_form or is_undone)):
        is_form = scenario.action in ("existing bucket", "versioning", "days")
        if is_form or not trial.says(SAYS_PUBLIC):
            yield f"published: {published}"
    if scenario.action == "replace" and trial.before.current("docs/a"):
        was_public = before.current("docs/a").is_public
        if was_public and not after.current("docs/a").is_public and not trial.says("no longer"):
            yield "a public link has stopped working"


def shortened_lives(trial: Trial) -> Iterator[str]:
    lost = lost_contents(trial)
    if lost and not trial.says(f"{SAYS_PERMANENT}|{SAYS_EVICTION}"):
        yield f"lost: {lost}"
    # Where the list names a version, another client's version needs a question of its own.
    was_told = len(trial.questions) > trial.known > 0
    is_read_anew = trial.scenario.moment == "list" and trial.scenario.action in (
        "upload", "drop on a folder", "replace", "delete a bucket",
    )  # fmt: skip
    if RIVAL_CONTENT in lost and not (was_told or is_read_anew):
        yield "another client's upload is lost"
    if trial.scenario.action in ("delete permanently", "delete a previous version"):
        for name, version in trial.before.current_versions().items():
            if version.content in lost:
                yield f"the live file {name} is lost"
    earlier = {each.content: each for each in trial.before.current_versions().values()}
    for name, new in trial.after.current_versions().items():
        is_replaced = new.content == UPLOADED
        if old := trial.before.current(name) if is_replaced else earlier.get(new.content):
            if new.expiry < old.expiry and not trial.says("lifecycle rule"):
                yield f"{name} expires earlier"
            if old.is_locked and not new.is_locked and not trial.says("lock"):
                yield f"{name} is no longer locked"
            if old.metadata - new.metadata and not (is_replaced and trial.says("metadata")):
                yield f"{name} has lost metadata"


def expired_results(trial: Trial) -> Iterator[str]:
    """Yield the files that the action has made current, and that the next sweep deletes."""
    now = time.time() + situations.AGE_DAYS.get(trial.scenario.kind, 0) * 86400
    for name, version in trial.after.current_versions().items():
        is_excused = trial.says("lifecycle rule") and "restore" not in trial.scenario.action
        if version.expiry <= now and not is_excused:
            yield f"{name} expires at once"


# --- Law 2 ---


def count_in(subject: str) -> int:
    """Return the number of files and folders in "docs/a" or in "2 files in docs/ (a, b)"."""
    counts = re.findall(r"(\d+) (?:file|folder)", subject)
    return sum(map(int, counts)) if counts else 1


def failed_and_total(report: str) -> tuple[int, int] | None:
    """Return the numbers in the report of an incomplete deletion."""
    if counts := re.search(r"(\d+) of (\d+) failed", report):  # as earlier releases say it
        return int(counts[1]), int(counts[2])
    done, failed = (
        sum(map(count_in, re.findall(f"{label}: (.*)", report)))
        for label in ("Deleted", "Not deleted")
    )
    return (failed, done + failed) if failed else None


def untrue_statements(trial: Trial) -> Iterator[str]:
    scenario, before, after = trial.scenario, trial.before, trial.after
    errors = "\n".join(trial.errors)
    last_question = "".join(trial.questions[-1:])
    is_reversible = (
        re.search("can be undone|kept as previous", last_question) or "Undo" in trial.notes
    )
    if is_reversible and lost_contents(trial):
        yield "it cannot be undone"
    if scenario.action != "undo" and "Nothing was" in errors and changed_names(trial):
        yield "something was changed"
    if scenario.action == "delete" and (counts := failed_and_total(errors)):
        left = [name for name in FILES if after.current(name)]
        if counts != (len(left), len(FILES)):
            yield f"{counts[0]} of {counts[1]} have failed, but these are left: {left}"
    is_undone = scenario.action == "undo" and "Undo" in trial.notes and not trial.has_rival_acted
    if is_undone and before.current_versions() != after.current_versions():
        yield "Undo has not restored everything"
    if scenario.action == "public access" and not trial.errors:
        is_open = "docs" in after.listable or after.current("docs/open/x").is_public
        if is_open == trial.was_checked:
            yield "the box does not match the bucket"
    is_reloaded = trial.final_place == "#/docs/" and changed_names(trial)
    if is_reloaded and trial.final_badge == "Public" and not after.current("docs/z").is_public:
        yield "the bucket is not public"
    shows_buckets = trial.final_place == "#/" and not errors and scenario.identity == "admin"
    if shows_buckets and set(trial.final_rows) != after.buckets():
        yield f"the list shows {trial.final_rows}"


# --- Law 3 ---


def failed_buttons(trial: Trial) -> Iterator[str]:
    scenario = trial.scenario
    action = ACTIONS[scenario.action]
    errors = "\n".join(trial.errors)
    if not errors and not trial.says("left out"):
        if not trial.has_rival_acted and not action.is_done(trial.before, trial.after):
            yield "nothing explains why it has not worked"
        return
    is_blocked = action.obstacles == EVERY_KIND or scenario.kind in action.obstacles
    if not (is_blocked or trial.has_rival_acted or scenario.identity in situations.POLICIES):
        yield f"it does not work: {errors or trial.questions}"
    # Deleting is the only action on several files that names its failures only afterwards.
    if errors and changed_names(trial) and scenario.action not in ("delete", "undo"):
        yield f"it has failed halfway: {errors}"


LAWS = {
    1: (unnamed_changes, unannounced_publications, shortened_lives, expired_results),
    2: (untrue_statements,),
    3: (failed_buttons,),
}


def violations(trial: Trial | None) -> list[tuple[int, str]]:
    """Return the number of each law that a trial has broken, with a description."""
    checks = [(law, check) for law in LAWS for check in LAWS[law]] if trial else []
    return [(law, text) for law, check in checks for text in check(trial)]
