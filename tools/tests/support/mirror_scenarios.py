"""A source, its mirror's target and a model of both, driven by seeded random steps.

Everything runs in this process, with a clock that jumps between steps. The source sends its queue
before it responds, so changes pile up only while the target is offline or rejects them.

Every content is unique, so the model finds its copies by reading files. The invariants are:

1. Only a disk destroys the last copy of acknowledged content that no client has seen and then
   deleted or replaced. A command names each file that it moves aside.
2. Corrupted bytes never reach the target, never get a valid checksum, and stay reported.
3. When a deletion reaches the target, the target has the writes that came before it.
4. The exit status 0, and `caught_up`, mean that the result is complete, also after interruptions.
"""

import contextlib
import errno
import io
import itertools
import json
import os
import random
import shutil
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import zs3
from support.client import Client
from support.corruption import flip_bit, keeping_times
from support.mirrors import CREDENTIALS, ENABLED, tag
from support.servers import ACL
from zs3_tools.commands import restore, verify
from zs3_tools.server.serving.own_paths import STATUS_PATH
from zs3_tools.server.storage.store import ServerStore
from zs3_tools.server.storage.versioned_files import versioning

BUCKET = "photos"
KEYS = ("a", "b", "c", "dir/d")
GATE = Path(__file__).with_name("target_gate.py")
# The steps, and how often each is chosen.
STEPS = {
    "write": 14, "copy": 4, "rename": 10, "change_metadata": 3, "tag": 3, "delete": 6,
    "delete_latest_version": 3, "delete_oldest_version": 3, "read": 3,
    "enable_versioning": 0.5, "suspend_versioning": 0.3,
    "flip_bit": 3, "truncate": 2, "edit_keeping_date": 1, "edit": 2, "truncate_with_new_date": 1,
    "go_offline": 4, "fill_up": 3, "reject_one_request": 3, "recover": 7,
    "wait_an_hour": 3, "restart": 2, "check_status": 3,
    "verify": 3, "repair": 2, "rehearse": 1, "restore_elsewhere": 3, "overwrite": 1,
    "fail_over_and_back": 2, "lose_source": 1, "back_up": 1, "restore_backup": 1,
    "lose_target": 0.3, "start_empty": 1, "reject_all_uploads": 2, "keep_retrying": 2, "copy_in": 2,
}  # fmt: skip


class ViolationError(AssertionError):
    """An invariant does not hold."""


class Clock:
    """Moves the clocks of this process forward, and makes it neither sleep nor flush."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.seconds = 0.0
        time_ns, monotonic, sleep = time.time_ns, time.monotonic, time.sleep
        patch.setattr(time, "time_ns", lambda: time_ns() + int(self.seconds * 1e9))
        patch.setattr(time, "time", lambda: time.time_ns() / 1e9)
        patch.setattr(time, "monotonic", lambda: monotonic() + self.seconds)
        patch.setattr(time, "sleep", lambda _seconds: sleep(0))
        patch.setattr(os, "fsync", lambda _file: None)
        patch.setattr(restore, "OUTAGE_SECONDS", 0.0)


@contextlib.contextmanager
def disk_stopping(directory: Path, changes: float) -> Iterator[None]:
    """Fail all changes of names in a directory after some number of them, as a crash would."""
    numbers = itertools.count()

    def stopping(function: Any) -> Any:
        def call(*arguments: Any, **options: Any) -> Any:
            if str(arguments[0]).startswith(str(directory)) and next(numbers) >= changes:
                raise OSError(errno.ENOSPC, "the test has stopped the disk")
            return function(*arguments, **options)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for name in ("rename", "replace", "link", "unlink"):
            patch.setattr(os, name, stopping(getattr(os, name)))
        yield


def files_in(directory: Path, *names: str) -> dict[Path, bytes]:
    """Return the content of the files in some subdirectories."""
    return {
        Path(parent, file): Path(parent, file).read_bytes()
        for name in names
        for parent, _, files in os.walk(directory / name)
        for file in files
    }


def stored(directory: Path) -> dict[Path, bytes]:
    """Return the content of all objects and versions."""
    return files_in(directory, BUCKET, f".versions/{BUCKET}")


def histories(directory: Path) -> dict[str, list[Any]]:
    """Return each key's content, metadata and tags, oldest first. None is a delete marker."""
    found = defaultdict(list)
    if not (directory / BUCKET).exists():
        return {}
    with contextlib.closing(ServerStore(str(directory))) as store:
        for version in store.versions.scan(BUCKET, "", "", "", ""):
            state = None
            if not version.is_marker:
                view = store.versions.select(BUCKET, version.key, version.id)
                info, content = view.open_object(BUCKET, version.key)
                with contextlib.closing(content):
                    body = b"".join(content.chunks(0, info.size))
                state = body, info.headers.get("x-amz-meta-n"), info.headers.get(zs3.TAGS)
            found[version.key].insert(0, state)
    return found


def current(directory: Path) -> dict[str, Any]:
    return {key: states[-1] for key, states in histories(directory).items() if states[-1]}


class Write(NamedTuple):
    """The step at which a key's content was written, and the keys that it has had since then."""

    number: int
    earlier_keys: dict[str, int]  # with the step at which it left each of them


class Backups(contextlib.ExitStack):
    """One scenario. `log` has the steps so far."""

    def __init__(self, directory: Path, seed: int) -> None:
        super().__init__()
        self.dice = random.Random(seed)
        self.clock = Clock(self.enter_context(pytest.MonkeyPatch.context()))
        self.source_dir, self.target_dir = directory / "source", directory / "target"
        self.backup_dir, self.other_dir = directory / "backup", directory / "other"
        self.log = [f"seed {seed}"]
        self.number = 0  # of the step
        self.sizes = itertools.count(
            20, 3
        )  # a size identifies a multipart object whose ETag is lost

        self.written: dict[str, set[bytes]] = defaultdict(set)  # acknowledged content, by key
        self.given_up: set[bytes] = set()  # content that a client has deleted or replaced
        self.copies_before: set[bytes] = set()  # all content that existed before this step
        self.wanted_before: set[bytes] = set()  # the source's, less what this step has given up
        self.before_backup: set[bytes] = set()  # the content acknowledged before the last backup
        self.forgotten: set[bytes] = set()  # later content, which the restored source has never had
        self.corrupted: set[bytes] = set()
        self.edit_dates: set[int] = set()  # of files that have no valid checksum
        self.writes: dict[str, Write] = {}  # that the mirror has to send
        self.deletions: dict[str, int] = {}  # the step at which a key was deleted
        self.violations: list[str] = []  # that the target's threads have noticed

        self.upload_error = ""
        self.lacks_versioning = False
        self.has_lost_data = False  # the source may never have had some of the target's objects
        self.requests_until_offline = float("inf")
        self.requests_until_rejection = float("inf")
        self.other_options = self.dice.choice(([], [], ["--current-only"]))
        acl = ACL.partition("=")[2]
        self.options = {"acl": acl, "bucket": BUCKET, "no_page": True, "min_part_size": 1}
        self.target = self.enter_context(
            zs3.start(data_dir=self.target_dir, extension=str(GATE), **self.options)
        )
        self.target.set_gate(self.gate)
        self.url = self.target.url.replace("//", f"//{CREDENTIALS}@")
        self.there = self.enter_context(contextlib.closing(self.client_of(self.target)))
        if self.dice.random() < 0.25:
            self.there.on_bucket("PUT", "versioning", ENABLED).ok()
        else:
            self.lacks_versioning = self.dice.random() < 0.3
        self.running = self.enter_context(contextlib.ExitStack())
        self.start_source()
        if self.dice.random() < (0.7 if self.lacks_versioning else 0.25):
            self.enable_versioning()

    def client_of(self, server: zs3.RunningServer) -> Client:
        return Client([int(server.url.rpartition(":")[2])], BUCKET)

    def start_source(self, **options: Any) -> None:
        options |= self.options | {"extension": "mirror", "mirror": self.url}
        source = self.running.enter_context(zs3.start(data_dir=self.source_dir, **options))
        self.here = self.running.enter_context(contextlib.closing(self.client_of(source)))
        self.let_mirror_run()

    def let_mirror_run(self) -> None:
        self.here.on_bucket("PUT").ok()  # any write makes the source send what is due

    def require(self, condition: object, text: str) -> None:
        if not condition:
            raise ViolationError("\n".join([text, *self.log]))

    # --- The model ---

    def acknowledged(self) -> set[bytes]:
        return set().union(*self.written.values())

    def all_copies(self) -> set[bytes]:
        aside = files_in(self.source_dir, ".replaced")
        return {*(stored(self.source_dir) | stored(self.target_dir) | aside).values()}

    def content_of(self, key: str) -> bytes | None:
        path = self.source_dir / BUCKET / key
        return path.read_bytes() if path.is_file() else None

    def note_change(self, key: str, content: bytes | None) -> None:
        """Note that a client has deleted a key, or has written this content to it."""
        previous = {*self.written[key] - self.forgotten, self.content_of(key) or b""}
        self.given_up |= previous
        self.wanted_before -= previous
        self.writes.pop(key, None)
        if content is None:
            self.deletions.setdefault(key, self.number)
            return
        if content not in self.corrupted:
            self.written[key].add(content)
        self.deletions.pop(key, None)
        for other, write in self.writes.items():
            if key in write.earlier_keys:  # an overwrite does not wait for other keys
                self.writes[other] = Write(max(write.earlier_keys.values()), {})
        self.writes[key] = Write(self.number, {})

    @contextlib.contextmanager
    def moving(self, old: str, new: str) -> Iterator[None]:
        """A client that renames an object, or copies it onto itself, still wants its content."""
        wanted = self.written[old] - self.given_up - self.forgotten
        yield
        self.given_up -= wanted
        self.written[new] |= wanted

    def accept_losses(self) -> None:
        """Take stock, so that the invariants cover only what happens from now on."""
        self.copies_before = self.all_copies()
        self.wanted_before = set(stored(self.source_dir).values())
        self.forgotten -= self.wanted_before

    def forget_order(self) -> None:
        """After this, the mirror only has to report what differs."""
        self.writes.clear()

    def gate(self, request: zs3.Request) -> None:
        """Decide whether the target serves a request, and check deletions."""
        self.requests_until_offline -= 1
        self.requests_until_rejection -= 1
        if self.requests_until_offline < 0:
            raise zs3.S3Error("ServiceUnavailable")
        if self.requests_until_rejection == 0:
            raise zs3.S3Error(("AccessDenied", "InvalidRequest", "InternalError")[self.number % 3])
        if self.lacks_versioning and request.method == "PUT" and "versioning" in request.query:
            raise zs3.S3Error("NotImplemented")
        if self.upload_error and request.method == "PUT" and request.key:
            raise zs3.S3Error(self.upload_error)
        if (
            request.method == "DELETE"
            and not request.query
            and self.content_of(request.key) is None
        ):
            on_target = set(stored(self.target_dir).values())
            # The client's request is still running if the model does not know the deletion yet.
            deleted = self.deletions.get(request.key, self.number)
            for key, write in self.writes.items():
                content = self.content_of(key)
                if write.number <= deleted and content in self.written[key] - on_target:
                    self.violations.append(f"deleting {request.key} overtook the write of {key}")

    def run(self, steps: int) -> None:
        chosen = self.dice.choices([*STEPS], [*STEPS.values()], k=steps)
        for name in ["write", "write", *chosen, "finish"]:
            self.number += 1
            self.clock.seconds += self.dice.choice((0, 0, 1, 3, 70))
            self.log.append(f"{self.number} {name}")
            self.accept_losses()
            getattr(self, name)()
            self.check_invariants()

    def check_invariants(self) -> None:
        self.require(not self.violations, f"invariant 3: {self.violations}")
        lost = (self.acknowledged() & self.copies_before) - self.all_copies()
        lost -= self.given_up - self.wanted_before  # another key may have had the same content
        self.require(not lost, f"invariant 1: the last copy of {lost} is gone")
        spread = self.corrupted.intersection(stored(self.target_dir).values())
        self.require(not spread, f"invariant 2: the target has the corrupted {spread}")

    # --- Clients ---

    def choose_key(self, prefers_object: bool = True) -> str:
        taken = [key for key in KEYS if self.content_of(key) is not None]
        key = self.dice.choice([*KEYS, *taken * 8] if prefers_object else KEYS)
        self.log[-1] += f" {key}"
        return key

    def new_content(self) -> bytes:
        label = f"written at {self.number} ".encode()
        return label.ljust(next(self.sizes), b".")

    def write(self) -> None:
        key, content = self.choose_key(False), self.new_content()
        self.note_change(key, content)
        if self.dice.random() < 0.4:
            self.log[-1] += " in parts"
            self.here.multipart(key, [content[:9], content[9:]]).ok()
        else:
            self.here.put(key, content).ok()

    def copy_to(self, old: str, new: str, **headers: str) -> bool:
        content = self.content_of(old)
        if content is not None and content not in self.corrupted and old != new:
            self.note_change(new, content)  # the mirror runs before the response arrives
        answer = self.here.copy(old, new, **headers)
        is_copied = answer.status == 200 and answer.xml.tag != "Error"
        self.require(
            not (is_copied and content in self.corrupted),
            "invariant 2: a copy has hidden corruption",
        )
        if is_copied and old == new:
            self.note_change(new, content)
        return is_copied

    def copy(self) -> None:
        self.copy_to(self.choose_key(), self.choose_key(False))

    def rename(self) -> None:
        old, new = self.choose_key(), self.choose_key(False)
        if old != new and self.copy_to(old, new):
            if write := self.writes.get(old):
                self.writes[new] = Write(write.number, write.earlier_keys | {old: self.number})
            with self.moving(old, new):
                self.delete_key(old)

    def change_metadata(self) -> None:
        key = self.choose_key()
        headers = {"x_amz_metadata_directive": "REPLACE", "x_amz_meta_n": str(self.number)}
        with self.moving(key, key):
            self.copy_to(key, key, **headers)

    def tag(self) -> None:
        tag(self.here, self.choose_key(), str(self.number))

    def delete_key(self, key: str) -> None:
        if self.content_of(key) is not None:
            self.note_change(key, None)
        self.here.delete(key).ok()

    def delete(self) -> None:
        self.delete_key(self.choose_key())

    def version_ids(self, key: str) -> list[str]:
        """Return the IDs of a key's versions, newest first."""
        page = self.here.on_bucket("GET", {"versions": "", "prefix": key}).ok()
        return [node.findtext("VersionId") for node in page.xml if node.findtext("Key") == key]

    def delete_oldest_version(self) -> None:
        """Delete a noncurrent version, which says nothing about the key's current object."""
        key = self.choose_key()
        for version in self.version_ids(key)[1:][-1:]:
            before = stored(self.source_dir).values()
            self.here.on_key("DELETE", key, {"versionId": version}).ok()
            deleted = set(before).difference(stored(self.source_dir).values())
            self.given_up |= deleted
            self.wanted_before -= deleted

    def delete_latest_version(self) -> None:
        """Undelete an object, or roll it back."""
        key = self.choose_key(False)
        for version in self.version_ids(key)[:1]:
            self.note_change(key, None)
            self.here.on_key("DELETE", key, {"versionId": version}).ok()
            if (content := self.content_of(key)) is not None:
                self.note_change(key, content)

    def enable_versioning(self) -> None:
        self.here.on_bucket("PUT", "versioning", ENABLED).ok()

    def suspend_versioning(self) -> None:
        self.here.on_bucket("PUT", "versioning", ENABLED.replace(b"Enabled", b"Suspended")).ok()

    def read(self) -> None:
        key = self.choose_key()
        answer = self.here.get(key)
        if answer.status == 200 and answer.body in self.corrupted:
            sizes = set(map(len, self.acknowledged()))
            self.require(len(answer.body) in sizes, "invariant 2: a truncated file was served")

    # --- Disks ---

    @contextlib.contextmanager
    def changing_file(self, is_corruption: bool) -> Iterator[Path]:
        """Yield the file of an intact upload, or a scratch file if the source has none."""
        files = stored(self.source_dir) if is_corruption else files_in(self.source_dir, BUCKET)
        intact = [path for path in files if files[path] in self.acknowledged() - {b""}]
        intact = [path for path in intact if path.stat().st_mtime_ns not in self.edit_dates]
        if not intact:
            path = self.source_dir.with_name("scratch")
            path.write_bytes(self.new_content())
            yield path
            return
        path = self.dice.choice(sorted(intact, key=lambda path: (files[path], path)))
        self.log[-1] += f" {path.relative_to(self.source_dir)}"
        if is_corruption:
            with keeping_times(path):
                yield path
            self.corrupted.add(path.read_bytes())
        else:
            yield path
            os.utime(path, ns=(time.time_ns(),) * 2)
            self.edit_dates.add(path.stat().st_mtime_ns)
        self.accept_losses()
        self.let_mirror_run()

    def flip_bit(self) -> None:
        with self.changing_file(is_corruption=True) as path:
            flip_bit(path)

    def truncate(self) -> None:
        with self.changing_file(is_corruption=True) as path:
            os.truncate(path, path.stat().st_size - 1)

    def edit_keeping_date(self) -> None:
        with self.changing_file(is_corruption=True) as path:
            path.write_bytes(b"?" + path.read_bytes()[1:])

    def edit(self) -> None:
        with self.changing_file(is_corruption=False) as path:
            if self.dice.random() < 0.3:  # as most editors do
                path.unlink()
            path.write_bytes(self.new_content().upper())

    def truncate_with_new_date(self) -> None:
        with self.changing_file(is_corruption=False) as path:
            os.truncate(path, self.dice.choice((0, 14)))

    def copy_in(self) -> None:
        """Another application copies a file in, as `cp -p` does, and a resync sees half of it."""
        key, whole = f"copied-{self.number}", self.new_content()
        path = self.source_dir / BUCKET / key
        for content in (whole[:9].ljust(self.dice.choice((9, len(whole))), b"\0"), whole):
            path.write_bytes(content)
            os.utime(path, (0, 1e9 if content == whole else time.time()))
            self.wait_an_hour()
        if self.status()["caught_up"]:
            is_sent = current(self.target_dir)[key][0] == whole
            self.require(is_sent, f"invariant 4: caught up, but the target has half of {key}")

    # --- The target ---

    def go_offline(self) -> None:
        self.requests_until_offline = self.dice.choice((0, 0, 1, 2, 3, 5))

    def fill_up(self) -> None:
        self.upload_error = "InsufficientStorage"

    def reject_all_uploads(self) -> None:
        self.upload_error = self.dice.choice(("NotImplemented", "InvalidRequest", "EntityTooLarge"))

    def reject_one_request(self) -> None:
        self.requests_until_rejection = self.dice.randint(1, 6)

    def heal(self) -> None:
        self.upload_error = ""
        self.requests_until_offline = self.requests_until_rejection = float("inf")

    def recover(self) -> None:
        self.heal()
        self.let_mirror_run()

    def lose_target(self) -> None:
        self.target.reset()
        self.forget_order()
        shutil.rmtree(self.other_dir, ignore_errors=True)
        self.accept_losses()
        self.restart()

    # --- The source ---

    def wait_an_hour(self) -> None:
        self.clock.seconds += 3601
        self.let_mirror_run()

    def keep_retrying(self) -> None:
        for _ in range(6):
            self.clock.seconds += 70
            self.let_mirror_run()

    def restart(self) -> None:
        self.running.close()
        self.start_source()

    def status(self) -> dict[str, Any]:
        return json.loads(self.here.request("GET", STATUS_PATH).ok().body)["mirror"]

    def check_status(self) -> None:
        if self.status()["caught_up"]:
            on_target = current(self.target_dir)
            for key in KEYS:
                content = self.content_of(key)
                if key in self.writes and content in self.written[key] - {b""}:
                    is_sent = key in on_target and on_target[key][0] == content
                    self.require(is_sent, f"invariant 4: caught up, but the target lacks {key}")

    def finish(self) -> None:
        self.heal()
        self.keep_retrying()
        if self.has_lost_data and self.status()["rejected"]:  # new keys wait for the operator
            self.running.close()
            self.start_source(mirror_overwrite=True)
            self.keep_retrying()
        status = self.status()
        if self.corrupted.isdisjoint(stored(self.source_dir).values()):
            self.require(not (status["queued"] or status["rejected"]), f"it is stuck: {status}")
        self.check_status()
        self.verify()

    # --- Commands ---

    def command(self, module: Any, directory: Path, *arguments: str) -> int:
        """Run a command, and check that it names what it moves aside."""
        before = files_in(directory, ".replaced")
        output = io.StringIO()
        with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
            try:
                status = module.main([f"--data-dir={directory}", *arguments])
            except SystemExit as error:
                status = error.code
        self.output = output.getvalue()
        self.log.append(f"    {module.__name__} {arguments[1:]} = {status}: {self.output!r}")
        if status == 0:
            for path in files_in(directory, ".replaced").keys() - before.keys():
                self.require(str(path) in self.output, f"invariant 1: {path} is not named")
        return status

    def restore(self, directory: Path, *options: str) -> int:
        """Run a restore, perhaps after the same command was interrupted."""
        arguments = (self.url, "--jobs=1", *options)
        chance = self.dice.random()
        if chance < 0.25:
            self.requests_until_offline = self.dice.randrange(15)
            self.command(restore, directory, *arguments)
            self.heal()
        elif chance < 0.5:
            with disk_stopping(directory, self.dice.randrange(12)):
                self.command(restore, directory, *arguments)
        return self.command(restore, directory, *arguments)

    def require_target_objects(self, directory: Path, status: int, are_all: bool) -> None:
        """After the exit status 0, a directory has the target's objects."""
        if status == 0:
            found, wanted = current(directory), current(self.target_dir)
            if not are_all:
                found = {key: found.get(key) for key in wanted}
            self.require(found == wanted, f"invariant 4: restored {found} instead of {wanted}")

    def verify(self, *options: str) -> None:
        status = self.command(verify, self.source_dir, f"--mirror={self.url}", *options)
        is_corrupted = not self.corrupted.isdisjoint(stored(self.source_dir).values())
        self.require(status == is_corrupted, f"invariant 2: verify exited with {status}")

    def repair(self) -> None:
        self.verify("--repair")

    def rehearse(self) -> None:
        before = files_in(self.source_dir, ".")
        self.command(restore, self.source_dir, self.url, "--dry-run", "--overwrite")
        self.command(restore, self.source_dir, self.url, "--check")
        self.require(files_in(self.source_dir, ".") == before, "a rehearsal has changed files")

    def restore_elsewhere(self) -> None:
        """Repeat a restore while the target changes, as in a migration."""
        status = self.restore(self.other_dir, *self.other_options)
        wanted = histories(self.target_dir)
        is_empty = not (current(self.target_dir) if self.other_options else wanted)
        self.require_target_objects(self.other_dir, status, are_all=not is_empty)
        if status == 0 and versioning(str(self.other_dir), BUCKET):
            found = histories(self.other_dir)
            self.require(found == wanted, f"invariant 4: restored {found} instead of {wanted}")

    def overwrite(self) -> None:
        """Keep the target's objects, as `zs3 status` suggests for differences."""
        status = self.restore(self.source_dir, "--overwrite")
        self.require_contents(status)
        self.forget_order()
        self.let_mirror_run()

    def require_contents(self, status: int) -> None:
        """After the exit status 0, the source has the content of each object on the target."""
        for key, (content, *_) in current(self.target_dir).items():
            is_restored = status != 0 or self.content_of(key) == content
            self.require(is_restored, f"invariant 4: {key} was not restored")

    def fail_over_and_back(self) -> None:
        if self.dice.random() < 0.5:  # the source takes a last write that it cannot send
            self.requests_until_offline = 0
            self.clock.seconds += 2
            self.write()
        self.running.close()
        self.heal()
        self.forget_order()
        unsent = {key: self.content_of(key) for key in KEYS}
        self.clock.seconds += 2
        for key in self.dice.sample(KEYS, self.dice.randrange(3)):
            self.log[-1] += f" {key}"
            unsent.pop(key)
            self.given_up |= self.written[key]  # this client sees the target's object
            self.note_change(key, content := self.new_content())
            self.there.put(key, content).ok()
        self.forget_order()
        on_target = {
            version for states in histories(self.target_dir).values() for version in states
        }
        dates = {path.relative_to(self.target_dir / BUCKET).as_posix(): path.stat().st_mtime
                 for path in files_in(self.target_dir, BUCKET)}  # fmt: skip
        newer = {
            key: content
            for key, content in unsent.items()
            if content in self.written[key] - {state[0] for state in on_target if state}
            and (self.source_dir / BUCKET / key).stat().st_mtime > dates.get(key, float("inf"))
            and b"zs3-restored" not in self.record_of(key)
        }
        shutil.rmtree(self.source_dir / ".mirror", ignore_errors=True)
        self.has_lost_data = True
        self.require_contents(self.restore(self.source_dir, "--overwrite"))
        for key, content in newer.items():
            self.require(self.content_of(key) == content, f"invariant 1: the newer {key} is gone")
        self.start_source()

    def record_of(self, key: str) -> bytes:
        with contextlib.closing(ServerStore(str(self.source_dir))) as store:
            return json.dumps(store.stat_object(BUCKET, key).headers).encode()

    def replace_source(self, backup: Path | None) -> None:
        self.running.close()
        self.forget_order()
        shutil.rmtree(self.source_dir)
        self.has_lost_data = True
        if backup:
            shutil.copytree(backup, self.source_dir)
        self.accept_losses()
        self.clock.seconds += 2

    def lose_source(self) -> None:
        self.replace_source(None)
        status = self.restore(self.source_dir)
        self.require_target_objects(self.source_dir, status, are_all=True)
        self.start_source()

    def start_empty(self) -> None:
        """The source starts on an empty volume, and its clients go on working."""
        self.forgotten |= self.acknowledged()
        self.replace_source(None)
        self.start_source()

    def back_up(self) -> None:
        shutil.rmtree(self.backup_dir, ignore_errors=True)
        shutil.copytree(self.source_dir, self.backup_dir)
        self.before_backup = self.acknowledged() - self.forgotten

    def restore_backup(self) -> None:
        if self.backup_dir.exists():
            self.forgotten |= self.acknowledged() - self.before_backup
            self.replace_source(self.backup_dir)
            if self.dice.random() < 0.5:
                self.require_contents(self.restore(self.source_dir, "--overwrite"))
            self.start_source()
