"""Runs a generated suite without zs3, with zs3, and test by test, and checks three laws.

real    A second server, which stands for the real S3, gets no request.
order   The same setups, tests and teardowns run, in the same order, as without zs3.
alone   A test finds the same data, requests, events and region in the suite as alone.
"""

import contextlib
import itertools
import json
import os
import random
import subprocess
import sys
from pathlib import Path

from support.servers import HERE
from tools.tests.testing.generated_suites import generate
from zs3_tools.testing import start

STEPS = Path(__file__).with_name("suite_steps.py")


@contextlib.contextmanager
def runner_for(suite, directory, checkout, real_url):
    """Yield a function that runs a suite, and returns its log. The output goes to output.txt."""
    for name, text in (suite.files | {STEPS.name: STEPS.read_text()}).items():
        (directory / name).write_text(text)
    inherited = [name for name in os.environ if not name.startswith(("AWS_", "PYTEST_"))]
    environment = {name: os.environ[name] for name in inherited} | {
        "AWS_ENDPOINT_URL_S3": real_url,
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "PYTHONPATH": os.pathsep.join(map(str, (checkout, directory))),
    }
    logs = (directory / f"log-{number}.txt" for number in itertools.count())

    def run(*arguments, has_zs3=True):
        log = next(logs)
        log.touch()
        arguments = [*suite.arguments, *suite.zs3_arguments * has_zs3, *arguments]
        variables = {"SUITE_LOG": str(log), "SUITE_HAS_ZS3": "yes" if has_zs3 else "no"}
        print(json.dumps([suite.runner, arguments, variables]), file=process.stdin, flush=True)
        assert process.stdout.readline(), (directory / "output.txt").read_text()
        return [json.loads(line) for line in log.read_text().splitlines()]

    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    command = [sys.executable, STEPS.name]
    with (
        open(directory / "output.txt", "w") as output,
        subprocess.Popen(
            command, cwd=directory, env=environment, stderr=output, **pipes
        ) as process,
    ):
        yield run


def last_findings(log):
    """Return what each test has found in its last attempt, by its address."""
    return {line["address"]: line["found"] for line in log if "address" in line}


def broken_laws(seed, directory, alone_count, checkout=HERE):
    """Return the evidence for each law that a suite breaks. `alone_count` tests also run alone."""
    suite = generate(seed)
    broken = {}
    with start() as real, runner_for(suite, directory, checkout, real.url) as run:
        plain = run(has_zs3=False)
        assert real.requests(), (directory / "output.txt").read_text()
        real.reset()
        together = run(*["-p", "xdist", "-n1"] * (suite.runner == "xdist"))
        steps = ([line["step"] for line in log] for log in (plain, together))
        if differences := [pair for pair in itertools.zip_longest(*steps) if pair[0] != pair[1]]:
            broken["order"] = "without zs3: {}, with zs3: {}".format(*differences[0])
        found = last_findings(together)
        for address in random.Random(seed).sample(sorted(found), min(alone_count, len(found))):
            alone = last_findings(run(address)).get(address)
            if alone != found[address] and not real.requests():  # nobody resets the real S3
                broken["alone"] = f"{address} finds {found[address]}, but alone {alone}"
        if senders := {request.headers["user-agent"] for request in real.requests()}:
            broken["real"] = f"requests from {sorted(senders)}"
    return broken
