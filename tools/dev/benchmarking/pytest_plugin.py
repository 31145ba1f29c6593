"""Compare the CPU time of tests that use the pytest plugin with tests that use moto's mock_aws.

    python3 tools/dev/benchmarking/pytest_plugin.py [--rounds=5] [--baseline=DIRECTORY]

It installs pytest, boto3, moto and this checkout with pip, into a temporary directory. --baseline
adds a column for another checkout of zs3. The columns take turns, and each figure is a median.

First run: a whole pytest process with one small test, with only the bytecode that pip has written.
Small test: a new client and four requests. It includes the test's setup and teardown, and the
server, which runs in the same process. Empty test: only that setup and teardown.
"""

import argparse
import collections
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import venv
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
TEST_COUNT = 20
TESTS = f"""
import boto3, pytest

@pytest.mark.parametrize("_", range({TEST_COUNT}))
def test_small(backend, _):
    s3 = boto3.client("s3", region_name="us-east-1")
    s3.create_bucket(Bucket="photos")
    s3.put_object(Bucket="photos", Key="cat", Body=b"meow")
    assert s3.get_object(Bucket="photos", Key="cat")["Body"].read() == b"meow"
    assert s3.list_objects_v2(Bucket="photos")["KeyCount"] == 1

@pytest.mark.parametrize("_", range({TEST_COUNT}))
def test_empty(backend, _):
    pass
"""
TIMER = """
import time, pytest

@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_protocol(item):
    began = time.process_time()
    yield
    print("\\nseconds", item.originalname, time.process_time() - began)
"""
ZS3_FIXTURE = """
@pytest.fixture
def backend(zs3_server):
    pass
"""
MOTO_FIXTURE = """
import moto

@pytest.fixture
def backend():
    with moto.mock_aws():
        yield
"""
ROWS = {"first": "First run", "test_small": "Small test", "test_empty": "Empty test"}


def install(python: Path, *arguments: object) -> None:
    subprocess.run([python, "-m", "pip", "install", "--quiet", *map(str, arguments)], check=True)


def cpu_seconds_of_children() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def run_pytest(python: Path, project: Path, selection: str) -> str:
    """Run tests without saving any bytecode, so that the environment stays fresh."""
    environment = {
        "PATH": os.defpath,
        "HOME": str(project),
        "PYTHONPATH": str(project / "packages"),
        "AWS_EC2_METADATA_DISABLED": "true",
    }
    command = [str(python), "-B", "-m", "pytest", "-qs", selection]
    done = subprocess.run(
        command, cwd=project, env=environment, capture_output=True, text=True, check=False
    )
    if done.returncode:
        sys.exit(done.stdout + done.stderr)
    return done.stdout


def measure(python: Path, project: Path, seconds: dict[str, list[float]]) -> None:
    """Add one round's measurements to each row."""
    before = cpu_seconds_of_children()
    run_pytest(python, project, "test_s3.py::test_small[0]")
    seconds["first"].append(cpu_seconds_of_children() - before)
    for line in run_pytest(python, project, "test_s3.py").splitlines():
        if line.startswith("seconds "):
            _, row, value = line.split()
            seconds[row].append(float(value))


def print_table(columns: dict[str, dict[str, list[float]]]) -> None:
    print(f"| CPU time (ratio to moto) | {' | '.join(columns)} |")
    print("|---|" + "--:|" * len(columns))
    for row, title in ROWS.items():
        medians = {name: statistics.median(seconds[row]) for name, seconds in columns.items()}
        cells = [
            f"{each * 1000:.2f} ms ({each / medians['moto']:.2f})" for each in medians.values()
        ]
        print(f"| {title} | {' | '.join(cells)} |")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--baseline", type=os.path.abspath, metavar="DIRECTORY")
    options = parser.parse_args()
    checkouts = {"moto": None, "zs3": ROOT}
    if options.baseline:
        checkouts["baseline"] = options.baseline
    with tempfile.TemporaryDirectory() as work:
        venv.create(f"{work}/venv", with_pip=True, symlinks=True)
        python = Path(work, "venv/bin/python")
        install(python, "pytest", "boto3", "moto[s3]")
        for name, checkout in checkouts.items():
            project = Path(work, name)
            project.mkdir()
            (project / "test_s3.py").write_text(TESTS)
            (project / "conftest.py").write_text(
                TIMER + (ZS3_FIXTURE if checkout else MOTO_FIXTURE)
            )
            if checkout:
                install(python, f"--target={project}/packages", checkout)
        columns: dict[str, dict[str, list[float]]] = {
            name: collections.defaultdict(list) for name in checkouts
        }
        for _ in range(options.rounds):
            for name, seconds in columns.items():
                measure(python, Path(work, name), seconds)
    print_table(columns)


if __name__ == "__main__":
    main()
