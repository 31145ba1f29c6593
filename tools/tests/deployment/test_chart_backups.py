"""The chart's CronJob and its restore. tools/dev/check_chart.py runs them in Kubernetes."""

import json
from base64 import b64encode

import pytest

import zs3
from tools.tests.deployment.charts import (
    IMAGE,
    NEEDS_HELM,
    Refused,
    render,
    running_kubernetes,
    secret_of,
    selects,
    variables_of,
)

pytestmark = NEEDS_HELM

BACKUP = {"backup": {"existingClaim": "vault", "schedule": "0 3 * * *"}}
RESTORE = {"restoreFrom": "vault"}


def backup_pod(resources):
    return resources["CronJob", "s3-zs3-backup"]["spec"]["jobTemplate"]["spec"]["template"]


def claims_of(pod):
    """Return the claim at each path of a pod, and whether it is writable."""
    volumes = {each["name"]: each["persistentVolumeClaim"] for each in pod["spec"]["volumes"]}
    return {
        mount["mountPath"]: (volumes[mount["name"]]["claimName"], not mount.get("readOnly"))
        for mount in pod["spec"]["containers"][0]["volumeMounts"]
    }


@pytest.mark.parametrize("replicas", [1, 3])
def test_backups_run_beside_the_first_server_and_change_no_server(replicas):
    values = IMAGE | {"replicas": replicas, "auth": {"existingSecret": "own"}}
    resources = render(values | BACKUP)
    assert resources["StatefulSet", "s3-zs3"] == render(values)["StatefulSet", "s3-zs3"]
    pod = backup_pod(resources)
    assert claims_of(pod) == {"/data": ("data-s3-zs3-0", True), "/backups": ("vault", True)}

    spec = resources["StatefulSet", "s3-zs3"]["spec"]
    assert not selects(spec["selector"]["matchLabels"], pod["metadata"]["labels"])
    (term,) = pod["spec"]["affinity"]["podAffinity"][
        "requiredDuringSchedulingIgnoredDuringExecution"
    ]
    for number in range(replicas):
        name = {"statefulset.kubernetes.io/pod-name": f"s3-zs3-{number}"}
        labels = spec["template"]["metadata"]["labels"] | name
        assert selects(term["labelSelector"]["matchLabels"], labels) == (number == 0)


def test_a_clusters_backup_asks_the_first_node_as_the_admin():
    resources = render(IMAGE | BACKUP | {"replicas": 3, "auth": {"rootPassword": "a $(b) c"}})
    (container,) = backup_pod(resources)["spec"]["containers"]
    assert "--host=s3-zs3-0.s3-zs3-nodes.default.svc" in container["args"]
    credentials = zs3.parse_acl(variables_of(resources, container)["ZS3_ACL"])
    assert credentials == {"admin": zs3.Credential("admin", "admin", "a $(b) c")}


def test_a_backup_and_a_restore_get_an_existing_claim_and_a_buckets_own_disk():
    values = IMAGE | {
        "persistence": {"existingClaim": "minio"},
        "extraVolumes": [{"name": "videos", "persistentVolumeClaim": {"claimName": "large"}}],
        "extraVolumeMounts": [{"name": "videos", "mountPath": "/data/videos"}],
    }
    data = {"/data": ("minio", True), "/data/videos": ("large", True)}
    assert claims_of(backup_pod(render(values | BACKUP))) == data | {"/backups": ("vault", True)}
    resources = render(values | RESTORE)
    assert claims_of(resources["Pod", "s3-zs3-restore"]) == data | {"/backups": ("vault", False)}
    assert "PersistentVolumeClaim" not in {kind for kind, _ in resources}


@pytest.mark.parametrize("replicas", [1, 3])
def test_after_a_restore_only_its_pod_can_be_pruned(replicas):
    values = IMAGE | {"replicas": replicas, "auth": {"existingSecret": "own"}}
    during, after = render(values | RESTORE), render(values)
    assert during.keys() - after.keys() == {("Pod", "s3-zs3-restore")}
    waiting, serving = (each["StatefulSet", "s3-zs3"]["spec"] for each in (during, after))
    assert waiting["replicas"] == 1
    for name in {*waiting, *serving} - {"replicas", "template", "updateStrategy"}:
        assert waiting[name] == serving[name]  # Kubernetes can't change these fields


def test_a_backup_gets_the_retention_and_no_time_limit_unless_the_values_have_one():
    def job(**values):
        resources = render(IMAGE | {"backup": BACKUP["backup"] | values})
        return resources["CronJob", "s3-zs3-backup"]["spec"]["jobTemplate"]["spec"]

    assert "activeDeadlineSeconds" not in job() and "--keep" not in str(job())
    found = job(keepDaily=2, keepWeekly=0, keepMonthly=12, activeDeadlineSeconds=2_000_000)
    assert found["activeDeadlineSeconds"] == 2_000_000
    (container,) = found["template"]["spec"]["containers"]
    assert {"--keep-daily=2", "--keep-weekly=0", "--keep-monthly=12"} <= {*container["args"]}


def test_the_longest_name_fits_a_cronjob():
    resources = render(IMAGE | BACKUP | {"fullnameOverride": "a" * 60})
    (name,) = [name for kind, name in resources if kind == "CronJob"]
    assert len(name) == 52


@pytest.mark.parametrize(
    ("values", "advice"),
    [
        ({"backup": {"existingClaim": "vault"}}, "set both"),
        ({"backup": {"schedule": "@daily"}}, "set both"),
        ({"backup": {"existingClaim": "vault", "schedule": "daily"}}, "schedule"),
        ({"backup": BACKUP["backup"] | {"keepDaily": 0}}, "keepDaily"),
        (BACKUP | {"persistence": {"enabled": False}}, "Set persistence.enabled"),
        (RESTORE | {"persistence": {"enabled": False}}, "Set persistence.enabled"),
        (BACKUP | {"persistence": {"existingClaim": "vault"}}, "their own claim"),
        ({"restoreFrom": "data-s3-zs3-1", "replicas": 3}, "their own claim"),
    ],
    ids=lambda value: json.dumps(value) if isinstance(value, dict) else "",
)
def test_values_that_cannot_work_are_refused(values, advice):
    with pytest.raises(Refused, match=advice):
        render(IMAGE | values)


def test_a_second_release_may_restore_from_a_claim_but_not_back_up_to_it():
    with running_kubernetes() as kubernetes:
        kubernetes.apply(BACKUP)
        kubernetes.render(BACKUP)
        kubernetes.delete("StatefulSet")  # or the new name would be taken for a renaming
        second = {"fullnameOverride": "rehearsal"}
        kubernetes.render(second | RESTORE)
        with pytest.raises(Refused, match="s3-zs3-backup already backs up to the claim vault"):
            kubernetes.render(second | RESTORE | BACKUP)


def test_a_second_release_does_not_restore_onto_the_first_releases_volume():
    own = {"persistence": {"existingClaim": "mine"}}
    with running_kubernetes() as kubernetes:
        kubernetes.apply(own)
        with pytest.raises(Refused, match="s3-zs3 uses the claim mine"):
            kubernetes.render(own | RESTORE | {"fullnameOverride": "rehearsal"})


@pytest.mark.heavy
@pytest.mark.parametrize("replicas", [1, 3])
def test_a_restore_needs_new_volumes_and_changes_only_the_cluster_secret(replicas):
    values = BACKUP | {"replicas": replicas}
    with running_kubernetes() as kubernetes:
        old = secret_of(kubernetes.apply(values), "s3-zs3")
        with pytest.raises(Refused, match="the StatefulSet s3-zs3 exists"):
            kubernetes.render(values | RESTORE)
        kubernetes.delete("CronJob", "Pod", "StatefulSet")
        for number in range(replicas):
            with pytest.raises(Refused, match=f"the claim data-s3-zs3-{number} exists"):
                kubernetes.render(values | RESTORE)
            del kubernetes.resources["PersistentVolumeClaim", f"data-s3-zs3-{number}"]

        kubernetes.apply(values | RESTORE)
        resources = kubernetes.apply(values | RESTORE)  # as after a failure of Helm
        assert "CronJob" not in {kind for kind, _ in resources}
        with pytest.raises(Refused, match="different formats"):
            kubernetes.render(values | {"replicas": 4 - replicas})

        resources = kubernetes.apply(values)
        with pytest.raises(Refused, match="If you have already restored"):
            kubernetes.render(values | RESTORE)
    new = secret_of(resources, "s3-zs3")
    assert [key for key in old if old[key] != new[key]] == ["cluster-secret"] * (replicas > 1)


def test_a_restored_cluster_can_start_with_another_secret():
    def using(secret):
        return {"replicas": 3, "auth": {"existingSecret": secret}}

    admin = dict.fromkeys(["root-user", "root-password"], b64encode(b"meow-meow").decode())
    with running_kubernetes() as kubernetes:
        for name in "old", "new":
            value = b64encode(name.encode()).decode()
            kubernetes.add("Secret", name, data=admin | {"cluster-secret": value})
        kubernetes.apply(using("old") | RESTORE)
        assert secret_of(kubernetes.render({"replicas": 3}), "s3-zs3")["cluster-secret"]
        kubernetes.apply(using("new"))
        with pytest.raises(Refused, match="With another cluster secret"):
            kubernetes.render(using("old"))
