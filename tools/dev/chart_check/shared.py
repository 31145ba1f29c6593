"""Several servers on one ReadWriteMany claim."""

from .backups import CLAIM, back_up, expect_restored, follow_guide, inventory
from .namespace import TIMEOUT, Application, Failed, Namespace, expect, once_possible
from .steps import CHART, basic_values, expect_healthy, expect_refusal, install, wait_for_rollout
from .upgrades import install_last_release

AT_ROOT = {"persistence": {"existingClaim": "shared"}}
IN_SUB_PATH = {"persistence": {"existingClaim": "shared", "subPath": "zs3_data"}}


def create_claim(space: Namespace, storage_class: str) -> None:
    spec = CLAIM | {"accessModes": ["ReadWriteMany"], "storageClassName": storage_class}
    space.create("PersistentVolumeClaim", "shared", spec=spec)


def expect_serving(application: Application, servers: int) -> None:
    """Check that each server is healthy, and gets requests from the Service."""
    space = application.space
    pods = [f"s3-zs3-{number}" for number in range(servers)]

    def expect_requests() -> None:
        application.status_of("GET", f"/photos/{servers}-servers")
        for pod in pods:
            expect(f"{servers}-servers" in space.kubectl("logs", pod), f"{pod} gets no requests")

    once_possible(expect_requests)
    for pod in pods:
        expect_healthy(space, pod)


def upgrade(application: Application) -> None:
    """Replace two servers. The new bucket restarts them even if the image stays the same."""
    space = application.space
    with application.uploading("upgrade two servers"):
        space.apply(CHART, basic_values(space.image) | {"buckets": ["videos"]}, "--reuse-values")
        wait_for_rollout(space)
        expect_serving(application, 2)


def drain(space: Namespace) -> None:
    space.evict("s3-zs3-0")
    try:
        space.evict("s3-zs3-1")
    except Failed as error:
        expect("disruption budget" in str(error), str(error))
    else:
        raise Failed("both servers were evicted at once")
    once_possible(lambda: space.evict("s3-zs3-1"))
    space.kubectl("wait", "--for=condition=DisruptionAllowed", "pdb/s3-zs3", TIMEOUT)


def add_sub_path_by_mistake(space: Namespace) -> None:
    """Helm rejects the change. Without a StatefulSet to compare with, the pod does."""
    values = basic_values(space.image)
    expect_refusal(space, values | IN_SUB_PATH, "The data is in the claim shared")
    space.kubectl("delete", "statefulset/s3-zs3", "--cascade=foreground")
    space.apply(CHART, values | IN_SUB_PATH)

    def expect_advice() -> None:
        log = space.kubectl("logs", "s3-zs3-0", "--container=sub-path")
        expect("remove persistence.subPath" in log, log)

    once_possible(expect_advice)
    space.kubectl("delete", "statefulset/s3-zs3", "--cascade=foreground")
    space.apply(CHART, values | AT_ROOT)
    wait_for_rollout(space)


def check_shared(space: Namespace, storage_class: str) -> None:
    """The last release's objects stay readable while the number of servers changes."""
    space.create("PersistentVolumeClaim", "private", spec=CLAIM)
    private = {"servers": 2, "persistence": {"existingClaim": "private"}}
    expect_refusal(space, basic_values(space.image) | private, "private is ReadWriteOnce")

    create_claim(space, storage_class)
    application = install_last_release(space, AT_ROOT)
    with application.uploading("add a second server"):
        follow_guide(space, "--reuse-values --set servers=2")
        wait_for_rollout(space)
    upgrade(application)
    with application.uploading("drain both servers"):
        drain(space)
    for servers in (3, 1):
        with application.uploading(f"set servers to {servers}", has_downtime=servers == 1):
            space.apply(CHART, {"servers": servers}, "--reuse-values")
            wait_for_rollout(space)
            expect_serving(application, servers)
    with application.uploading("add a subPath by mistake", has_downtime=True):
        add_sub_path_by_mistake(space)


def check_shared_backup(space: Namespace, storage_class: str) -> None:
    """Two servers in a subPath are upgraded, backed up, and restored to a new claim."""
    create_claim(space, storage_class)
    application = install(space, basic_values(space.old_image) | IN_SUB_PATH | {"servers": 2})
    upgrade(application)
    inventory(space, "fill")
    vault = inventory(space, "show")["vault"]
    backup, count, earlier = back_up(space, application)

    follow_guide(space, "--ignore-not-found")
    space.kubectl("delete", "pvc/shared")
    create_claim(space, storage_class)
    follow_guide(space, "restoreFrom=backups")
    follow_guide(space, "--timeout=24h", **{"--timeout=24h": TIMEOUT})
    print(follow_guide(space, "--data-dir=/data", NAME=backup), end="", flush=True)
    follow_guide(space, "restoreFrom=")
    wait_for_rollout(space)
    expect_restored(application, vault, count, earlier)
    expect_serving(application, 2)
