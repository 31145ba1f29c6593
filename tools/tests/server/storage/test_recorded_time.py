"""The time is rarely written to disk, and objects still never age faster than real time."""

import random

import pytest

import zs3
from support.patches import patch_zs3
from zs3_tools.server.storage import clock
from zs3_tools.server.storage.clock import Clock
from zs3_tools.server.storage.store import ServerStore

START = 1.9e9
HOUR = 3600.0


@pytest.mark.parametrize("seed", range(30))
def test_ages_are_never_too_high_and_an_idle_server_writes_nothing(seed, tmp_path, monkeypatch):
    """Without a hardware clock, only the time during which the machine runs may count."""
    chance = random.Random(seed)
    monkeypatch.setattr(clock, "has_hardware_clock", lambda: False)
    patch_zs3(monkeypatch, "CLOCK", Clock())
    store = ServerStore(str(tmp_path))
    file = tmp_path / ".locks/time"
    now, up = START, 100.0
    real_age = lost = 0.0  # of an object from START; `lost` may have been lost in power failures
    unrecorded = 0.0
    zs3.note_time(store, now, up)
    for _ in range(40):
        step = chance.choice(["idle", "idle", "write", "jump", "crash", "power failure"])
        before = zs3.file_state(file.stat())
        if step == "idle":
            seconds = chance.uniform(1, 2000) * HOUR
            now, up, real_age = now + seconds, up + seconds, real_age + seconds
            unrecorded += seconds
        elif step == "jump":
            now += chance.uniform(1, 2000) * HOUR
        elif step in ("crash", "power failure"):
            patch_zs3(monkeypatch, "CLOCK", Clock())
        if step == "power failure":
            now, up = now + chance.uniform(1, 2000) * HOUR, 100.0
            lost += unrecorded
        zs3.note_time(store, now, up, must_record=step == "write")
        if step in ("idle", "crash"):
            assert zs3.file_state(file.stat()) == before
        else:
            unrecorded = 0.0
        age = now - START - clock.CLOCK.delay(START)
        assert real_age - lost - 1 <= age <= real_age + 1
    store.close()
