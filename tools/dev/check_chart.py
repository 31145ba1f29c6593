#!/usr/bin/env python3
"""Install, upgrade and disturb the Helm chart in a real Kubernetes, under continuous uploads.

    python3 tools/dev/check_chart.py --context=kind-kind --image=zs3:test [SCENARIO]...

The cluster must be able to run the image, and needs a default storage class. Each scenario uses a
new namespace, and deletes it. This machine needs kubectl, helm and boto3. The scenarios "subchart"
and "restic" need programs minio and restic that can run in the pods. The upgrades need the
repository's history. The scenarios "shared" and "backup-shared" run only with --shared-class, and
"shared" puts its data in a volume's root, which GlusterFS doesn't allow."""

import argparse
import json
import shutil
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

from chart_check.backups import check_backup
from chart_check.namespace import (
    TIMEOUT,
    Application,
    Failed,
    Namespace,
    expect,
    once_possible,
    temporary_namespace,
)
from chart_check.pruning import check_pruning
from chart_check.restic import check_restic
from chart_check.shared import check_shared, check_shared_backup
from chart_check.steps import (
    CHART,
    KEYS,
    Values,
    basic_values,
    expect_healthy,
    expect_refusal,
    install,
    wait_for_rollout,
)
from chart_check.upgrades import check_outage, check_upgrade

MINIO_CHART = Path(__file__).with_name("chart_check") / "minio"
ODD_PASSWORD = "-p$(POD) $$ \"#;'\\%é{{x}}`"


def check_standalone(space: Namespace) -> None:
    """Secrets, keys and objects survive upgrades and a new installation."""
    values = basic_values(space.image) | {"ingress": {"host": "s3.example.com", "tlsSecret": "tls"}}
    application = install(space, values)
    expect_healthy(space)
    admin = space.secret("s3-zs3")

    space.create("Secret", "own", stringData={"AWS_SECRET_ACCESS_KEY": ODD_PASSWORD})
    viewer = {"buckets": ["photos"], "role": "reader", "existingSecret": "own"}
    with application.uploading("add a key", has_downtime=True):
        space.apply(CHART, values | {"keys": KEYS | {"viewer": viewer}})
        wait_for_rollout(space)
    expect(space.secret("s3-zs3") == admin, "the admin's Secret has changed")
    login = f"viewer:{ODD_PASSWORD}"
    expect(application.status_of("GET", "/photos", login) == 200, "the new key can't read")
    expect(application.status_of("PUT", "/photos/a", login) == 403, "a reader can write")

    with application.uploading("remove a key, and change the password", has_downtime=True):
        revoked = {"keys": {"viewer": False}, "auth": {"rootPassword": ODD_PASSWORD}}
        space.apply(CHART, revoked, "--reuse-values")
        wait_for_rollout(space)
    expect(application.status_of("GET", "/photos", login) == 403, "the removed key works")
    expect(application.status_of("GET", "/", f"admin:{ODD_PASSWORD}") == 200, "no new password")
    space.helm("test", "s3", TIMEOUT)

    with application.uploading("scale to two servers, and back"):
        scale_up_and_down(space, application, values)

    space.create("Secret", "echoed", stringData={"root-user": "ann", "root-password": "secret\n"})
    for change, advice in (
        ({"replicas": 3}, "different formats"),
        ({"persistence": {"enabled": False}}, "Change the volumes"),
        ({"persistence": {"size": "5Gi"}}, "Change the volumes"),
        ({"fullnameOverride": "other"}, "Set fullnameOverride to s3-zs3"),
        ({"auth": {"existingSecret": "echoed"}}, "line break"),
        ({"auth": {"existingSecret": "own"}}, "has no key root-password"),
    ):
        expect_refusal(space, values | change, advice)

    key = space.secret("s3-zs3-key-app")
    space.create("Secret", "kept", stringData=key)
    with application.uploading("uninstall, and install again", has_downtime=True):
        space.helm("uninstall", "s3", "--cascade=foreground", "--wait", TIMEOUT)
        space.kubectl("wait", "--for=delete", "statefulset/s3-zs3", TIMEOUT)  # Helm may not wait
        expect_refusal(space, values | {"replicas": 3}, "a standalone server's data")
        space.apply(CHART, values | {"keys": {"app": KEYS["app"] | {"existingSecret": "kept"}}})
        wait_for_rollout(space)
    expect(application.status_of("GET", "/", f"admin:{ODD_PASSWORD}") == 200, "a new password")


def scale_up_and_down(space: Namespace, application: Application, values: Values) -> None:
    space.kubectl("scale", "statefulset/s3-zs3", "--replicas=2")
    wait_for_rollout(space)
    for _ in range(10):  # each request has its own connection, so the Service chooses a pod again
        application.status_of("PUT", "/photos/scaled")
    expect(not space.shell("s3-zs3-1", "ls /data/photos"), "the second server has got objects")
    space.kubectl("scale", "statefulset/s3-zs3", "--replicas=1")
    expect_refusal(space, values, "If you have scaled a standalone server")
    space.kubectl("delete", "pvc/data-s3-zs3-1")


def check_cluster(space: Namespace) -> None:
    """No upload fails during an upgrade, rolling restarts, or a change of the number of nodes."""
    values = basic_values(space.image) | {"replicas": 3}
    application = install(space, values)
    with application.uploading("upgrade"):
        space.apply(CHART, values | {"buckets": ["videos"]})
        wait_for_rollout(space)
    values["buckets"] = ["videos"]
    for number in (1, 2, 3):
        with application.uploading(f"rolling restart {number}"):
            space.kubectl("rollout", "restart", "statefulset/s3-zs3")
            wait_for_rollout(space)
    with application.uploading("add a node"):
        space.apply(CHART, values | {"replicas": 4})
        wait_for_rollout(space)
        expect_healthy(space)

    space.create("Secret", "other", stringData=space.secret("s3-zs3") | {"cluster-secret": "new"})
    for change, advice in (
        ({"replicas": 3}, "Remove a node"),
        ({"replicas": 1}, "different formats"),
        ({"replicas": 4, "auth": {"existingSecret": "other"}}, "another cluster secret"),
    ):
        expect_refusal(space, values | change, advice)

    with application.uploading("remove a node"):
        remove_fourth_node(space, values)
        wait_for_rollout(space)
        expect_healthy(space)
    with application.uploading("add a node again"):
        space.apply(CHART, values | {"replicas": 4})
        wait_for_rollout(space)
        expect_healthy(space)


def remove_fourth_node(space: Namespace, values: Values) -> None:
    """Follow "Remove a node" in the Kubernetes guide."""
    nodes = json.loads(space.shell("s3-zs3-0", "zs3 nodes --json"))["nodes"]
    [node] = [each["id"] for each in nodes if each["address"].startswith("s3-zs3-3.")]
    space.shell("s3-zs3-0", f"zs3 nodes remove {node}")
    space.kubectl("delete", "statefulset/s3-zs3", "--cascade=orphan")
    expect_refusal(space, values, "data-s3-zs3-3 belongs to a node")
    space.kubectl("delete", "pod/s3-zs3-3", "pvc/data-s3-zs3-3")
    space.apply(CHART, values)


def check_volumes(space: Namespace) -> None:
    """Each node loses its volume, as soon as the disruption budget allows it."""
    application = install(space, basic_values(space.image) | {"replicas": 3})
    with application.uploading("fill the volumes"):
        for _ in range(10):
            application.wait_for_uploads()
    with application.uploading("replace every volume"):
        for pod in ("s3-zs3-0", "s3-zs3-1", "s3-zs3-2"):
            replace_volume(space, pod)
        wait_for_rollout(space)
        expect_healthy(space)


def replace_volume(space: Namespace, pod: str) -> None:
    claim = f"persistentvolumeclaim/data-{pod}"
    before = space.kubectl("get", claim, "--output=jsonpath={.metadata.uid}")
    space.kubectl("delete", claim, "--wait=false")  # it stays while the pod runs
    once_possible(lambda: space.evict(pod))

    def expect_new_claim() -> None:
        now = space.kubectl("get", claim, "--output=jsonpath={.metadata.uid}")
        expect(now != before, f"{pod} has kept its volume")

    once_possible(expect_new_claim)


def parent_chart(directory: Path, subchart: Path, name: str) -> Path:
    """Write an application's chart whose dependency has the alias minio."""
    parent = directory / name
    shutil.copytree(subchart, parent / "charts" / name)
    dependency = {"name": name, "alias": "minio", "version": "*"}
    chart = {"apiVersion": "v2", "name": "app", "version": "1.0.0", "dependencies": [dependency]}
    (parent / "Chart.yaml").write_text(json.dumps(chart))
    return parent


def start_minio(space: Namespace, chart: Path) -> Application:
    """Install the stand-in for MinIO's chart, and return an application with its root user."""
    program = shutil.which("minio")
    if not program:
        raise Failed("this scenario needs the program minio")
    space.apply(chart, {"minio": {"image": space.image}}, "--wait")
    script = "cd /work; cat > new; chmod +x new; mv new minio"
    space.shell("deployment/s3-minio", script, Path(program).read_bytes())
    root = space.secret("s3-minio")
    variables = {
        "AWS_ENDPOINT_URL": "http://s3-minio:9000",
        "AWS_ACCESS_KEY_ID": root["rootUser"],
        "AWS_SECRET_ACCESS_KEY": root["rootPassword"],
    }
    space.create("Secret", "application", stringData=variables)
    application = Application(space, "application")
    once_possible(lambda: expect(application.status_of("PUT", "/photos") == 200, "no bucket"))
    return application


def check_subchart(space: Namespace) -> None:
    """zs3 replaces a real MinIO, and the application notices only a pause."""
    values = {"image": basic_values(space.image)["image"]}
    with tempfile.TemporaryDirectory() as name:
        application = start_minio(space, parent_chart(Path(name), MINIO_CHART, "minio"))
        chart = parent_chart(Path(name), CHART, "zs3")
        with application.uploading("upload to MinIO"):
            expect_refusal(space, {"minio": values}, "kubectl annotate", chart)
            space.kubectl("annotate", "pvc", "s3-minio", "helm.sh/resource-policy=keep")
            expect_refusal(space, {"minio": values}, "Set persistence.existingClaim", chart)
            values["persistence"] = {"existingClaim": "s3-minio"}
            expect_refusal(space, {"minio": values}, "kubectl scale", chart)
        with application.uploading("replace MinIO", has_downtime=True):
            space.kubectl("scale", "deployment", "s3-minio", "--replicas=0")
            minio = "--selector=app.kubernetes.io/name=minio"
            space.kubectl("wait", "--for=delete", "pod", minio, TIMEOUT)
            expect_refusal(space, {"minio": values}, "its keys: rootPassword, rootUser", chart)
            keys = {"rootUserSecretKey": "rootUser", "rootPasswordSecretKey": "rootPassword"}
            space.apply(chart, {"minio": values | {"auth": keys}}, "--wait")
    space.helm("test", "s3", TIMEOUT)
    space.shell("s3-minio-0", "zs3 verify")
    expect_healthy(space, "s3-minio-0")


SCENARIOS: dict[str, Callable[[Namespace], None]] = {
    "standalone": check_standalone,
    "subchart": check_subchart,
    "cluster": check_cluster,
    "volumes": check_volumes,
    "outage": check_outage,
    "upgrade-standalone": partial(check_upgrade, replicas=1),
    "upgrade-cluster": partial(check_upgrade, replicas=3),
    "backup-standalone": partial(check_backup, replicas=1),
    "backup-cluster": partial(check_backup, replicas=3),
    "prune-standalone": partial(check_pruning, replicas=1),
    "prune-cluster": partial(check_pruning, replicas=3),
    "restic": check_restic,
}
# These also take the name of a storage class.
SHARED_SCENARIOS: dict[str, Callable[[Namespace, str], None]] = {
    "shared": check_shared,
    "backup-shared": check_shared_backup,
}


def main() -> int:
    """Run the command, and return its exit status."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--context", required=True, help="one of `kubectl config get-contexts`")
    parser.add_argument("--image", required=True, metavar="REPOSITORY:TAG")
    parser.add_argument(
        "--old-image",
        metavar="REPOSITORY:TAG",
        help="the last release's image, for the upgrades (--image)",
    )
    parser.add_argument(
        "--shared-class", metavar="NAME", help="a storage class with ReadWriteMany volumes"
    )
    names = [*SCENARIOS, *SHARED_SCENARIOS]
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO", help=", ".join(names))
    options = parser.parse_args()
    if unknown := set(options.scenarios) - set(names):
        parser.error(f"there is no scenario {', '.join(sorted(unknown))}")
    if not options.shared_class:
        if SHARED_SCENARIOS.keys() & options.scenarios:
            parser.error("the scenarios with several servers need --shared-class")
        if not options.scenarios:
            print(f"Skipped without --shared-class: {', '.join(SHARED_SCENARIOS)}")
        names = [*SCENARIOS]
    old_image = options.old_image or options.image
    try:
        for name in options.scenarios or names:
            print(f"--- {name} ---", flush=True)
            with temporary_namespace(options.context, options.image, old_image) as space:
                if name in SHARED_SCENARIOS:
                    SHARED_SCENARIOS[name](space, options.shared_class)
                else:
                    SCENARIOS[name](space)
    except (OSError, Failed) as error:
        print(f"Failed: {error}", file=sys.stderr)
        return 1
    print("All scenarios have passed.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
