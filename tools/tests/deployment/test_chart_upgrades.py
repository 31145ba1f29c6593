"""The chart refuses the changes to an installed release that would do harm, and no others."""

import itertools
import re
import shutil
import subprocess

import pytest

from releases import RELEASES
from support.servers import HERE
from tools.tests.deployment.charts import (
    CHART,
    IMAGE,
    NEEDS_HELM,
    Refused,
    render,
    running_kubernetes,
    secret_of,
)

pytestmark = NEEDS_HELM

CLUSTER = {"replicas": 3}
RESTART = {"buckets": ["videos"]}


@pytest.fixture
def kubernetes():
    with running_kubernetes() as running:
        yield running


@pytest.fixture
def first_chart(tmp_path):
    """The chart of release 1.12.0."""
    command = ["git", "archive", f"{RELEASES['1.12.0']}:tools/chart"]
    archive = subprocess.run(command, cwd=HERE, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip("needs the history of the repository")
    (tmp_path / "first").mkdir()
    subprocess.run(["tar", "-xf", "-"], input=archive.stdout, cwd=tmp_path / "first", check=True)
    return tmp_path / "first"


def refusal(kubernetes, values):
    """Return the chart's reason to refuse some values, or ""."""
    try:
        kubernetes.render(values)
    except Refused as error:
        assert "execution error" in str(error)
        return str(error)
    return ""


def follow_advice(kubernetes, message):
    """Run the command that a refusal suggests."""
    kind, name, annotation = re.search(
        r"annotate -n default (\w+) (\S+) ([^\s`]+)", message
    ).groups()
    kubernetes.annotate({"pod": "Pod", "pvc": "PersistentVolumeClaim"}[kind], name, annotation)


def stops_a_second_node(readiness):
    """Roll out a working release as Kubernetes does: from the last pod, whatever the others do."""
    pods = list(readiness)
    for number in reversed(range(len(pods))):
        if pods[number] and not all(pods):
            return True
        pods[number] = True
    return False


@pytest.mark.heavy
def test_an_upgrade_is_refused_exactly_if_it_would_stop_a_second_node(kubernetes):
    kubernetes.apply(CLUSTER)
    for readiness in itertools.product([True, False], repeat=3):
        for number, is_ready in enumerate(readiness):
            kubernetes.set_ready(f"s3-zs3-{number}", is_ready)
        message = refusal(kubernetes, CLUSTER | RESTART)
        assert bool(message) == stops_a_second_node(readiness), readiness
        if message:
            assert f"s3-zs3-{readiness.index(False)}" in message
            follow_advice(kubernetes, message)
            assert not refusal(kubernetes, CLUSTER | RESTART)


def test_a_pod_that_is_missing_or_stopping_is_down(kubernetes):
    kubernetes.apply(CLUSTER)
    kubernetes.resources["Pod", "s3-zs3-1"]["metadata"]["deletionTimestamp"] = (
        "2026-01-01T00:00:00Z"
    )
    assert "another node is down" in refusal(kubernetes, CLUSTER | RESTART)
    del kubernetes.resources["Pod", "s3-zs3-1"]
    assert "another node is down" in refusal(kubernetes, CLUSTER | RESTART)


@pytest.mark.heavy
def test_an_upgrade_that_restarts_no_pod_works_while_a_node_is_down(kubernetes):
    values = CLUSTER | {"keys": {"app": {"buckets": ["photos"]}}}
    kubernetes.apply(values)
    kubernetes.set_ready("s3-zs3-0", False)
    for change in {}, {"replicas": 4}, {"service": {"type": "NodePort"}}:
        assert not refusal(kubernetes, values | change)
    assert refusal(kubernetes, values | {"auth": {"rootPassword": "a-new-password"}})


@pytest.mark.heavy
def test_kept_volumes_take_only_their_own_kind_of_server(kubernetes):
    kubernetes.apply({})
    kubernetes.uninstall()
    assert not refusal(kubernetes, {})
    message = refusal(kubernetes, CLUSTER)
    assert "a standalone server's data" in message

    follow_advice(kubernetes, message)
    kubernetes.apply(CLUSTER)
    kubernetes.uninstall()
    assert "raise replicas" in refusal(kubernetes, {})


def test_a_cluster_that_was_uninstalled_during_its_restore_keeps_the_restored_volume(kubernetes):
    kubernetes.apply(CLUSTER | {"restoreFrom": "vault"})
    kubernetes.uninstall()
    message = refusal(kubernetes, CLUSTER)
    assert "restore" in message and "delete" not in message

    follow_advice(kubernetes, message)
    assert not refusal(kubernetes, CLUSTER)


@pytest.mark.parametrize("lost", [[0], [1], [2], [0, 1, 2]], ids=str)
def test_a_cluster_is_installed_again_after_it_has_lost_claims(kubernetes, lost):
    kubernetes.apply(CLUSTER)
    kubernetes.uninstall()
    for number in lost:
        del kubernetes.resources["PersistentVolumeClaim", f"data-s3-zs3-{number}"]
    assert not refusal(kubernetes, CLUSTER)


def test_an_installed_cluster_with_only_its_first_claim_is_upgraded(kubernetes):
    kubernetes.apply(CLUSTER)
    for number in 1, 2:
        del kubernetes.resources["PersistentVolumeClaim", f"data-s3-zs3-{number}"]
    assert not refusal(kubernetes, CLUSTER)


def test_after_scaling_a_standalone_server_the_advice_is_not_to_remove_a_node(kubernetes):
    kubernetes.apply({})
    kubernetes.add("PersistentVolumeClaim", "data-s3-zs3-1")
    assert "copy any objects that it has" in refusal(kubernetes, {})


@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.heavy_after_first
def test_an_upgrade_of_the_first_release_keeps_what_must_not_change(
    kubernetes, first_chart, replicas
):
    values = {"replicas": replicas, "keys": {"app": {"buckets": ["photos"]}}}
    before = kubernetes.apply(values, first_chart)
    after = kubernetes.render(values)
    for name in "s3-zs3", "s3-zs3-key-app":
        assert secret_of(after, name) == secret_of(before, name)
    for resources in after, render(IMAGE | values):  # Argo CD looks nothing up
        old, new = (each["StatefulSet", "s3-zs3"]["spec"] for each in (before, resources))
        assert new | {"template": None} == old | {"template": None}


@pytest.mark.parametrize("replicas", [1, 3])
def test_reuse_values_works_with_the_defaults_of_the_first_release(first_chart, tmp_path, replicas):
    chart = shutil.copytree(CHART, tmp_path / "reused")
    shutil.copy(first_chart / "values.yaml", chart)
    backup = {"backup": {"existingClaim": "vault", "schedule": "@daily"}}
    for change in {}, backup | {"metrics": {"serviceMonitor": {"enabled": True}}}:
        values = IMAGE | {"replicas": replicas} | change
        assert render(values, chart).keys() == render(values).keys()
