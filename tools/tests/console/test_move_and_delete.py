"""Moving, renaming and deleting files in the web console."""

from typing import Any

import pytest

import zs3
from support.browser import Tab
from support.public_buckets import publish_as_1_21
from support.servers import wait_until
from tools.tests.console.pages import SCRIPT, object_keys, select_all, send_unsigned, settle


@pytest.mark.heavy
def test_a_folder_can_be_created_renamed_and_moved(tab: Tab, s3: Any) -> None:
    s3.put_object(Bucket="photos", Key="old/a", Body=b"x", ACL="public-read")
    tab.click("photos")
    tab.click("New folder")
    tab.answer("new", "New folder")
    tab.see("Nothing here yet")
    tab.click("photos")
    tab.select("old")
    tab.click("Rename")
    tab.answer("b c", "Rename")
    tab.see("Anyone will be able to read this")
    tab.click("Rename")
    tab.select("b c")
    tab.click("Move")
    tab.click("new")
    tab.see("Nothing here yet")
    tab.click("Move here")
    tab.see("Anyone will be able to read this")
    tab.click("Move")
    tab.see("b c")
    tab.wait("!document.querySelector('dialog, progress')")
    assert object_keys(s3) == ["new/", "new/b c/a"]
    assert len(s3.get_object_acl(Bucket="photos", Key="new/b c/a")["Grants"]) == 2


@pytest.mark.heavy
def test_a_move_replaces_no_file_in_the_destination(tab: Tab, s3: Any) -> None:
    for name in ("a/1", "a/2", "b/2"):
        s3.put_object(Bucket="photos", Key=name, Body=name.encode())
    tab.click("photos")
    tab.click("a")
    select_all(tab)
    tab.click("Move")
    for name in ("a", "Buckets"):  # where the files are, and where none can be
        tab.click(name)
        tab.click("Move here")
        tab.see("Open the destination folder first")
        tab.click("Close")
    tab.click("photos")
    tab.click("b")
    tab.wait("$('list').rows.length === 1")
    tab.click("Move here")
    tab.see("1 of 2 will be left out.\nphotos/a/2: photos/b/2 already exists.")
    assert object_keys(s3) == ["a/1", "a/2", "b/2"]
    tab.click("Move")
    settle(tab)
    assert object_keys(s3) == ["a/2", "b/1", "b/2"]


@pytest.mark.heavy
def test_rows_can_be_dragged_to_a_folder_and_back(tab: Tab, s3: Any) -> None:
    for name in ("a b/1", "c/2", "d", "e", "f"):
        s3.put_object(Bucket="photos", Key=name)
    tab.click("photos")
    tab.select("c")
    tab.select("d")
    for name, target in (("e", "f"), ("d", "c"), ("d", "a b")):  # the first two have no effect
        tab.drag(name, target)
    tab.wait("$('list').rows.length === 3")
    assert object_keys(s3) == ["a b/1", "a b/c/2", "a b/d", "e", "f"]
    tab.click("a b")
    tab.drag("c", "photos")
    tab.wait("$('list').rows.length === 2")
    assert object_keys(s3) == ["a b/1", "a b/d", "c/2", "e", "f"]


@pytest.mark.heavy
def test_deleting_a_file_needs_a_confirmation(tab: Tab, s3: Any) -> None:
    s3.put_object(Bucket="photos", Key=SCRIPT, Body=b"x")
    tab.click("photos")
    tab.click(SCRIPT.partition("/")[0])
    for answer, left in (("Cancel", [SCRIPT]), ("Delete", [])):
        tab.click(SCRIPT.partition("/")[2])
        tab.see("1 byte")
        tab.click("Delete")
        tab.see("Delete?")
        tab.click(answer)
        tab.see("Nothing here yet" if answer == "Delete" else "script>")
        assert object_keys(s3) == left


@pytest.mark.slow
def test_a_double_click_opens_one_dialog(tab: Tab, s3: Any) -> None:
    s3.put_object(Bucket="photos", Key="f/a", Body=b"x")
    tab.click("photos")
    tab.select("f")
    place = tab.place("document.querySelector('[value=Delete]')")
    for count in (1, 2):
        tab.press_at(place, count=count)
    tab.see("Delete?")
    tab.wait("!document.querySelector('progress')")
    assert tab.run("document.querySelectorAll('dialog').length") == 1


def test_a_row_that_a_search_hides_is_not_deleted(tab: Tab, s3: Any) -> None:
    for name in ("cat", "dogs/a"):
        s3.put_object(Bucket="photos", Key=name)
    tab.click("photos")
    tab.select("dogs")
    tab.select("cat")
    tab.write("$('filter')", "cat")
    tab.see("1 selected")
    tab.click("Delete")
    tab.see("1 file in total")
    tab.click("Delete")
    wait_until(lambda: object_keys(s3) == ["dogs/a"])


@pytest.mark.slow
def test_a_renamed_file_keeps_the_cache_control_that_a_client_set(tab: Tab, s3: Any) -> None:
    s3.put_object(Bucket="photos", Key="a", CacheControl="max-age=60")
    tab.click("photos")
    tab.select("a")
    tab.click("Rename")
    tab.answer("b", "Rename")
    tab.wait("$('list').querySelector('bdi').textContent === 'b'")
    assert s3.head_object(Bucket="photos", Key="b")["CacheControl"] == "max-age=60"


def test_renaming_in_a_public_bucket_does_not_make_a_file_more_public(
    tab: Tab, s3: Any, server: zs3.RunningServer
) -> None:
    publish_as_1_21(server.data_dir, "photos")
    s3.put_object(Bucket="photos", Key="old/inherits")
    s3.put_object(Bucket="photos", Key="old/private", ACL="private")
    tab.click("photos")
    tab.select("old")
    tab.click("Rename")
    tab.answer("new", "Rename")
    tab.wait("$('list').querySelector('bdi').textContent === 'new'")
    assert send_unsigned(server, "GET", "/photos/new/inherits", {})[0].status == 200
    assert send_unsigned(server, "GET", "/photos/new/private", {})[0].status == 403
    s3.put_bucket_acl(Bucket="photos", ACL="private")
    assert send_unsigned(server, "GET", "/photos/new/inherits", {})[0].status == 403


def test_a_long_question_opens_at_its_beginning(tab: Tab) -> None:
    tab.run(r"void ask('Move?', ['A line.\n'.repeat(99)], ['Move', 'Cancel'])")
    assert tab.run("document.querySelector('dialog').scrollTop") == 0
