"""Generated owners copy, rename, rehearse, move and forget their backup job between restores.

The invariants: no restore brings back a revoked access key without asking or saying so, and none
asks while the backed-up server runs. A model of the guide's rule also predicts each result."""

import dataclasses
import itertools
import shutil
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from support.backup_site import BackedUp
from tools.tests.commands.backup.stored_keys import change, keys_in


@dataclasses.dataclass(eq=False)
class Copy:
    """The model of a data directory or a backup."""

    path: Path
    keys: frozenset = frozenset()
    changes: frozenset = frozenset()
    was_real: bool = False


class Life:
    def __init__(self, home, pick):
        self.home = home
        self.pick = pick
        self.numbers = itertools.count()
        self.real = self.job = self.running = Copy(home.data, was_real=True)
        self.directories = [self.real]
        self.backups = {}  # a backup -> the directory that has made it
        self.edit(self.real)
        self.back_up()

    def new_path(self):
        return self.home.top / f"{self.pick.choice('az')}-{next(self.numbers)}"

    def add(self, source, path):
        self.directories.append(Copy(path, source.keys, source.changes))
        return self.directories[-1]

    def edit(self, directory):
        number = next(self.numbers)
        name = self.pick.choice([f"key-{number}", *sorted(directory.keys)])
        change(directory.path, **{"remove" if name in directory.keys else "add": name})
        directory.keys ^= {name}
        directory.changes |= {number}

    def serve(self, directory):
        self.running = directory
        if directory:
            self.home.start(directory.path)
        else:
            self.home.stop()

    def switch_to(self, directory):
        self.serve(self.pick.choice([directory, None]))
        self.real = directory
        directory.was_real = True
        if self.job not in self.directories or self.pick.choice(["update", "forget"]) == "update":
            self.job = directory

    def change_keys(self):
        self.edit(self.real)

    def change_a_copy(self):
        self.edit(self.pick.choice(self.directories))

    def start_or_stop(self):
        staging = [each for each in self.directories if not each.was_real]
        self.serve(self.pick.choice([None, self.real, *staging[-1:]]))

    def back_up(self):
        self.home.data = self.job.path
        assert self.home.back_up() == 0, self.home.output
        self.backups[Copy(self.home.backups()[-1], self.job.keys, self.job.changes)] = self.job

    def copy(self, is_far=False):
        path = self.new_path() / "data" if is_far else self.new_path()
        return self.add(self.real, shutil.copytree(self.real.path, path))

    def move(self):
        self.serve(None)
        self.switch_to(self.copy(is_far=self.pick.choice([False, True])))

    def rename(self):
        if self.real.path.parent == self.home.top:
            self.serve(None)
            self.real.path = self.real.path.rename(self.new_path())

    def lose(self):
        self.serve(None)
        shutil.rmtree(self.real.path)
        self.directories.remove(self.real)
        self.restore_and_switch()

    def restore_and_switch(self):
        self.switch_to(self.rehearse())

    def rehearse(self):
        home = self.home
        *_, newest = backups = [*self.backups][self.pick.randrange(len(self.backups)) :]
        original = self.backups[newest]
        chosen = original if original in self.directories else newest
        makers = [self.backups[each] for each in backups]
        seen = [each for each in self.directories if each.path.parent == home.top or each in makers]
        changed = [
            each for each in seen if each.changes - chosen.changes and each.keys != chosen.keys
        ]
        places = {"source": backups[0].path, "into": self.new_path()}

        status = home.restore(**places)
        assert status == (2 if changed and self.running is not original else 0), home.output
        assert all(str(each.path) in home.output for each in changed), home.output
        if status:
            assert not home.restored.exists()
            chosen = self.real if self.real in self.directories else newest
            assert home.restore(f"--old-data-dir={chosen.path}", **places) == 0, home.output
        elif set(keys_in(home.restored)) - self.real.keys:
            is_named = str(self.real.path) in home.output.partition("different keys")[2]
            assert is_named or "that you have revoked since" in home.output, home.output
        assert keys_in(home.restored) == sorted(chosen.keys), home.output
        return self.add(chosen, home.restored)


EVENTS = [
    Life.change_keys, Life.change_keys, Life.change_a_copy, Life.start_or_stop, Life.back_up,
    Life.copy, Life.move, Life.rename, Life.lose, Life.restore_and_switch, Life.rehearse,
]  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("lives", [6, pytest.param(200, marks=pytest.mark.heavy)])
@pytest.mark.timeout(1800)
def test_no_restore_silently_brings_back_a_revoked_key(lives):
    @settings(max_examples=lives, deadline=None, derandomize=True)
    @given(st.lists(st.sampled_from(EVENTS), min_size=15), st.randoms(use_true_random=True))
    def live(events, pick):
        with BackedUp() as home:
            life = Life(home, pick)
            for event in (*events, Life.rehearse):
                event(life)

    live()
