"""Build the container image with Podman, and run it.

No registry is needed: the base is Debian 13, built by mmdebstrap, with a copy of the tests' Python.
Podman keeps all its state in a temporary directory, and containers have no network unless a test
asks for it."""

import contextlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import zs3
from support.servers import HERE, PYTHON_PREFIX

# Podman's default limits can exceed those of the machine.
LIMITS = ("--ulimit=nofile=4096:4096", "--ulimit=nproc=4096:4096")
OPTIONS = (
    "--events-backend=none",
    "--runtime=runc",  # crun does not support hybrid cgroups
    "--storage-driver=overlay",
    "--storage-opt=overlay.skip_mount_home=true",
)
TRUSTED = "/etc/ssl/certs/ca-certificates.crt"
PYTHON_LIBRARIES = "libexpat1,libffi8,libsqlite3-0,libssl3t64"
COPY_PYTHON = f"""
tar -c --exclude='site-packages/*' --exclude=EXTERNALLY-MANAGED {PYTHON_PREFIX}/bin/python3* \
    {PYTHON_PREFIX}/lib | tar -x -C "$1" &&
for name in python python3; do
    [ -e "$1/usr/local/bin/$name" ] || ln -s {PYTHON_PREFIX}/bin/python3 "$1/usr/local/bin/$name"
done &&
chroot "$1" /usr/local/bin/python -m ensurepip
"""


def run(*command, check=True, **options):
    done = subprocess.run(
        list(map(str, command)), capture_output=True, text=True, check=False, **options
    )
    assert done.returncode == 0 or not check, f"{command}\n{done.stdout}{done.stderr}"
    return done


class Podman:
    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def __call__(self, *arguments, check=True):
        places = (f"--{name}={self.directory}/{name}" for name in ("root", "runroot", "tmpdir"))
        return run("podman", *places, *OPTIONS, *arguments, check=check)

    def build(self) -> str:
        """Build the image zs3. Return "", or the reason why this machine cannot run containers."""
        if Path("/usr") == PYTHON_PREFIX:
            return "the system's own Python cannot be copied into an image"
        base = self.directory / "base.tar"
        made = run(
            "mmdebstrap",
            "--variant=apt",
            f"--include=ca-certificates,{PYTHON_LIBRARIES}",
            f"--customize-hook={COPY_PYTHON}",
            f"--customize-hook=upload {TRUSTED} /host.crt",  # a package proxy may need them
            "trixie",
            base,
            check=False,
        )
        if made.returncode:
            return f"Debian 13 cannot be installed: {made.stderr[-300:]}"
        for arguments in (
            ("import", "--change=ENV PIP_CERT=/host.crt", base, "base"),
            ("run", "--rm", "--network=none", *LIMITS, "base", "true"),
        ):
            if (done := self(*arguments, check=False)).returncode:
                return f"Podman cannot run containers: {done.stderr[-300:]}"
        file = HERE / "tools/image/Dockerfile"
        options = ("--format=docker", "--network=host", "--pull=never", "--layers=false", *LIMITS)
        files = (f"--file={file}", f"--ignorefile={file}.dockerignore")
        self("build", *options, *files, "--build-arg=BASE=localhost/base", "--tag=zs3", HERE)
        return ""

    @contextlib.contextmanager
    def container(self, options, command=(), network="none"):
        """Start the image in the background, and remove the container afterwards."""
        # The tests run the health check themselves, which needs no timers of systemd.
        fixed = (f"--network={network}", "--no-healthcheck", "--log-driver=k8s-file", *LIMITS)
        name = self("create", *fixed, *options, "zs3", *command).stdout.strip()
        try:
            self("start", name)
            yield Container(self, name)
        finally:
            self("rm", "--force", "--volumes", "--time=0", name)


class Container:
    def __init__(self, podman: Podman, name: str) -> None:
        self.podman = podman
        self.name = name

    @property
    def log(self) -> str:
        done = self.podman("logs", self.name)
        return done.stdout + done.stderr

    def shell(self, script: str, check=True):
        return self.podman("exec", self.name, "sh", "-ec", script, check=check)

    def wait_for(self, script: str = "zs3-healthcheck") -> None:
        """Repeat a health check until it succeeds."""
        loop = f"for n in $(seq 600); do {script} && exit; sleep 0.2; done; exit 1"
        assert self.shell(loop, check=False).returncode == 0, self.log

    def exit_status(self) -> int:
        return int(self.podman("wait", self.name).stdout)

    def stop(self) -> int:
        """Send SIGTERM. The exit status is 137 if the container ignores it."""
        self.podman("stop", "--time=30", self.name)
        return self.exit_status()


@contextlib.contextmanager
def built_image():
    """Yield a Podman that has the image. The workers of a test run share one build."""
    if sys.platform != "linux" or os.geteuid():
        pytest.skip("the image's tests need root on Linux")
    for program in ("mmdebstrap", "podman", "runc"):
        if not shutil.which(program):
            pytest.skip(f"{program} is not installed")
    test_run = os.environ.get("PYTEST_XDIST_TESTRUNUID", str(os.getpid()))
    directory = Path(f"/tmp/zs3-image-{test_run[:12]}")  # Podman limits the length of this path
    user = directory / "users" / os.urandom(8).hex()  # several test files can use the image
    user.mkdir(parents=True)
    podman = Podman(directory)
    try:
        outcome = directory / "outcome"
        with zs3.flocked(f"{directory}/lock"):
            if not outcome.exists():
                outcome.write_text(podman.build())
        if reason := outcome.read_text():
            pytest.skip(reason)
        yield podman
    finally:
        with zs3.flocked(f"{directory}/lock"):
            user.rmdir()
            if not any(user.parent.iterdir()):
                shutil.rmtree(directory)
