"""The server accepts what the chart renders. tools/dev/check_chart.py tries it in Kubernetes."""

from __future__ import annotations

import base64
import json
import os
import random
import re
import shutil
import subprocess

import pytest
import yaml

import release
import zs3
from support.docs import code_blocks
from support.servers import HERE

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("helm"), reason="needs Helm")]

CHART = HERE / "tools/chart"
IMAGE = {"image": {"repository": "zs3"}}


class Refused(Exception):
    pass


def render(values, chart=CHART):
    """Return the resources of the release s3, by kind and name."""
    command = ["helm", "template", "s3", chart, "--namespace=default", "--values=-"]
    text = json.dumps(values)
    done = subprocess.run(command, input=text, capture_output=True, encoding="utf-8", check=False)
    if done.returncode:
        raise Refused(done.stderr)
    resources = filter(None, yaml.safe_load_all(done.stdout))
    return {(each["kind"], each["metadata"]["name"]): each for each in resources}


def pod_of(values):
    return render(values)["StatefulSet", "s3-zs3"]["spec"]["template"]


def container_of(resources, name="s3-zs3"):
    return resources["StatefulSet", name]["spec"]["template"]["spec"]["containers"][0]


def secret_of(resources, name):
    data = resources["Secret", name]["data"]
    return {key: base64.b64decode(value).decode() for key, value in data.items()}


def expanded(text, variables):
    """Replace $(NAME) and $$, as Kubernetes does."""
    return re.sub(r"\$\$|\$\((\w+)\)", lambda f: variables[f[1]] if f[1] else "$", text)


def variables_of(resources):
    variables = {}
    for entry in container_of(resources)["env"]:
        if "value" in entry:
            value = expanded(entry["value"], variables)
        elif source := entry["valueFrom"].get("secretKeyRef"):
            value = secret_of(resources, source["name"])[source["key"]]
        else:
            value = "s3-zs3-0"
        variables[entry["name"]] = value
    return variables


@pytest.fixture
def node_options(monkeypatch):
    """Return a function that reads the options of a cluster's first pod, as its server would."""

    def read(resources):
        variables = variables_of(resources)
        monkeypatch.setattr(os, "environ", variables)
        try:
            words = container_of(resources)["args"]
            return zs3.read_arguments([expanded(word, variables) for word in words])
        finally:
            monkeypatch.undo()

    return read


def test_the_default_is_one_server_and_three_replicas_are_a_cluster(node_options):
    assert {kind for kind, _ in render(IMAGE)} == {"Pod", "Secret", "Service", "StatefulSet"}
    resources = render(IMAGE | {"replicas": 3})
    assert resources["PodDisruptionBudget", "s3-zs3"]["spec"]["maxUnavailable"] == 1
    assert resources["Service", "s3-zs3-nodes"]["spec"]["publishNotReadyAddresses"]
    probe = container_of(resources)["readinessProbe"]
    assert probe["httpGet"]["path"] == "/_zs3/ready?replicated=true"
    options = node_options(resources)
    assert options.distributed and options.advertise in options.bootstrap


def test_adding_a_node_restarts_no_other_node():
    values = IMAGE | {"auth": {"existingSecret": "own"}}
    assert pod_of(values | {"replicas": 3}) == pod_of(values | {"replicas": 5})


@pytest.mark.parametrize(
    "values",
    [{}, {"auth": {"existingSecret": "own"}, "keys": {"app": {"buckets": ["photos"]}}}],
    ids=["admin", "key"],
)
def test_a_newly_generated_secret_restarts_the_pods(values):
    assert pod_of(IMAGE | values) != pod_of(IMAGE | values)


def test_the_server_gets_the_buckets_keys_and_variables(node_options):
    keys = {"app": {"buckets": ["a12", "b12"]}, "1e3": {"buckets": ["a12"], "role": "reader"}}
    variables = {"ZS3_MIN_PART_SIZE": 5242881, "ZS3_QUIET": True, "TEXT": '$(POD) $$ "é"\n'}
    resources = render(IMAGE | {"replicas": 3, "buckets": ["123"], "keys": keys, "env": variables})
    options = node_options(resources)
    assert sorted(options.bucket) == ["123", "a12", "b12"]
    for name, role in ("app", "writer@a12+b12"), ("1e3", "reader@a12"):
        secret = secret_of(resources, f"s3-zs3-key-{name}")["AWS_SECRET_ACCESS_KEY"]
        assert options.credentials[name] == zs3.Credential(role, name, secret)
    assert options.min_part_size == 5242881 and options.quiet
    assert variables_of(resources)["TEXT"] == variables["TEXT"]


def test_an_odd_password_reaches_the_server_unchanged_or_is_refused(node_options):
    generator = random.Random(0)
    pieces = [*"\"'`\\#;$%{}é ", "$(POD)", "admin", "secret", "//"]
    passwords = ["".join(generator.choices(pieces, k=6)) for _ in range(25)]
    passwords += ['"quoted"', "a #b", "007", "null", "a,b", "a\n", "a\u2028b", "a\xa0", "a-admin:b"]
    accepted = 0
    for password in passwords:
        try:
            resources = render(IMAGE | {"replicas": 3, "auth": {"rootPassword": password}})
        except Refused as error:
            assert "Choose another value for root-password" in str(error)
        else:
            credentials = node_options(resources).credentials
            assert credentials == {"admin": zs3.Credential("admin", "admin", password)}
            accepted += 1
    assert accepted > 20


@pytest.mark.parametrize(
    ("values", "advice"),
    [
        ({"image": {"repository": ""}}, "Set image.repository"),
        ({"replicas": 2}, "3 or more"),
        ({"replicas": 3, "persistence": {"enabled": False}}, "its own volume"),
        ({"replicas": 3, "persistence": {"existingClaim": "old"}}, "its own volume"),
        ({"env": {"ZS3_DATA_DIR": "/tmp"}}, "Remove env.ZS3_DATA_DIR"),
        ({"auth": {"rootUser": "a:b"}}, "Choose another value for root-user"),
        ({"auth": {"existingSecret": "own", "rootPassword": "unused"}}, "would override"),
        ({"keys": {"admin": {"buckets": ["photos"]}}}, "the admin's name"),
        ({"keys": {"app": {"buckets": []}}}, "buckets"),
        ({"buckets": ["Photos"]}, "buckets"),
        ({"defaultBuckets": "photos"}, "defaultBuckets"),
    ],
    ids=lambda value: json.dumps(value) if isinstance(value, dict) else "",
)
def test_values_that_cannot_work_are_refused(values, advice):
    with pytest.raises(Refused, match=advice):
        render(IMAGE | values)


def test_the_packaged_chart_needs_no_values(tmp_path):
    (tmp_path / "zs3.tgz").write_bytes(release.package_chart(CHART, "registry.example.com/zs3"))
    image = container_of(render({}, tmp_path / "zs3.tgz"))["image"]
    assert image == f"registry.example.com/zs3:{zs3.VERSION}"


def test_the_guides_subchart_has_the_names_of_minios_service_and_secret(tmp_path):
    dependencies, values = code_blocks("docs/guides/kubernetes.md", "yaml")
    shutil.copytree(CHART, tmp_path / "charts/zs3")
    (tmp_path / "Chart.yaml").write_text(f"apiVersion: v2\nname: a\nversion: 1.0.0\n{dependencies}")
    resources = render(yaml.safe_load(values), tmp_path)
    assert ("Service", "s3-minio") in resources
    assert "rootPassword" in secret_of(resources, "s3-minio")
