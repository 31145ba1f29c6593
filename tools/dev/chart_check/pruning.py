"""A restore with rendered manifests, and a tool that deletes whatever leaves them."""

import json
import secrets

from .backups import CLAIM, follow_guide, wait_for_job
from .namespace import TIMEOUT, Application, Namespace, expect
from .steps import CHART, Values, basic_values, wait_for_rollout

RELEASE = "--selector=app.kubernetes.io/instance=s3-zs3"
# Kinds without a namespace are left out, so that nothing outside the check can be deleted.
PRUNED = (
    "apps/v1/StatefulSet",
    "batch/v1/CronJob",
    "core/v1/PersistentVolumeClaim",
    "core/v1/Pod",
    "core/v1/Secret",
    "core/v1/Service",
)


def apply_and_prune(space: Namespace, values: Values) -> None:
    given = json.dumps(values).encode()
    manifests = space.helm("template", "s3", CHART, "--skip-tests", "--values=-", given=given)
    kinds = [f"--prune-allowlist={kind}" for kind in PRUNED]
    space.kubectl("apply", "--prune", RELEASE, *kinds, "--filename=-", given=manifests.encode())


def own_secrets(space: Namespace) -> Values:
    """Create the Secrets that `helm template` needs, and return the values that name them."""
    admin = {key: secrets.token_hex(20) for key in ("root-user", "root-password", "cluster-secret")}
    space.create("Secret", "admin", stringData=admin)
    settings = {
        "AWS_ENDPOINT_URL": "http://s3-zs3:9000",
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_ACCESS_KEY_ID": "app",
        "AWS_SECRET_ACCESS_KEY": secrets.token_hex(20),
    }
    space.create("Secret", "app", stringData=settings)
    key = {"buckets": ["photos"], "role": "read-write", "existingSecret": "app"}
    return {"auth": {"existingSecret": "admin"}, "keys": {"app": key}}


def restore(space: Namespace, values: Values, backup: str) -> None:
    follow_guide(space, "--ignore-not-found")
    follow_guide(space, "app.kubernetes.io/instance=s3-zs3")
    apply_and_prune(space, values | {"restoreFrom": "backups"})
    space.kubectl("wait", "--for=condition=Ready", "pod/s3-zs3-restore", TIMEOUT)
    follow_guide(space, "--data-dir=/data", NAME=backup)
    change = {"stringData": {"cluster-secret": secrets.token_hex(20)}}
    space.kubectl("patch", "secret/admin", f"--patch={json.dumps(change)}")
    apply_and_prune(space, values)
    wait_for_rollout(space)


def check_pruning(space: Namespace, replicas: int) -> None:
    """Restored objects and later uploads survive pruning and a restart of every pod."""
    values = basic_values(space.image) | own_secrets(space) | {"replicas": replicas}
    apply_and_prune(space, values)
    application = Application(space, "app")
    with application.uploading("install", has_downtime=True):
        wait_for_rollout(space)

    space.create("PersistentVolumeClaim", "backups", spec=CLAIM)
    values["backup"] = {"existingClaim": "backups", "schedule": "@yearly", "keepMonthly": 0}
    apply_and_prune(space, values)
    space.kubectl("create", "job", "now", "--from=cronjob/s3-zs3-backup")
    backup = wait_for_job(space, "Succeeded").partition("objects to /backups/")[2].split()[0]
    space.kubectl("delete", "job/now", "--cascade=foreground")
    restore(space, values, backup)

    volume = "get", "pvc/data-s3-zs3-0", "--output=jsonpath={.spec.volumeName}"
    restored = space.kubectl(*volume)
    with application.uploading("prune, and restart all pods", has_downtime=True):
        apply_and_prune(space, values)
        space.kubectl("delete", "pods", RELEASE)
        wait_for_rollout(space)
    # A cluster's other nodes would hide the loss of this volume.
    expect(space.kubectl(*volume) == restored, "the restored volume has been replaced")
