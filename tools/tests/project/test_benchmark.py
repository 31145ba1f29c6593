"""A short run of benchmark.py."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from support.servers import HERE


@pytest.mark.slow
def test_benchmark_prints_the_ratios_of_two_versions():
    options = ["--rounds=1", "--seconds=0.05", "--workloads"]
    command = [sys.executable, str(HERE / "benchmark.py"), "zs3", f"old={HERE / 'zs3.py'}"]
    command += [*options, "objects 1KB c8,list 2K c1,bytecodes"]
    done = subprocess.run(command, check=True, capture_output=True, text=True)
    assert "error" not in done.stderr
    ratios = done.stdout.partition("zs3 / old")[2]
    for row in ("PUT 1KB c8", "GET 1KB c8", "DELETE 1KB c8", "LIST 2K c1"):
        assert ratios.count(f"\n{row} ") == 1
    assert re.search(r"\nLIST +- .* 1 ±0%\n", ratios)
