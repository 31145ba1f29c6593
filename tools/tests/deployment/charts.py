"""Render the Helm chart, alone or for a stand-in for Kubernetes, and read the result."""

import base64
import contextlib
import http.server
import json
import os
import re
import shutil
import subprocess
import tempfile
import threading
from pathlib import Path

import pytest
import yaml

from support.servers import HERE

NEEDS_HELM = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("helm"), reason="needs Helm")]
CHART = HERE / "tools/chart"
IMAGE = {"image": {"repository": "zs3"}}
BACKUP = {"backup": {"existingClaim": "vault", "schedule": "@daily"}}
KINDS = {  # for each API version, the kinds by their names in a path
    "v1": {
        "persistentvolumeclaims": "PersistentVolumeClaim",
        "pods": "Pod",
        "secrets": "Secret",
        "services": "Service",
    },
    "apps/v1": {"deployments": "Deployment", "statefulsets": "StatefulSet"},
    "batch/v1": {"cronjobs": "CronJob"},
    "policy/v1": {"poddisruptionbudgets": "PodDisruptionBudget"},
}


class Refused(Exception):
    pass


def render(values, chart=CHART, options=()):
    """Return the resources of the release s3, by kind and name."""
    command = ["helm", "template", "s3", chart, "--namespace=default", "--values=-", *options]
    text = json.dumps(values)
    done = subprocess.run(command, input=text, capture_output=True, encoding="utf-8", check=False)
    if done.returncode:
        raise Refused(done.stderr)
    resources = filter(None, yaml.safe_load_all(done.stdout))
    return {(each["kind"], each["metadata"]["name"]): each for each in resources}


def pods_of(values):
    """Return the specs of the pods of a server, a backup and a restore."""
    resources = render(IMAGE | BACKUP | values)
    return [
        resources["StatefulSet", "s3-zs3"]["spec"]["template"]["spec"],
        resources["CronJob", "s3-zs3-backup"]["spec"]["jobTemplate"]["spec"]["template"]["spec"],
        render(IMAGE | values | {"restoreFrom": "vault"})["Pod", "s3-zs3-restore"]["spec"],
    ]


def container_of(resources, name="s3-zs3"):
    return resources["StatefulSet", name]["spec"]["template"]["spec"]["containers"][0]


def secret_of(resources, name):
    data = resources["Secret", name]["data"]
    return {key: base64.b64decode(value).decode() for key, value in data.items()}


def expanded(text, variables):
    """Replace $(NAME) and $$, as Kubernetes does."""
    return re.sub(r"\$\$|\$\((\w+)\)", lambda f: variables[f[1]] if f[1] else "$", text)


def variables_of(resources, container=None):
    """Return the variables of a container, by default of the first server."""
    fields = {"metadata.name": "s3-zs3-0", "status.podIPs": "10.0.0.1"}
    variables = {}
    for entry in (container or container_of(resources)).get("env", ()):
        if "value" in entry:
            value = expanded(entry["value"], variables)
        elif source := entry["valueFrom"].get("secretKeyRef"):
            value = secret_of(resources, source["name"])[source["key"]]
        else:
            value = fields[entry["valueFrom"]["fieldRef"]["fieldPath"]]
        variables[entry["name"]] = value
    return variables


def selects(selector, labels):
    return selector.items() <= labels.items()


class Kubernetes:
    """A namespace that the chart's checks can read. `resources` has its content."""

    def __init__(self, directory: Path) -> None:
        self.resources = {}
        self._config = directory / "config"
        self._cache = directory / "cache"

    def connect(self, port):
        cluster = {"name": "test", "cluster": {"server": f"http://127.0.0.1:{port}"}}
        context = {"name": "test", "context": {"cluster": "test"}}
        config = {"clusters": [cluster], "contexts": [context], "current-context": "test"}
        self._config.write_text(json.dumps(config))
        os.chmod(self._config, 0o600)

    def add(self, kind, name, **fields):
        self.resources[kind, name] = {"kind": kind, "metadata": {"name": name}, **fields}

    def set_ready(self, pod, is_ready):
        condition = {"type": "Ready", "status": str(is_ready)}
        self.add("Pod", pod, status={"conditions": [condition]})

    def annotate(self, kind, name, annotation):
        key, value = annotation.split("=")
        self.resources[kind, name]["metadata"].setdefault("annotations", {})[key] = value

    def render(self, values, chart=CHART):
        """Return what Helm would apply. Raises Refused."""
        options = "--dry-run=server --skip-tests --take-ownership --disable-openapi-validation"
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("KUBECACHEDIR", str(self._cache))
            return render(IMAGE | values, chart, [*options.split(), f"--kubeconfig={self._config}"])

    def apply(self, values, chart=CHART):
        """Install or upgrade the release, and let its pods become ready. Raises Refused."""
        resources = self.render(values, chart)
        self.resources |= resources
        spec = resources.get(("StatefulSet", "s3-zs3"), {}).get("spec", {})
        for number in range(spec.get("replicas", 0)):
            self.set_ready(f"s3-zs3-{number}", True)
            claim = "PersistentVolumeClaim", f"data-s3-zs3-{number}"
            if "volumeClaimTemplates" in spec and claim not in self.resources:
                self.add(*claim)
        return resources

    def delete(self, *kinds):
        self.resources = {key: each for key, each in self.resources.items() if key[0] not in kinds}

    def uninstall(self):
        self.delete("CronJob", "Pod", "PodDisruptionBudget", "Service", "StatefulSet")

    def get(self, path):
        """Return the API's response to a GET request, or None."""
        if path == "/version":
            return {"major": "1", "minor": "34", "gitVersion": "v1.34.0"}
        if path == "/api":
            return {"kind": "APIVersions", "versions": ["v1"]}
        if path == "/apis":
            groups = [
                {"name": each.split("/")[0], "versions": [{"groupVersion": each, "version": "v1"}]}
                for each in KINDS.keys() - {"v1"}
            ]
            return {"kind": "APIGroupList", "groups": groups}
        version, _, rest = path.split("/", 2)[-1].partition("/namespaces/default/")
        if version not in KINDS:
            return None
        if not rest:
            rows = [
                {"name": name, "kind": kind, "namespaced": True, "verbs": ["get", "list"]}
                for name, kind in KINDS[version].items()
            ]
            return {"kind": "APIResourceList", "groupVersion": version, "resources": rows}
        plural, _, name = rest.partition("/")
        kind = KINDS[version][plural]
        items = {
            key[1]: each | {"apiVersion": version}
            for key, each in self.resources.items()
            if key[0] == kind
        }
        if name:
            return items.get(name)
        return {"kind": f"{kind}List", "apiVersion": version, "items": list(items.values())}


@contextlib.contextmanager
def running_kubernetes():
    """Yield an empty Kubernetes, which Helm reaches on a free port of this machine."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            found = kubernetes.get(self.path.partition("?")[0])
            body = json.dumps(found).encode() if found else b""
            self.send_response(200 if found else 404)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_):
            pass

    with (
        tempfile.TemporaryDirectory() as directory,
        http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server,
    ):
        kubernetes = Kubernetes(Path(directory))
        kubernetes.connect(server.server_port)
        thread = threading.Thread(target=server.serve_forever, args=[0.01])
        thread.start()
        try:
            yield kubernetes
        finally:
            server.shutdown()
            thread.join()
