"""Fuzz zs3 for some minutes, with the Python of a test environment:

    build/python3.15/bin/python tools/tests/fuzz --minutes 30

Each round starts a new server with the next seed. To repeat a round in which the fuzzer found
something, pass its `--server` and `--seed`. The exit status is 1 if there was a finding.
`--server=lone` fuzzes only a copy of zs3.py that runs alone.

    examples.py    valid requests for every operation
    mutations.py   changes a text, a JSON document or an XML document
    messages.py    turns an example into bytes: mutated, signed and perhaps mutated again
    rounds.py      starts a server, sends the messages, and checks the responses
    memory.py      sends bulky requests to `zs3 server`, and measures its memory and its responses
"""

import argparse
import itertools
import secrets
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

HERE = Path(__file__).resolve().parents[3]
sys.path[:1] = [str(HERE), str(HERE / "tools/dev"), str(HERE / "tools/tests")]

from fuzz.memory import measure_memory  # noqa: E402
from fuzz.rounds import SERVERS, run_round  # noqa: E402

ROUND_REQUESTS = 3000


def check_memory(seed: int) -> int:
    """Print what bulky requests cost `zs3 server`, and return the number of findings."""
    with tempfile.TemporaryDirectory() as directory:
        usage = measure_memory(seed, Path(directory))
    sizes = f"peak memory {usage.peak:,}, retained {usage.retained:,}, response {usage.response:,}"
    print(f"--seed={seed}: most bytes: {sizes}", *usage.findings, sep="\n", flush=True)
    return len(usage.findings)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=0, help="default: one round")
    parser.add_argument("--seed", type=int, default=secrets.randbelow(10**9))
    parser.add_argument("--server", choices=SERVERS, help="default: each in turn")
    args = parser.parse_args()

    deadline = time.monotonic() + args.minutes * 60
    kinds = itertools.cycle([args.server] if args.server else SERVERS)
    statuses = Counter[int]()
    findings = 0 if args.server == "lone" else check_memory(args.seed)
    for seed, kind in enumerate(kinds, args.seed):
        with tempfile.TemporaryDirectory() as directory:
            result = run_round(kind, seed, ROUND_REQUESTS, Path(directory))
        statuses += result.statuses
        findings += len(result.findings)
        slowest = f"slowest request: {result.max_cpu_seconds:.2f} s of CPU"
        print(f"--server={kind} --seed={seed}: {slowest}", *result.findings, sep="\n", flush=True)
        if time.monotonic() >= deadline:
            break
    print(f"Python {sys.version.split()[0]}: {statuses.total()} requests, {findings} findings")
    print("By status (0: no response was due):", dict(sorted(statuses.items())))
    return 1 if findings else 0


sys.exit(main())
