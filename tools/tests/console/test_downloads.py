"""Downloading files and ZIP archives in the web console."""

import gzip
import os
import time
import zipfile
from pathlib import Path
from typing import Any

import pytest

from support.browser import Tab
from tools.tests.console.pages import SCRIPT, select_all


@pytest.mark.slow
def test_a_file_is_downloaded_under_its_name(tab: Tab, s3: Any, tmp_path: Path) -> None:
    s3.put_object(Bucket="photos", Key="f/é & 1.html", Body=SCRIPT, ContentType="text/html")
    for name in ("photos", "f", "é & 1.html"):
        tab.click(name)
    (path,) = tab.download(tmp_path / "saved")
    assert (path.name, path.read_text()) == ("é & 1.html", SCRIPT)
    tab.see("f")  # the page stays


@pytest.mark.heavy
def test_a_folder_is_downloaded_as_an_archive(tab: Tab, s3: Any, tmp_path: Path) -> None:
    files = {"trip/é 1.jpg": os.urandom(300_000), "trip/a/b.txt": b"b" * 99, "trip/empty": b""}
    files |= {"trip/empty folder/": b"", "trip/large": os.urandom(5 * 2**20)}
    for key, body in (files | {"other": b"x"}).items():
        s3.put_object(Bucket="photos", Key=key, Body=body)
    tab.click("photos")
    for chosen, name, more in (("trip", "trip.zip", {}), ("other", "photos.zip", {"other": b"x"})):
        tab.select(chosen)
        (path,) = tab.download(tmp_path / chosen)
        with zipfile.ZipFile(path) as archive:
            assert {each: archive.read(each) for each in archive.namelist()} == files | more
            date = time.mktime((*archive.getinfo("trip/empty").date_time, 0, 0, -1))
        assert path.name == name and 0 <= time.time() - date < 300


@pytest.mark.slow
@pytest.mark.parametrize(("size", "names"), [(2**31 - 1, ["f.zip"]), (2**31, ["a", "b"])])
def test_files_that_are_too_large_for_an_archive_are_downloaded_one_by_one(
    tab: Tab, s3: Any, tmp_path: Path, size: int, names: list[str]
) -> None:
    """The list only claims this size."""
    for key in ("f/a", "f/b"):
        s3.put_object(Bucket="photos", Key=key, Body=b"x")
    tab.click("photos")
    tab.click("f")
    select_all(tab)
    tab.run(f"view.shown[0].size = {size}")
    if len(names) > 1:
        tab.click("Download")
        tab.see("Download 2 files (2.0 GiB) one by one, without their folders?")
    assert [path.name for path in tab.download(tmp_path / "saved", len(names))] == names


@pytest.mark.slow
def test_a_file_with_a_content_encoding_is_downloaded_as_it_is_stored(
    tab: Tab, s3: Any, tmp_path: Path
) -> None:
    body = gzip.compress(b"text")
    for key in ("a.gz", "b"):
        s3.put_object(Bucket="photos", Key=key, Body=body, ContentEncoding="gzip")
    tab.click("photos")
    tab.select("a.gz")
    assert [path.read_bytes() for path in tab.download(tmp_path / "alone")] == [body]
    tab.select("b")
    with zipfile.ZipFile(*tab.download(tmp_path / "together")) as archive:
        assert archive.read("a.gz") == body


@pytest.mark.slow
@pytest.mark.parametrize(
    ("disposition", "name"),
    [
        ('attachment; filename="a b.txt"', "a b.txt"),
        ("attachment; filename=e.txt; filename*=UTF-8''%C3%A9.txt", "é.txt"),
        ('attachment; filename="é.txt"', "é.txt"),
        ('attachment; filename="%C3%A9.txt"', "é.txt"),
        ("inline", "key"),
    ],
)
def test_a_file_is_downloaded_under_the_name_in_its_content_disposition(
    tab: Tab, s3: Any, tmp_path: Path, disposition: str, name: str
) -> None:
    s3.put_object(Bucket="photos", Key="key", Body=b"x", ContentDisposition=disposition)
    tab.click("photos")
    tab.select("key")
    assert [path.name for path in tab.download(tmp_path / "saved")] == [name]
