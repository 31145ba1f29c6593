"""The measuring scripts and fault scenarios that no other test runs still work, at a small size."""

import re
import subprocess
import sys

import pytest

from support.servers import HERE

pytestmark = [pytest.mark.heavy, pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")]

# A command in tools/dev -> a pattern for a line of its results.
COMMANDS = {
    "benchmarking/convert.py --objects=100,200 --large=1 --rounds=1": r"MiB.*\d",
    "benchmarking/eviction.py --objects=1000": r"Evicted [1-9]",
    "benchmarking/growth.py --of keys --all": r"\| 3 \| 200 keys \| HeadObject .*\d",
    "benchmarking/many_objects.py --objects=1000": r"1,000 in one folder.*\d",
    "benchmarking/usage.py --objects=1000 --rounds=1": r"1,000 in one folder.*\d",
    "chaos.py contention --seeds=1 --seconds=4 --nodes=3 --faults=kill": "no violation",
    "chaos.py gc-race --times=50": "no violation",
}


@pytest.mark.parametrize("command", COMMANDS)
def test_a_script_succeeds_and_prints_its_results(command):
    words = [sys.executable, *f"tools/dev/{command}".split()]
    output = subprocess.check_output(words, cwd=HERE, text=True)
    assert re.search(COMMANDS[command], output)
