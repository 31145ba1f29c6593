"""The server accepts what the chart renders. tools/dev/check_chart.py tries it in Kubernetes."""

import json
import os
import random
import shutil
import subprocess

import pytest
import yaml

import release
import zs3
from support.docs import code_blocks
from support.servers import HERE
from tools.tests.deployment.charts import (
    CHART,
    IMAGE,
    NEEDS_HELM,
    Refused,
    container_of,
    expanded,
    render,
    secret_of,
    selects,
    variables_of,
)
from zs3_tools.program.arguments import read_arguments

pytestmark = NEEDS_HELM


def pod_of(values):
    return render(values)["StatefulSet", "s3-zs3"]["spec"]["template"]


@pytest.fixture
def node_options(monkeypatch):
    """Return a function that reads the options of a cluster's first pod, as its server would."""

    def read(resources):
        variables = variables_of(resources)
        monkeypatch.setattr(os, "environ", variables)
        try:
            words = container_of(resources)["args"]
            return read_arguments([expanded(word, variables) for word in words])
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


def test_each_probe_waits_for_a_busy_server():
    manifest = yaml.safe_load_all((HERE / "tools/image/kubernetes.yaml").read_text())
    [pod] = (each["spec"]["template"] for each in manifest if "template" in each.get("spec", ()))
    containers = [container_of(render(IMAGE | {"replicas": count})) for count in (1, 3)]
    for container in containers + pod["spec"]["containers"]:
        for name in "livenessProbe", "readinessProbe":
            assert container[name]["timeoutSeconds"] == 30
        assert container["livenessProbe"]["failureThreshold"] == 6  # the manual's three minutes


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


def test_a_key_that_is_false_is_revoked(node_options):
    keys = {"old": False, "new": {"buckets": ["photos"]}}
    resources = render(IMAGE | {"replicas": 3, "keys": keys})
    assert node_options(resources).credentials.keys() == {"admin", "new"}
    assert ("Secret", "s3-zs3-key-old") not in resources


@pytest.mark.parametrize(("replicas", "expected"), [(1, [0]), (3, [0, 1, 2, 3])])
def test_after_scaling_clients_reach_every_node_but_no_second_standalone_server(replicas, expected):
    resources = render(IMAGE | {"replicas": replicas})
    selector = resources["Service", "s3-zs3"]["spec"]["selector"]
    labels = resources["StatefulSet", "s3-zs3"]["spec"]["template"]["metadata"]["labels"]
    pods = [labels | {"statefulset.kubernetes.io/pod-name": f"s3-zs3-{n}"} for n in range(4)]
    assert [number for number, pod in enumerate(pods) if selects(selector, pod)] == expected
    assert not selects(selector, resources["Pod", "s3-zs3-test"]["metadata"]["labels"])


def test_the_usual_values_reach_the_service_and_the_pods():
    volume = {"name": "ca", "secret": {"secretName": "ca"}}
    mount = {"name": "ca", "mountPath": "/ca"}
    values = {
        "image": {"repository": "zs3", "pullPolicy": "Never", "pullSecrets": [{"name": "a"}]},
        "global": {"imagePullSecrets": ["b", {"name": "c"}, "a"]},
        "service": {"type": "LoadBalancer", "annotations": {"internal": "true"}},
        "extraVolumes": [volume],
        "extraVolumeMounts": [mount],
        "podLabels": {"team": "007"},
        "priorityClassName": "high",
    }
    resources = render(values)
    service = resources["Service", "s3-zs3"]
    assert service["spec"]["type"] == "LoadBalancer"
    assert service["metadata"]["annotations"] == {"internal": "true"}
    server = resources["StatefulSet", "s3-zs3"]["spec"]["template"]
    assert volume in server["spec"]["volumes"] and mount in container_of(resources)["volumeMounts"]
    for pod in server, resources["Pod", "s3-zs3-test"]:
        assert pod["metadata"]["labels"]["team"] == "007"
        assert pod["spec"]["priorityClassName"] == "high"
        assert [each["name"] for each in pod["spec"]["imagePullSecrets"]] == ["a", "b", "c"]
        assert pod["spec"]["containers"][0]["imagePullPolicy"] == "Never"


@pytest.mark.parametrize("secret", ["b", {"name": "b"}], ids=str)
def test_a_parent_chart_may_name_a_single_pull_secret(secret):
    resources = render(IMAGE | {"global": {"imagePullSecrets": secret}})
    assert resources["Pod", "s3-zs3-test"]["spec"]["imagePullSecrets"] == [{"name": "b"}]


@pytest.mark.parametrize("switch", [{}, {"enabled": True}, {"enabled": False}], ids=str)
def test_a_host_creates_an_ingress_unless_that_is_disabled(switch):
    resources = render(IMAGE | {"ingress": {"host": "s3.example.com"} | switch})
    assert (("Ingress", "s3-zs3") in resources) == switch.get("enabled", True)


def test_prometheus_finds_each_node_once_and_gets_credentials_for_no_bucket(node_options):
    metrics = {"serviceMonitor": {"enabled": True, "labels": {"release": "prometheus"}}}
    resources = render(IMAGE | {"replicas": 3, "buckets": ["photos"], "metrics": metrics})
    monitor = resources["ServiceMonitor", "s3-zs3"]
    assert monitor["metadata"]["labels"]["release"] == "prometheus"
    services = [each["metadata"] for (kind, _), each in resources.items() if kind == "Service"]
    selector = monitor["spec"]["selector"]["matchLabels"]
    (service,) = [each for each in services if selects(selector, each["labels"])]
    assert service["labels"][monitor["spec"]["jobLabel"]] == "zs3"
    login = monitor["spec"]["endpoints"][0]["basicAuth"]
    user, password = (
        secret_of(resources, login[field]["name"])[login[field]["key"]]
        for field in ("username", "password")
    )
    container = container_of(resources)
    container["args"].remove("--extension=metrics")  # it would be loaded into this process
    options = node_options(resources)
    assert options.credentials[user] == zs3.Credential("reader@no-such-bucket", user, password)
    assert options.bucket == ["photos"]


@pytest.mark.parametrize(
    ("addresses", "variables", "expected"),
    [
        ("10.0.0.1", {}, "0.0.0.0"),
        ("fd00::1", {}, "::"),
        ("10.0.0.1,fd00::1", {}, "::"),
        ("10.0.0.1,fd00::1", {"ZS3_HOST": "0.0.0.0"}, "0.0.0.0"),
        ("10.0.0.1", {"ZS3_HOST": "::"}, "::"),
    ],
)
def test_a_pod_with_an_ipv6_address_listens_on_ipv6(addresses, variables, expected):
    given = variables_of(render(IMAGE | {"env": variables}))
    if "POD_IPS" in given:
        given["POD_IPS"] = addresses
    environment = {
        "PATH": os.environ["PATH"],
        "ZS3_HOST": "0.0.0.0",
    } | given  # as in the Dockerfile
    command = ["bash", HERE / "tools/image/bin/docker-entrypoint.sh", "printenv", "ZS3_HOST"]
    assert subprocess.check_output(command, env=environment, text=True).strip() == expected


@pytest.mark.heavy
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
        ({"keys": {"app": True}}, "keys"),
        ({"ingress": {"enabled": True}}, "Set ingress.host"),
        ({"podLabels": {"app.kubernetes.io/name": "other"}}, "from podLabels"),
        ({"service": {"type": "Headless"}}, "type"),
        ({"service": {"ports": {"api": 9000}}}, "ports"),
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


@pytest.mark.parametrize("role", zs3.PRESET_ROLES)
def test_a_key_with_a_preset_becomes_a_declared_key(role):
    key = {"buckets": ["photos", "videos"], "role": role, "prefix": "a/.b/"}
    variables = variables_of(render(IMAGE | {"replicas": 3, "keys": {"app": key}}))
    assert zs3.parse_acl(variables["ZS3_ACL"])["app"].role == f"{role}@photos+videos/a/.b/"


@pytest.mark.parametrize(
    "fields",
    [{"prefix": "a/"}]
    + [{"role": "read-only", "prefix": each} for each in ("", "/a", "a/..", "a,b", "$(POD)")],
)
def test_a_prefix_that_would_not_limit_a_key_is_refused(fields):
    with pytest.raises(Refused, match="prefix"):
        render(IMAGE | {"keys": {"app": {"buckets": ["photos"], **fields}}})
