#!/usr/bin/env python3
"""Build the files of a release from the current commit, and try each server in them.

    python3 tools/dev/release.py [--output=dist] [--tag=vVERSION] [--image=REPOSITORY]
    python3 tools/dev/release.py --begin=VERSION     only write the next version into the files

It writes the lone zs3.py, the bundle zs3.pyz, the wheel, the sdist, the systemd units, the Helm
chart and SHA256SUMS. The same commit, options, Python and hatchling give the same bytes. It refuses
if the work tree has changes, or if the version, tools/zs3-version, the changelog, the chart, the
tag and the list in releases.py disagree.
See tools/dev/README.md for the whole procedure."""

import argparse
import gzip
import hashlib
import http.client
import importlib.util
import io
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT))

from releases import MISLABELED, RELEASES  # noqa: E402
lazy from signing import Connection  # noqa: E402  # zs3 imports only if the versions agree

NEEDED_PACKAGES = ("blake3", "hatchling", "pip")
CREDENTIAL = ("release", "release-check-secret")
START_SECONDS = 120  # for a server to store its first object
IMAGE_REPOSITORY = re.compile(r"([a-z0-9.-]+:[0-9]+/)?[a-z0-9][a-z0-9._/-]*")  # without a tag
VERSION_PLACES = {  # a file -> a pattern for each place where it has the version
    "zs3.py": r'(?m)(?<=^VERSION = ").*(?=")',
    "tools/zs3-version": r".+",
    "tools/chart/Chart.yaml": r"(?m)(?:(?<=^version: )|(?<=^appVersion: )).*",
    "docs/guides/kubernetes.md": r'(?<=version: "\^)[\d.]+',
    "tools/image/kubernetes.yaml": r"(?<=/zs3:)[\d.]+",
}
CHART_TIME = 1_580_601_600  # the date that hatchling gives the files of the sdist

type Command = Sequence[str | Path]


class Refused(Exception):
    """The reason why there is no release."""


def environment() -> dict[str, str]:
    """Return the variables for a child process, without any that configure zs3 or Python."""
    own = ("ZS3_", "MINIO_", "PYTHON", "SOURCE_DATE_EPOCH")
    kept = {name: value for name, value in os.environ.items() if not name.startswith(own)}
    return kept | {"PYTHONDONTWRITEBYTECODE": "1"}


def run(*command: str | Path, directory: Path = ROOT) -> bytes:
    """Run a command, and return its output. Raises Refused if it fails."""
    done = subprocess.run(
        command, cwd=directory, env=environment(), capture_output=True, check=False
    )
    if done.returncode:
        raise Refused(f"{' '.join(map(str, command))} failed:\n{done.stderr.decode()}")
    return done.stdout


# --- Checking ---


def version_in(source: str) -> str:
    """Return the version that a text of zs3.py reports."""
    return "".join(re.findall(r'(?m)^VERSION = "(.*)"', source))


def check_changelog(version: str, changelog: str) -> None:
    """Raise Refused unless the changelog has this version, followed by the earlier releases."""
    headings = re.findall(r"(?m)^## \[(.*?)\] - (.*)", changelog)
    listed = [name for name, _ in headings]
    if listed[:1] != [version]:
        raise Refused(f"zs3.py has the version {version}, but CHANGELOG.md does not begin with it")
    if listed[1:] != list(RELEASES):
        others = ", ".join(sorted({*listed[1:]} ^ RELEASES.keys())) or "the order"
        raise Refused(f"CHANGELOG.md and tools/dev/releases.py disagree about {others}")
    numbers = [tuple(map(int, re.findall("[0-9]+", name))) for name in listed]
    if numbers != sorted(set(numbers), reverse=True):
        raise Refused(f"the version {version} must be higher than all earlier versions")


def check_chart(version: str, chart: str) -> None:
    """Raise Refused unless a text of Chart.yaml has this version, for itself and for its image."""
    if re.findall(r"(?m)^(?:version|appVersion): (.*)", chart) != [version, version]:
        raise Refused(f"tools/chart/Chart.yaml needs {version} as its version and its appVersion")


def check_commit(tag: str | None) -> str:
    """Return the version to release. Raises Refused."""
    version = version_in((ROOT / "zs3.py").read_text("utf-8"))
    changelog = (ROOT / "CHANGELOG.md").read_text("utf-8")
    check_changelog(version, changelog)
    if (ROOT / "tools/zs3-version").read_text("utf-8").strip() != version:
        raise Refused(f"tools/zs3-version needs {version}, or zs3.py would refuse that directory")
    check_chart(version, (ROOT / "tools/chart/Chart.yaml").read_text("utf-8"))
    if undated := re.search(r"(?m)^## \[(.*?)\] - (?!\d{4}-\d\d-\d\d$)", changelog):
        raise Refused(f"{undated[1]} has no date in CHANGELOG.md")
    if tag not in (None, f"v{version}"):
        raise Refused(f"the tag {tag} does not fit the version {version}")
    for name, commit in RELEASES.items():
        found = version_in(run("git", "show", f"{commit}:zs3.py").decode())
        if found != name and name not in MISLABELED:
            raise Refused(f"tools/dev/releases.py lists {commit} as {name}, but it is {found}")
    if run("git", "status", "--porcelain", "--untracked-files=no"):
        raise Refused("the work tree has changes. Commit them first")
    return version


# --- Building ---


def build_package(kind: str, source: Path, output: Path) -> None:
    """Build the sdist or the wheel, with the backend that pip would use."""
    code = f"from hatchling import build; build.build_{kind}({str(output)!r})"
    run(sys.executable, "-c", code, directory=source)


def package_chart(chart: Path, image: str) -> bytes:
    """Return the chart's archive, with a default image. `helm package` would record the time."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for path in sorted(filter(Path.is_file, chart.rglob("*"))):
            content = path.read_bytes()
            if path == chart / "values.yaml":
                content = content.replace(b'repository: ""', f'repository: "{image}"'.encode())
            member = tarfile.TarInfo(f"zs3/{path.relative_to(chart).as_posix()}")
            member.size = len(content)
            member.mtime = CHART_TIME
            archive.addfile(member, io.BytesIO(content))
    return gzip.compress(buffer.getvalue(), mtime=0)


def build(version: str, image: str, scratch: Path, output: Path) -> None:
    """Write the files. Everything but the sdist is built from the sdist, so it lacks nothing."""
    run("git", "checkout-index", "--all", f"--prefix={scratch}/commit/")
    build_package("sdist", scratch / "commit", output)
    run("tar", "--extract", "--file", output / f"zs3-{version}.tar.gz", directory=scratch)
    source = scratch / f"zs3-{version}"
    build_package("wheel", source, output)
    shutil.copy(source / "zs3.py", output)
    for unit in (source / "tools/systemd").iterdir():
        shutil.copy(unit, output)
    (output / f"zs3-{version}.tgz").write_bytes(package_chart(source / "tools/chart", image))
    run(sys.executable, source / "zs3.py", "bundle", f"--output={output}/zs3.pyz")
    lines = [
        f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.name}\n"
        for path in sorted(output.iterdir())
    ]
    (output / "SHA256SUMS").write_text("".join(lines), "utf-8")


# --- Trying the servers ---


def send(port: int, method: str, path: str, body: bytes = b"") -> tuple[int, bytes]:
    """Send a signed request, and return the status and the body of its response."""
    with Connection(port, CREDENTIAL, START_SECONDS) as connection:
        return connection.send(method, path, body)


def stores_objects(server: subprocess.Popen[bytes], log: Path) -> bool:
    """Wait until a server is ready, and return whether it stores and returns an object."""
    deadline = time.monotonic() + START_SECONDS
    while server.poll() is None and time.monotonic() < deadline:
        address = re.search(r"http://127\.0\.0\.1:(\d+)", log.read_text("utf-8"))
        if address and send(int(address[1]), "PUT", "/check")[0] != 503:  # a node is starting
            content = os.urandom(100_000)
            send(int(address[1]), "PUT", "/check/object", content)
            return send(int(address[1]), "GET", "/check/object") == (200, content)
        time.sleep(0.1)
    return False


def try_server(name: str, command: Command, scratch: Path) -> None:
    """Start a server in an empty directory. Raises Refused unless it works."""
    directory = Path(tempfile.mkdtemp(dir=scratch))
    log = directory / "log"
    options = "--host=127.0.0.1", "--port=0", f"--acl=admin:{':'.join(CREDENTIAL)}"
    with (
        log.open("wb") as file,
        subprocess.Popen(
            [*command, *options], cwd=directory, env=environment(), stderr=file
        ) as server,
    ):
        try:
            works = stores_objects(server, log)
        except OSError, http.client.HTTPException:
            works = False
        finally:
            server.terminate()
    if not works:
        raise Refused(f"{name} did not store and return an object:\n{log.read_text('utf-8')}")
    print(f"{name} stores and returns an object", flush=True)


def try_servers(version: str, scratch: Path, output: Path) -> None:
    """Try each way to get a server. Only the cluster node can see any installed packages."""
    alone = scratch / "alone"
    alone.mkdir()
    shutil.copy(output / "zs3.py", alone)
    run(sys.executable, "-m", "venv", "--without-pip", scratch / "venv")
    python = scratch / "venv/bin/python"
    commands: dict[str, Command] = {
        "zs3.py": [python, alone / "zs3.py"],
        "a node": [sys.executable, output / "zs3.pyz", "--distributed"],
        "zs3.pyz": [python, output / "zs3.pyz", "--extension=users"],
        "the sdist": [python, scratch / f"zs3-{version}/zs3.py", "--extension=users"],
    }
    for name, command in commands.items():
        try_server(name, command, scratch)
    [wheel] = output.glob("*.whl")
    run(sys.executable, "-m", "pip", "--python", python, "install", "--no-index", wheel)
    try_server("the wheel", [scratch / "venv/bin/zs3", "--extension=users"], scratch)


# --- The command ---


def release(output: Path, version: str, image: str) -> None:
    """Create the output directory, but only once all of its servers have worked."""
    with tempfile.TemporaryDirectory(prefix="zs3-release-") as name:
        scratch = Path(name)
        files = scratch / "files"
        files.mkdir()
        build(version, image, scratch, files)
        try_servers(version, scratch, files)
        shutil.copytree(files, output, dirs_exist_ok=True)
    print(f"Wrote zs3 {version} to {output}:\n{(output / 'SHA256SUMS').read_text('utf-8')}", end="")


def begin(version: str, root: Path = ROOT) -> None:
    """Write a version into each file that has it, apart from the changelog."""
    for name, pattern in VERSION_PLACES.items():
        text = (root / name).read_text("utf-8")
        (root / name).write_text(re.sub(pattern, version, text), "utf-8")


def repeat_with_packages() -> int:
    """Run this command again in the virtual environment of the tests, and return its status."""
    directory = ROOT / "build/python{}.{}".format(*sys.version_info)
    if Path(sys.prefix) == directory:
        raise Refused(f"{directory} lacks a package. Delete that directory, and try again")
    print(f"Using the packages of the tests in {directory}", flush=True)
    run(sys.executable, "tools/tests", "--version")  # installs them
    return subprocess.call([directory / "bin/python", *sys.argv])


def main() -> int:
    """Run the command, and return its exit status."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--output", type=Path, default=ROOT / "dist", help="an empty directory")
    parser.add_argument("--tag", help="the Git tag that must fit the version")
    parser.add_argument("--image", default="", help="the chart's image, such as ghcr.io/ann/zs3")
    parser.add_argument("--begin", metavar="VERSION", help="set the version, and build nothing")
    options = parser.parse_args()
    if options.begin is not None:
        if not re.fullmatch(r"\d+\.\d+\.\d+", options.begin):
            parser.error("--begin needs a version such as 2.1.0")
        begin(options.begin)
        return 0
    if options.image and not IMAGE_REPOSITORY.fullmatch(options.image):
        parser.error("--image needs a repository in lowercase, without a tag")
    try:
        version = check_commit(options.tag)
        if options.output.exists() and any(options.output.iterdir()):
            raise Refused(f"{options.output} is not empty. Delete it, or use --output")
        if not all(map(importlib.util.find_spec, NEEDED_PACKAGES)):
            return repeat_with_packages()
        release(options.output, version, options.image)
    except (OSError, Refused) as error:
        print(f"No release: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
