"""Random histories of settings, locks, old backups and restores, checked against a model.

The model has what clients have last asked for. Whatever directory the source has run on since then,
`zs3 restore --saved-configuration` brings that back, or names what it withholds. It brings back no
other lock, and the status reports a difference only if the source has gone back in time.

Contents repeat, so the model tells versions apart by a number in their metadata."""

import contextlib
import itertools
import os
import random
import shutil

import pytest

import zs3
from support.checksums import md5_base64
from support.mirror_site import Site, run_command, serve
from support.mirrors import tag
from support.writes import configure, deny_reading, set_legal_hold
from zs3_tools.commands import restore

MODE = "x-amz-object-lock-mode"
UNTIL = "x-amz-object-lock-retain-until-date"
HOLD = "x-amz-object-lock-legal-hold"
BYPASS = {"x-amz-bypass-governance-retention": "true"}
NUMBER = "x-amz-meta-number"
CONTENTS = b"same", b"same", b"same", b"also", b"different"
KINDS = "retention", "legal-hold"
KEYS = "k", "k", "k", "other"
SEEDS = int(os.environ.get("ZS3_HISTORIES", "8"))


def versions_of(s3):
    """Return the key and the ID of each version that is not a delete marker."""
    page = s3.on_bucket("GET", "versions").ok()
    return list(zip(page.texts("Version/Key"), page.texts("Version/VersionId"), strict=True))


def locks_of(answer):
    """Return the locks of a version that a GET has returned."""
    retention = answer.headers.get(MODE), answer.headers.get(UNTIL)
    return {
        "retention": retention if all(retention) else None,
        "legal-hold": answer.headers.get(HOLD) == "ON",
    }


def locks_by_number(s3):
    """Return the number and the locks of each version."""
    answers = (s3.get(key, {"versionId": version}).ok() for key, version in versions_of(s3))
    return [(answer.headers[NUMBER], locks_of(answer)) for answer in answers]


def protects(found, wanted):
    """Return whether a lock is at least as strong as another lock of its kind."""
    if not found or found is True:
        return bool(found)
    return found[0] in (wanted[0], "COMPLIANCE") and found[1] >= wanted[1]


class History:
    def __init__(self, site, seed):
        self.site = site
        self.random = random.Random(seed)
        self.numbers = itertools.count(1)
        self.steps = []
        self.backups = []
        self.settings = {}  # the response to a GET, by subresource
        self.locks = {}  # by the number of a version, and kind
        self.allowed = {}  # the same, with a list of the locks that a restore may bring back
        self.doubled = set()  # numbers that were sent twice, and so restored as two versions
        self.is_outdated = False  # whether the source may lack something that a client has set

    # --- Clients ---

    def note_setting(self, name):
        answer = self.site.here.on_bucket("GET", name)
        self.settings[name] = answer.body if answer.status == 200 else None

    def note_locks(self, key, version, *kinds):
        answer = self.site.here.get(key, {"versionId": version}).ok()
        number = answer.headers[NUMBER]
        for kind in kinds:
            self.locks[number, kind] = locks_of(answer)[kind]
            others = self.allowed[number, kind] if number in self.doubled else []
            self.allowed[number, kind] = [*others, locks_of(answer)[kind]]
        self.steps.append((key, number, answer.body, locks_of(answer)))

    def deny(self):
        deny_reading(self.site.here, f"secret-{next(self.numbers)}").ok()
        self.note_setting("policy")

    def delete_policy(self):
        self.site.here.on_bucket("DELETE", "policy").ok()
        self.note_setting("policy")

    def set_default_retention(self):
        default = zs3.xml(DefaultRetention=zs3.xml(Mode="GOVERNANCE", Days=next(self.numbers) + 9))
        rule = self.random.choice([default, None])
        content = zs3.xml(ObjectLockEnabled="Enabled", Rule=rule)
        document = zs3.xml(ObjectLockConfiguration=content).encode()
        configure(self.site.here, "object-lock", document).ok()
        self.note_setting("object-lock")

    def upload(self):
        key = self.random.choice(KEYS)
        body = self.random.choice(CONTENTS)
        headers = {"content-md5": md5_base64(body), NUMBER: str(next(self.numbers))}
        headers |= self.random.choice([{}, {HOLD: "ON"}])
        answer = self.site.here.on_key("PUT", key, "", body, headers).ok()
        self.note_locks(key, answer.headers["x-amz-version-id"], *KINDS)

    def pick_version(self):
        if not versions_of(self.site.here):
            self.upload()
        return self.random.choice(versions_of(self.site.here))

    def hold(self):
        key, version = self.pick_version()
        set_legal_hold(self.site.here, key, version, self.random.choice(["ON", "OFF"])).ok()
        self.note_locks(key, version, "legal-hold")

    def retain(self):
        key, version = self.pick_version()
        mode = self.random.choice(["GOVERNANCE", "GOVERNANCE", "COMPLIANCE", None])
        until = mode and f"{self.random.randint(2090, 2099)}-01-01T00:00:00Z"
        body = zs3.xml(Retention=zs3.xml(Mode=mode, RetainUntilDate=until)).encode()
        query = {"retention": "", "versionId": version}
        headers = {"content-md5": md5_base64(body)} | BYPASS
        if self.site.here.on_key("PUT", key, query, body, headers).status == 200:
            self.note_locks(key, version, "retention")

    def tag(self):
        key, version = self.pick_version()
        tag(self.site.here, key, str(next(self.numbers)), versionId=version).ok()

    def delete(self):
        self.site.here.delete(self.random.choice(KEYS)).ok()

    def delete_version(self):
        key, version = self.pick_version()
        number = self.site.here.get(key, {"versionId": version}).ok().headers[NUMBER]
        if self.site.here.on_key("DELETE", key, {"versionId": version}).status == 204:
            self.steps.append((key, number))
            self.locks = {name: lock for name, lock in self.locks.items() if name[0] != number}

    # --- The operator ---

    def options(self):
        overwrites = self.random.random() < 0.5
        self.steps.append({"mirror_overwrite": overwrites})
        return {"mirror_overwrite": overwrites}

    def note_doubled_versions(self):
        numbers = [number for number, _ in locks_by_number(self.site.here)]
        self.doubled.update(number for number in numbers if numbers.count(number) > 1)

    def note_outdated_source(self):
        """An old directory may have locks that clients have released since. They count again."""
        self.is_outdated = True
        self.note_doubled_versions()
        for number, found in locks_by_number(self.site.here):
            for kind in KINDS:
                self.allowed[number, kind].append(found[kind])

    def new_path(self):
        return self.site.top / f"copy-{next(self.numbers)}"

    def back_up(self):
        self.site.stop()
        self.backups.append(shutil.copytree(self.site.data, self.new_path()))
        self.site.start()

    def return_to_backup(self):
        backup = self.random.choice(self.backups)
        self.steps.append(backup.name)
        self.site.switch_to(shutil.copytree(backup, self.new_path()), **self.options())
        self.note_outdated_source()

    def roll_back(self):
        """Return to a backup as to a snapshot, so that the mirror takes it for the original."""
        site = self.site
        site.stop()
        backup = self.random.choice(self.backups)
        record, old_record = (each / ".mirror/pairing" for each in (site.data, backup))
        if old_record.exists() and old_record.read_bytes() == record.read_bytes():
            self.steps.append(backup.name)
            for path in [*site.data.iterdir(), *record.parent.iterdir()]:
                if path not in (record, record.parent):
                    shutil.rmtree(path) if path.is_dir() else path.unlink()
            ignore = shutil.ignore_patterns(record.name)
            shutil.copytree(backup, site.data, ignore=ignore, dirs_exist_ok=True)
        site.start(**self.options())
        self.note_outdated_source()

    def restart(self):
        self.site.start(**self.options())

    def resync(self):
        self.site.wait()
        assert self.is_outdated or self.site.problems() == "", self.steps

    def restore(self):
        """Check a restore, and keep it as a backup to which the operator may return."""
        path = self.new_path()
        arguments = self.site.url, f"--data-dir={path}", "--jobs=1", "--saved-configuration"
        status, output = run_command(restore, *arguments)
        story = *self.steps, output
        assert (status == 1) == ("not restored" in output), story
        assert "not restored: 'photos/" not in output, story  # no object is ever missing
        with contextlib.ExitStack() as stack:
            _, s3 = serve(stack, path, extension="object-lock")
            for name, wanted in self.settings.items():
                answer = s3.on_bucket("GET", name)
                found = answer.body if answer.status == 200 else None
                assert found == wanted or f"not restored: 'photos?{name}'" in output, story
            restored = locks_by_number(s3)
        self.check_locks(restored, story)
        self.backups.append(path)
        return path

    def check_locks(self, restored, story):
        for (number, kind), wanted in self.locks.items():
            found = [locks[kind] for each, locks in restored if each == number]
            is_kept = not wanted or any(protects(lock, wanted) for lock in found)
            assert is_kept, f"version {number} has lost its {kind}: {story}"
        for number, locks in restored:
            for kind, lock in locks.items():
                is_allowed = not lock or lock in self.allowed[number, kind]
                assert is_allowed, f"version {number} has an extra {kind}: {story}"

    def fail_over(self):
        """Continue on a fresh restore, in which the versions have new IDs."""
        self.site.switch_to(shutil.copytree(self.restore(), self.new_path()))
        self.note_doubled_versions()
        self.resync()

    def run(self, count, goes_back):
        self.set_default_retention()
        self.deny()
        for step in self.upload, self.upload, self.back_up:
            step()
        clients = [self.upload, self.hold, self.retain] * 4
        clients += [self.deny, self.set_default_retention, self.hold, self.delete_version] * 2
        clients += [self.delete_policy, self.tag, self.delete]
        operator = [self.restart, self.resync, self.resync, self.restore, self.fail_over]
        if goes_back:
            operator += [self.back_up, self.return_to_backup, self.roll_back] * 2
        steps = self.random.choices(clients + operator, k=count)
        for step in [*steps, self.resync, self.restore]:
            self.steps.append(step.__name__)
            self.site.clock.seconds += 20
            step()


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize("seed", range(SEEDS))
def test_a_restore_brings_back_the_locks_and_settings_that_clients_asked_for(tmp_path, seed):
    with Site(tmp_path, extension="mirror,object-lock", mirror_configuration=True) as site:
        site.enable_versioning()
        History(site, seed).run(40, goes_back=seed % 2)
