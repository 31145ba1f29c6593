"""A temporary namespace in a Kubernetes cluster, and an application that uploads in it."""

import base64
import contextlib
import importlib.util
import io
import json
import re
import secrets
import subprocess
import tarfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

WAIT_SECONDS = 600
TIMEOUT = f"--timeout={WAIT_SECONDS}s"
MIN_UPLOADS = 10  # before and after each step
CLIENT_PACKAGES = ("boto3", "botocore", "dateutil", "jmespath", "s3transfer", "six", "urllib3")
UNNEEDED = re.compile(r"__pycache__|^botocore/data/(?!s3/)[^/]+/")  # the models of other services


class Failed(Exception):
    """A command or an expectation has failed."""


def expect(condition: object, problem: str) -> None:
    if not condition:
        raise Failed(problem)


def run(*command: str | Path, given: bytes = b"") -> str:
    """Run a command, and return its output. Raises Failed."""
    done = subprocess.run(command, input=given, capture_output=True, check=False)
    expect(not done.returncode, f"{' '.join(map(str, command))}:\n{done.stderr.decode()}")
    return done.stdout.decode()


def once_possible(action: Callable[[], object]) -> None:
    """Repeat an action until it doesn't raise Failed."""
    deadline = time.monotonic() + WAIT_SECONDS
    while time.monotonic() < deadline:
        with contextlib.suppress(Failed):
            action()
            return
        time.sleep(0.5)
    action()


@dataclass
class Namespace:
    context: str
    name: str
    image: str
    old_image: str

    def kubectl_command(self, *words: str) -> list[str]:
        return ["kubectl", f"--context={self.context}", f"--namespace={self.name}", *words]

    def kubectl(self, *words: str, given: bytes = b"") -> str:
        return run(*self.kubectl_command(*words), given=given)

    def shell(self, pod: str, script: str, given: bytes = b"") -> str:
        return self.kubectl("exec", "--stdin", pod, "--", "bash", "-ec", script, given=given)

    def helm(self, *words: str | Path, given: bytes = b"") -> str:
        place = f"--kube-context={self.context}", f"--namespace={self.name}"
        return run("helm", *place, *words, given=given)

    def apply(self, chart: Path, values: dict[str, Any], *options: str) -> None:
        """Install or upgrade the release s3."""
        given = json.dumps(values).encode()
        self.helm("upgrade", "--install", "s3", chart, "--values=-", TIMEOUT, *options, given=given)

    def secret(self, name: str) -> dict[str, str]:
        data = json.loads(self.kubectl("get", "secret", name, "--output=json"))["data"]
        return {key: base64.b64decode(value).decode() for key, value in data.items()}

    def create(self, kind: str, name: str, **fields: object) -> None:
        resource = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, **fields}
        self.kubectl("create", "--filename=-", given=json.dumps(resource).encode())

    def evict(self, pod: str) -> None:
        """Do what `kubectl drain` does. Raises Failed while the disruption budget forbids it."""
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        path = f"/api/v1/namespaces/{self.name}/pods/{pod}/eviction"
        self.kubectl("create", f"--raw={path}", "--filename=-", given=json.dumps(eviction).encode())

    def describe(self) -> str:
        """Return the state of the pods, and the end of their logs."""
        parts = [self.kubectl("get", "pods,pvc"), self.kubectl("events", "--types=Warning")]
        for pod in self.kubectl("get", "pods", "--output=name").split():
            with contextlib.suppress(Failed):  # it has not started
                parts.append(self.kubectl("logs", "--prefix", "--tail=30", pod))
        return "\n".join(parts)


@contextlib.contextmanager
def temporary_namespace(context: str, image: str, old_image: str) -> Iterator[Namespace]:
    """Yield a new namespace that enforces the restricted standard, and then delete it."""
    space = Namespace(context, f"zs3-check-{secrets.token_hex(3)}", image, old_image)
    space.kubectl("create", "namespace", space.name)
    try:
        standard = "pod-security.kubernetes.io/enforce=restricted"
        space.kubectl("label", "namespace", space.name, standard)
        once_possible(lambda: space.kubectl("get", "serviceaccount", "default"))
        yield space
    except Failed:
        print(space.describe())
        raise
    finally:
        space.kubectl("delete", "namespace", space.name, "--wait=false")


def client_files() -> bytes:
    """Return an archive of the pod's programs and of boto3, which the image lacks."""
    expect(importlib.util.find_spec("boto3"), "the check needs boto3: pip install boto3")
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for program in ("inventory.py", "uploader.py"):
            archive.add(Path(__file__).with_name(program), program)
        for package in CLIENT_PACKAGES:
            found = importlib.util.find_spec(package)
            if not (found and found.origin):
                continue  # only some versions of dateutil need six
            path = Path(found.origin.removesuffix("/__init__.py"))
            archive.add(path, path.name, filter=lambda t: None if UNNEEDED.search(t.name) else t)
    return buffer.getvalue()


class Application:
    """A pod that gets its settings from a Secret, as the chart's guide says."""

    def __init__(self, space: Namespace, secret: str) -> None:
        self.space = space
        self.acknowledged = 0
        container = {
            "name": "application",
            "image": space.image,
            "args": ["sleep", "infinity"],
            "envFrom": [{"secretRef": {"name": secret}}],
            "volumeMounts": [{"name": "work", "mountPath": "/work"}],
            "securityContext": {
                "allowPrivilegeEscalation": False,
                "capabilities": {"drop": ["ALL"]},
                "runAsNonRoot": True,
                "runAsUser": 1000,
                "seccompProfile": {"type": "RuntimeDefault"},
            },
        }
        pod = {"containers": [container], "volumes": [{"name": "work", "emptyDir": {}}]}
        space.create("Pod", "application", spec=pod)
        space.kubectl("wait", "--for=condition=Ready", "pod/application", TIMEOUT)
        space.shell("application", "tar --extract --directory=/work", client_files())

    def status_of(self, method: str, path: str, login: str = "") -> int:
        """Send a request, by default with the application's own key."""
        script = f"""
            IFS= read -r login
            curl --silent --output /dev/null --write-out '%{{http_code}}' --request {method} \
                --aws-sigv4 aws:amz:us-east-1:s3 --retry 5 --retry-connrefused \
                --user "${{login:-$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY}}" \
                --header 'Content-Length: 0' "$AWS_ENDPOINT_URL{path}"
        """
        return int(self.space.shell("application", script, f"{login}\n".encode()))

    def count_uploads(self) -> int:
        script = "touch /work/acknowledged; wc --lines < /work/acknowledged"
        return int(self.space.shell("application", script))

    def expect_only(self, keys: list[str]) -> None:
        """Forget all other uploads, as after a restore."""
        lines = "".join(f"{key}\n" for key in keys)
        self.space.shell("application", "cat > /work/acknowledged", lines.encode())
        self.acknowledged = len(keys)

    def wait_for_uploads(self) -> None:
        """Wait until some more uploads have been acknowledged."""
        wanted = self.count_uploads() + MIN_UPLOADS
        once_possible(lambda: expect(self.count_uploads() >= wanted, "uploads have stopped"))

    @contextlib.contextmanager
    def uploading(self, step: str, has_downtime: bool = False) -> Iterator[None]:
        """Upload during a `with` block. Raises Failed if any object so far is lost."""
        began = time.monotonic()
        words = "exec", "--stdin", "application", "--", "python", "/work/uploader.py"
        command = self.space.kubectl_command(*words)
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as uploader:
            try:
                if self.acknowledged:
                    self.wait_for_uploads()
                yield
                self.wait_for_uploads()
            except BaseException:
                uploader.kill()
                raise
            output, _ = uploader.communicate()
        expect(not uploader.returncode, "the uploader has failed")
        result = json.loads(output)
        uploads = result["acknowledged"] - self.acknowledged
        self.acknowledged = result["acknowledged"]
        print(
            f"{step}: {uploads} uploads, {len(result['errors'])} failed;"
            f" {len(result['lost'])} of {self.acknowledged} objects lost"
            f" ({time.monotonic() - began:.0f} s)",
            flush=True,
        )
        expect(uploads >= MIN_UPLOADS, "the uploader has stopped early")
        expect(not result["lost"], "acknowledged objects are lost")
        expect(has_downtime or not result["errors"], f"uploads failed: {result['errors']}")
