"""A search finds folders too, and the browser's Back button returns to it."""

import pytest

from tools.tests.console.pages import rows, select_all, settle
from tools.tests.console.situations import set_versioning

pytestmark = pytest.mark.slow


def search(user, text):
    user.tab.write("$('filter')", text)
    settle(user.tab)


def test_a_search_finds_folders_which_move_without_their_parents(visit, root):
    for key in ("2026/trip/day/a", "2026/trip/empty/", "2026/other"):
        root.put(key).ok()
    user = visit("docs/")
    search(user, "trip")
    assert rows(user.tab) == ["2026/trip", "2026/trip/day", "2026/trip/empty", "2026/trip/day/a"]
    select_all(user.tab)
    for button in ("Move", "Move here"):
        user.click(button)
    assert root.keys() == ["2026/other", "trip/day/a", "trip/empty/"]


def test_back_returns_to_a_search_but_a_link_does_not(visit, root):
    set_versioning(root, "Enabled")
    for key in ("f/cat", "dog"):
        root.put(key).ok()
    user = visit("docs/")
    search(user, "cat")
    user.act_on("f/cat", "Versions")
    user.tab.run("history.back()")
    user.tab.see("f/cat")
    assert rows(user.tab) == ["f/cat"]
    user.act_on("f/cat", "Versions")
    user.click("docs")
    assert rows(user.tab) == ["f", "dog"]
