"""Each action of the web console that changes something: how a user does it, and what it names."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from support.browser import Tab, named
from tools.tests.console.pages import settle
from tools.tests.console.snapshots import Snapshot

UPLOADED = "uploaded"  # the content of the local files
BOXES = "document.querySelectorAll('dialog [type=checkbox]')"
DAYS = "document.querySelector('dialog [type=number]')"


class Hidden(Exception):
    """The page does not offer the action."""


class User:
    """Uses the console, and notes all that it says. Agrees to every question."""

    def __init__(self, tab: Tab, files: Path, on_dialog: Callable[[str], None]) -> None:
        self.tab = tab
        self.files = files
        self.on_dialog = on_dialog
        self.notes = ""  # what the page has said outside of dialogs
        self.was_checked = False  # the box that toggle() has changed

    def need(self, element: str) -> str:
        if not self.tab.run(f"Boolean(({element})?.checkVisibility() && !({element}).disabled)"):
            raise Hidden
        return element

    def click(self, name: str) -> None:
        self.tab.run(f"{self.need(named(name))}.click()")
        settle(self.tab)

    def act_on(self, labels: str | int, button: str) -> None:
        """Select the rows with these labels, or the row at a position, and click a button."""
        rows = "[...$('list').rows]"
        found = [f"{rows}[{labels}]"] if isinstance(labels, int) else [
            f"{rows}.find(row => row.entry.label === '{label}')" for label in labels.split()
        ]  # fmt: skip
        for row in found:
            self.tab.run(f"{self.need(row)}.querySelector('input').click()")
        button = self.need(f"$('selection').querySelector('[value={button}]')")
        self.tab.run(f"{button}.click()")
        settle(self.tab)

    def type(self, *texts: str) -> None:
        for at, text in enumerate(texts):
            field = f"document.querySelectorAll('dialog input:not([type=checkbox])')[{at}]"
            self.tab.run(f"{self.need(field)}.value = {json.dumps(text)}")

    def toggle(self, box: int) -> None:
        self.was_checked = self.tab.run(f"{self.need(f'{BOXES}[{box}]')}.checked")
        self.tab.run(f"{BOXES}[{box}].click()")

    def drop(self, name: str, on: str = "") -> None:
        self.need(named("Upload"))
        requests = self.tab.run("startedRequests")
        self.tab.drop(self.files / name, on=on)
        # The page first reads the dropped files.
        self.tab.wait(f"startedRequests > {requests} || !!document.querySelector('dialog')")
        settle(self.tab)

    def agree(self) -> None:
        """Click the first button of each dialog, until there is none left."""
        for _ in range(6):
            if not (text := self.tab.run("document.querySelector('dialog')?.innerText")):
                self.notes += self.tab.run("$('dock').innerText")
                return
            self.on_dialog(text)
            if "To confirm, type docs" in text:
                self.type("docs")
            buttons = "[...document.querySelectorAll('dialog .row button')]"
            self.tab.run(f"{buttons}.find(each => each.type === 'submit').click()")
            settle(self.tab)
            if outcome := self.tab.run("document.querySelector('dialog .outcome')?.innerText"):
                self.on_dialog(f"Error\n{outcome}")
                self.click("Cancel")
        raise AssertionError(f"the questions do not end: {text}")


def rename(label: str, name: str) -> Callable[[User], None]:
    def run(user: User) -> None:
        user.act_on(label, "Rename")
        user.type(name)

    return run


def create(button: str, name: str, is_public: bool = False) -> Callable[[User], None]:
    def run(user: User) -> None:
        user.click(button)
        user.type(name)
        if is_public:
            user.toggle(1)

    return run


def move_to_site(user: User) -> None:
    user.act_on("a", "Move")
    user.tab.run("location.hash = '#/site/'")
    settle(user.tab)
    user.notes += user.tab.run("$('dock').innerText")
    user.click("Move here")


def drag_to_folder(user: User) -> None:
    user.need(named("Upload"))
    requests = user.tab.run("startedRequests")
    user.tab.drag("a", "open")
    user.tab.wait(f"startedRequests > {requests}")
    settle(user.tab)


def delete_and_undo(user: User) -> None:
    user.act_on("a f", "Delete")
    user.agree()
    if "Undo" in user.notes:
        user.on_dialog("")  # another client can act now too
        user.click("Undo")


def toggle_setting(box: int) -> Callable[[User], None]:
    def run(user: User) -> None:
        user.click("Settings")
        user.toggle(box)

    return run


def set_days(user: User) -> None:
    user.click("Settings")
    user.tab.run(f"{user.need(DAYS)}.value = 7")


def add_user(user: User) -> None:
    user.click("Users")
    user.click("Add user")
    user.type("laptop", "docs, fresh")
    user.agree()
    user.click("Back")


def is_moved(*pairs: tuple[str, str]) -> Callable[[Snapshot, Snapshot], bool]:
    return lambda before, after: all(
        not after.current(old) and after.content(new) == before.content(old) for old, new in pairs
    )


def is_uploaded(name: str) -> Callable[[Snapshot, Snapshot], bool]:
    return lambda before, after: after.content(name) == UPLOADED


def is_restored(name: str) -> Callable[[Snapshot, Snapshot], bool]:
    return lambda before, after: after.content(name) == before.histories[name][1].content


def has_changed(setting: str) -> Callable[[Snapshot, Snapshot], bool]:
    return lambda before, after: after.settings["docs", setting] != before.settings["docs", setting]


def is_toggled(before: Snapshot, after: Snapshot) -> bool:
    return after.public_contents() != before.public_contents() or after.listable != before.listable


class Action(NamedTuple):
    place: str  # the URL fragment at which the user starts
    run: Callable[[User], None]
    names: str  # the files, the folders/* and the bucket:settings that it may change
    is_done: Callable[[Snapshot, Snapshot], bool]
    obstacles: tuple[str, ...] = ()  # the kinds of bucket in which it cannot work completely
    target: str = "docs/a"  # the file on which other clients act


FILES = ("docs/a", "docs/f/", "docs/f/1", "docs/f/2")  # of the rows a and f
EVERY_KIND = ("",)
ACTIONS = {
    "upload": Action("docs/", lambda user: user.drop("new"), "docs/new", is_uploaded("docs/new"),
                     target="docs/new"),
    "drop on a folder": Action("docs/", lambda user: user.drop("new", on="open"), "docs/open/new",
                               is_uploaded("docs/open/new"), target="docs/open/new"),
    "replace": Action("docs/", lambda user: user.drop("a"), "docs/a", is_uploaded("docs/a")),
    "new folder": Action("docs/", create("New folder", "g"), "docs/g/",
                         lambda before, after: "docs/g/" in after.histories, target="docs/g/"),
    "existing folder": Action("docs/", create("New folder", "f"), "", lambda *_: False, EVERY_KIND),
    "rename": Action("docs/", rename("a", "b"), "docs/a docs/b", is_moved(("docs/a", "docs/b"))),
    "rename onto a folder": Action(
        "docs/", rename("f", "open"), "docs/f/* docs/open/ docs/open/1 docs/open/2",
        is_moved(("docs/f/1", "docs/open/1"), ("docs/f/2", "docs/open/2")), ("another tool",),
        "docs/open/1",
    ),
    "move to a public bucket": Action("docs/", move_to_site, "docs/a site/a",
                                      is_moved(("docs/a", "site/a"))),
    "drag": Action("docs/", drag_to_folder, "docs/a docs/open/a",
                   is_moved(("docs/a", "docs/open/a"))),
    "delete": Action("docs/", lambda user: user.act_on("a f", "Delete"), "docs/a docs/f/*",
                     lambda before, after: not any(map(after.current, FILES)), ("another tool",)),
    "undo": Action("docs/", delete_and_undo, "docs/a docs/f/*", lambda *_: True, ("another tool",)),
    "restore a deleted file": Action("docs/?deleted", lambda user: user.act_on("gone", "Restore"),
                                     "docs/gone", is_restored("docs/gone"), ("past date",),
                                     "docs/gone"),
    "delete permanently": Action(
        "docs/?deleted", lambda user: user.act_on("gone", "Delete"), "docs/gone",
        lambda before, after: "docs/gone" not in after.histories, ("locked",), "docs/gone",
    ),
    "restore a version": Action("docs/a?versions", lambda user: user.act_on(1, "Restore"), "docs/a",
                                is_restored("docs/a")),
    "delete the current version": Action(
        "docs/a?versions", lambda user: user.act_on(0, "Delete"), "docs/a",
        lambda before, after: before.content("docs/a") not in after.contents(), ("locked",),
    ),
    "delete a previous version": Action(
        "docs/a?versions", lambda user: user.act_on(1, "Delete"), "docs/a",
        lambda before, after: "old a" not in after.contents(), ("locked",),
    ),
    "new bucket": Action("", create("New bucket", "fresh", is_public=True), "fresh:*",
                         lambda before, after: bool(after.statements("fresh")), target="fresh/a"),
    "existing bucket": Action("", create("New bucket", "docs", is_public=True), "",
                              lambda *_: False, EVERY_KIND),
    "delete a bucket": Action(
        "", lambda user: user.act_on("docs", "Delete"), "docs/* docs:*",
        lambda before, after: "docs" not in after.buckets(), ("locked", "another tool"),
    ),
    "versioning": Action("docs/", toggle_setting(0), "docs:versioning", has_changed("versioning"),
                         ("locked", "evicting")),
    "days": Action("docs/", set_days, "docs:lifecycle", has_changed("lifecycle")),
    "public access": Action("docs/", toggle_setting(1), "docs:acl docs:policy", is_toggled,
                            ("blocked",)),
    "add a user": Action("", add_user, "fresh:*", lambda before, after: "fresh" in after.buckets()),
}  # fmt: skip
