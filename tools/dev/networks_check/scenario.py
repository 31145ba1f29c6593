"""What each scenario is given, and what it reports."""

import base64
import os
from pathlib import Path
from typing import NamedTuple


class Options(NamedTuple):
    source: Path  # the checkout under test
    baseline: Path  # the checkout with which it is compared
    periods: int  # how often an intermittent line comes up


class Verdict(NamedTuple):
    has_passed: bool
    text: str


def at_most(limit: float, value: float, text: str) -> Verdict:
    return Verdict(value <= limit, f"{text}: {value:.2f} (at most {limit:g})")


def random_text(size: int) -> str:
    return base64.b64encode(os.urandom(size * 3 // 4 + 3)).decode()[:size]
