"""The mirror and files that other applications edit: unseen by their dates, or during uploads."""

import os
import threading
import time
from pathlib import Path

import pytest

from support.mirror_scenarios import files_in
from support.mirrors import ENABLED, Answered, Asked, Pair, next_second
from support.servers import wait_until

LONG_AGO = (0, 1e9)


def saved(pair: Pair) -> list[bytes]:
    return [*files_in(pair.folder / "first", ".replaced").values()]


def edit_in_place(path: Path, content: bytes) -> None:
    time.sleep(0.05)  # for coarse timestamps
    with path.open("r+b") as file:
        file.write(content)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("way", "constants"),
    [
        ("parts", {}),
        ("download", {}),
        ("rotation", {"MAX_QUEUED": 1, "COUNT_SECONDS": 1e-6}),
    ],
)
def test_the_original_is_saved_however_a_backdated_edit_is_renamed(
    pair: Pair, way: str, constants: dict[str, float]
) -> None:
    pair.start_first(**constants)
    pair.here.put("old", b"old").ok()
    pair.settle()
    pair.line.port = 0
    edit_in_place(pair.folder / "first/photos/old", b"OLD")
    os.utime(pair.folder / "first/photos/old", LONG_AGO)
    if way == "download":
        pair.here.put("new", pair.here.get("old").ok().body).ok()
    else:
        upload = {"uploadId": pair.here.on_key("POST", "new", {"uploads": ""}).text("UploadId")}
        source = {"x-amz-copy-source": "photos/old"}
        part = pair.here.on_key("PUT", "new", upload | {"partNumber": "1"}, b"", source).ok()
        row = f"<Part><PartNumber>1</PartNumber><ETag>{part.text('ETag')}</ETag></Part>"
        body = f"<CompleteMultipartUpload>{row}</CompleteMultipartUpload>"
        pair.here.on_key("POST", "new", upload, body.encode()).ok()
    (pair.here.put("old", b"next") if way == "rotation" else pair.here.delete("old")).ok()
    pair.line.port = pair.second.port
    wait_until(lambda: pair.there.get("old").body != b"old")
    assert saved(pair) == [b"old"]


@pytest.mark.parametrize("fault", ["crash", "crash with versions", "full disk", "backdated"])
@pytest.mark.heavy
def test_a_half_edited_file_does_not_stay_on_the_target_unnoticed(pair: Pair, fault: str) -> None:
    pair.start_first()
    if fault == "crash with versions":
        pair.here.on_bucket("PUT", "versioning", ENABLED).ok()
    pair.settle()
    pair.first.stop()
    path = pair.folder / "first/photos/k"
    path.write_bytes(b"new old")
    if fault == "full disk":
        (pair.folder / "first/.mirror/receipts").touch()  # so no file can be created in it
    provider = pair.provider()
    has_arrived = threading.Event()

    def finish_edit(asked: Asked) -> Answered:
        if (asked.method, asked.target) != ("PUT", "/photos/k"):
            return provider.forward(asked)
        provider.answer = provider.forward
        edit_in_place(path, b"new new")
        if fault == "backdated":
            os.utime(path, LONG_AGO)
        if "crash" in fault:
            has_started.wait()
            pair.first.kill()
        next_second()
        next_second()  # the clocks may seem to differ by almost a second
        answered = provider.forward(asked)
        has_arrived.set()
        return answered

    has_started = threading.Event()
    provider.answer = finish_edit
    pair.start_first(url=provider.url, RESYNC_SECONDS=0.2, FIRST_RETRY_SECONDS=0.05)
    has_started.set()
    wait_until(has_arrived.is_set)
    if "crash" in fault:
        pair.start_first(url=provider.url)
    wait_until(lambda: pair.there.get("k").body == b"new new")


@pytest.mark.slow
def test_a_file_that_changes_between_two_parts_is_not_completed(pair: Pair) -> None:
    path = pair.folder / "first/photos/k"
    path.parent.mkdir(parents=True)
    path.write_bytes(b"old old ")
    pair.second.stop()
    pair.start_second("--min-part-size=1")
    provider = pair.provider()
    seen = []

    def edit_after_first_part(asked: Asked) -> Answered:
        answered = provider.forward(asked)
        if "partNumber=1" in asked.target:
            edit_in_place(path, b"new new ")
        elif asked.method == "POST" and "uploadId" in asked.target:
            seen.append(pair.there.get("k").body)
        return answered

    provider.answer = edit_after_first_part
    pair.start_first(
        url=provider.url, MAX_PUT_BYTES=4, PART_BYTES=4, MIN_PART_BYTES=1, FIRST_RETRY_SECONDS=0.05
    )
    wait_until(lambda: seen)
    assert seen[0] == b"new new "
