"""The chart runs several servers on one claim, and their number never decides where the data is."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import zs3
from tools.tests.deployment.charts import (
    IMAGE,
    NEEDS_HELM,
    Kubernetes,
    Refused,
    container_of,
    pods_of,
    render,
    running_kubernetes,
    selects,
    variables_of,
)

pytestmark = NEEDS_HELM

type Values = dict[str, Any]

AT_ROOT: Values = {"persistence": {"existingClaim": "shared"}}
IN_SUB_PATH: Values = {"persistence": {"existingClaim": "shared", "subPath": "apps/zs3"}}
SHARED = AT_ROOT | {"servers": 2}
DEFAULT_CONTAINER = "kubectl.kubernetes.io/default-container"
RESTART = {"buckets": ["videos"]}


@pytest.fixture
def kubernetes() -> Iterator[Kubernetes]:
    with running_kubernetes() as running:
        yield running


def test_all_servers_get_requests_keep_apart_and_are_drained_one_at_a_time() -> None:
    resources = render(IMAGE | SHARED)
    spec = resources["StatefulSet", "s3-zs3"]["spec"]
    assert spec["replicas"] == 2 and "volumeClaimTemplates" not in spec
    labels = spec["template"]["metadata"]["labels"]
    assert selects(resources["Service", "s3-zs3"]["spec"]["selector"], labels)
    budget = resources["PodDisruptionBudget", "s3-zs3"]["spec"]
    assert budget["maxUnavailable"] == 1 and selects(budget["selector"]["matchLabels"], labels)
    ((rule,),) = spec["template"]["spec"]["affinity"]["podAntiAffinity"].values()
    assert selects(rule["podAffinityTerm"]["labelSelector"]["matchLabels"], labels)


def test_only_the_readiness_probe_depends_on_the_mount() -> None:
    container = container_of(render(IMAGE | SHARED))
    assert container["readinessProbe"]["httpGet"]["path"].startswith("/_zs3/ready")
    assert container["livenessProbe"]["httpGet"]["path"] == zs3.LIVENESS_PATH


def test_a_backup_does_not_need_the_first_server() -> None:
    _, backup, _ = pods_of(SHARED)
    assert "s3-zs3-0" not in str(backup)


@pytest.mark.parametrize(
    ("change", "advice"),
    [
        ({"servers": 0}, "servers"),
        ({"replicas": 3}, "but not both"),
        ({"servers": 1, "replicas": 2}, "set servers instead"),
        ({"persistence": {}}, "need a ReadWriteMany claim"),
        ({"persistence": {"enabled": False}}, "need a ReadWriteMany claim"),
        ({"env": {"ZS3_EVICT": "builds=8G"}}, "eviction"),
        ({"env": {"ZS3_EVICT": {"secretKeyRef": {"name": "a", "key": "b"}}}}, "eviction"),
        ({"env": {"ZS3_EVICT_FILE": "/etc/evict"}}, "eviction"),
        ({"servers": 1, "persistence": {"subPath": "zs3"}}, "your own claim"),
        ({"persistence": {"existingClaim": "shared", "subPath": "/zs3"}}, "subPath"),
        ({"persistence": {"existingClaim": "shared", "subPath": "a/.."}}, "subPath"),
    ],
)
def test_values_that_cannot_work_are_refused(change: Values, advice: str) -> None:
    with pytest.raises(Refused, match=advice):
        render(IMAGE | SHARED | change)


def test_eviction_that_the_chart_cannot_see_is_turned_off() -> None:
    variables = {"ZS3_EVICT": "", "MINIO_CONFIG_ENV_FILE": "/etc/minio.env"}
    container = container_of(render(IMAGE | SHARED | {"env": variables}))
    assert container["args"] == ["server", "/data", "--evict="]
    assert "--evict=" not in container_of(render(IMAGE | SHARED))["args"]  # it loads the extension


def test_only_a_claim_that_is_known_not_to_be_shared_is_refused(kubernetes: Kubernetes) -> None:
    once = {"accessModes": ["ReadWriteOnce"]}
    many = {"accessModes": ["ReadWriteOnce", "ReadWriteMany"]}
    kubernetes.render(SHARED)  # a parent chart may create it
    for fields in {"spec": many}, {"spec": once, "status": many}:
        kubernetes.add("PersistentVolumeClaim", "shared", **fields)
        kubernetes.render(SHARED)
    kubernetes.add("PersistentVolumeClaim", "shared", spec=once, status=once)
    with pytest.raises(Refused, match=r"shared is ReadWriteOnce\."):
        kubernetes.render(SHARED)


def test_an_upgrade_can_change_the_number_of_servers(kubernetes: Kubernetes) -> None:
    one, two, three, last = (
        kubernetes.apply(AT_ROOT | {"servers": servers})["StatefulSet", "s3-zs3"]["spec"]
        for servers in (1, 2, 3, 1)
    )
    assert two == one | {"replicas": 2, "template": two["template"]}  # the rest is immutable
    assert three == two | {"replicas": 3}  # no pod restarts
    assert last == one


@pytest.mark.parametrize(
    ("before", "after"), [({}, AT_ROOT), (AT_ROOT, IN_SUB_PATH), (IN_SUB_PATH, AT_ROOT)]
)
def test_an_upgrade_cannot_leave_the_data_behind(
    kubernetes: Kubernetes, before: Values, after: Values
) -> None:
    kubernetes.apply(before)
    with pytest.raises(Refused, match="The data is in"):
        kubernetes.render(after | {"servers": 2})


def test_an_upgrade_does_not_stop_the_only_ready_server(kubernetes: Kubernetes) -> None:
    kubernetes.apply(SHARED)
    kubernetes.set_ready("s3-zs3-0", False)
    kubernetes.render(SHARED)  # it restarts no pod
    with pytest.raises(Refused, match="pod s3-zs3-1 zs3/restart-anyway=true"):
        kubernetes.render(SHARED | RESTART)
    kubernetes.annotate("Pod", "s3-zs3-1", "zs3/restart-anyway=true")
    kubernetes.render(SHARED | RESTART)


@pytest.mark.parametrize("readiness", [[True, False], [False, False], [False, True, True]], ids=str)
def test_an_upgrade_that_causes_no_outage_works_while_servers_are_down(
    kubernetes: Kubernetes, readiness: list[bool]
) -> None:
    values = AT_ROOT | {"servers": len(readiness)}
    kubernetes.apply(values)
    for number, is_ready in enumerate(readiness):
        kubernetes.set_ready(f"s3-zs3-{number}", is_ready)
    kubernetes.render(values | RESTART)


@pytest.mark.parametrize(
    ("directories", "is_accepted"),
    [
        (["lost+found", ".meta", ".tmp", "other-application"], True),
        ([".tmp", ".locks"], False),
        ([".tmp", ".locks", "apps/zs3"], False),
        ([".meta", ".locks"], False),  # the guide copies the data without .tmp
        ([".tmp", ".locks", "apps/zs3/.meta", "apps/zs3/.locks"], True),
        ([".zs3"], False),
        ([".minio.sys"], False),
        ([".tmp", ".locks", "apps/zs3/.tmp", "apps/zs3/.locks"], True),
    ],
    ids=str,
)
def test_a_pod_creates_its_sub_path_unless_that_would_hide_data(
    tmp_path: Path, directories: list[str], is_accepted: bool
) -> None:
    for name in directories:
        (tmp_path / name).mkdir(parents=True)
    before = set(tmp_path.rglob("*"))
    server, _, restore = pods_of(IN_SUB_PATH)
    assert restore["initContainers"] == server["initContainers"]
    (container,) = server["initContainers"]
    command = container["command"] + container["args"]
    variables = os.environ | variables_of({}, container)
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, check=False)
    if is_accepted:
        assert not done.returncode and (tmp_path / "apps/zs3").is_dir()
    else:
        assert done.returncode and b"remove persistence.subPath" in done.stderr
        assert set(tmp_path.rglob("*")) == before


def test_a_pod_looks_for_hidden_data_in_the_root_of_the_volume() -> None:
    spec = render(IMAGE | IN_SUB_PATH)["StatefulSet", "s3-zs3"]["spec"]
    (container,) = spec["template"]["spec"]["initContainers"]
    assert container["volumeMounts"] == [{"name": "data", "mountPath": container["workingDir"]}]


def test_an_upgrade_cannot_rename_the_sub_path(kubernetes: Kubernetes) -> None:
    kubernetes.apply(IN_SUB_PATH)
    with pytest.raises(Refused, match="The data is in"):
        kubernetes.render({"persistence": {"existingClaim": "shared", "subPath": "other"}})


@pytest.mark.parametrize("own", [{}, {"team": "storage"}, {DEFAULT_CONTAINER: "proxy"}], ids=str)
def test_kubectl_uses_the_server_unless_an_annotation_names_another_container(own: Values) -> None:
    spec = render(IMAGE | IN_SUB_PATH | {"podAnnotations": own})["StatefulSet", "s3-zs3"]["spec"]
    annotations = spec["template"]["metadata"]["annotations"]
    assert annotations[DEFAULT_CONTAINER] == own.get(DEFAULT_CONTAINER, "zs3")
