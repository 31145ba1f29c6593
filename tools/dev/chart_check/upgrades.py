"""Upgrades of the last release, of a broken release, and while a node is down."""

import tempfile
from pathlib import Path

from releases import RELEASES

from .namespace import TIMEOUT, Application, Namespace, expect, once_possible, run
from .steps import (
    CHART,
    ROOT,
    Values,
    basic_values,
    expect_healthy,
    expect_refusal,
    install,
    wait_for_rollout,
)

# The server is the only child of the container's first process.
FREEZE_SERVER = r"kill -STOP $(grep -lsP '^PPid:\t1$' /proc/[0-9]*/status | cut -d/ -f3)"


def install_last_release(space: Namespace, values: Values) -> Application:
    commit = next(iter(RELEASES.values()))
    with tempfile.TemporaryDirectory() as directory:
        run("git", "-C", ROOT, "archive", f"--output={directory}/old.tar", commit, "tools/chart")
        run("tar", "--extract", f"--file={directory}/old.tar", f"--directory={directory}")
        chart = Path(directory, "tools/chart")
        return install(space, basic_values(space.old_image) | values, chart)


def check_upgrade(space: Namespace, replicas: int) -> None:
    """The last release's chart is upgraded with --reuse-values, and loses nothing."""
    application = install_last_release(space, {"replicas": replicas})
    admin = space.secret("s3-zs3")
    with application.uploading("upgrade the last release", has_downtime=replicas == 1):
        space.apply(CHART, {"image": basic_values(space.image)["image"]}, "--reuse-values")
        wait_for_rollout(space)
    expect(space.secret("s3-zs3") == admin, "the admin's Secret has changed")
    expect_healthy(space)
    space.helm("test", "s3", TIMEOUT)


def check_outage(space: Namespace) -> None:
    """A broken upgrade can be repaired, and no upgrade stops a second node unless told to."""
    values = basic_values(space.image) | {"replicas": 3}
    application = install(space, values)
    with application.uploading("break a release, and repair it"):
        space.apply(CHART, values | {"env": {"ZS3_EXTENSION": "no-such-extension"}})
        crashed = "--for=jsonpath={.status.containerStatuses[0].lastState.terminated.reason}=Error"
        once_possible(lambda: space.kubectl("wait", crashed, "pod/s3-zs3-2", "--timeout=5s"))
        space.apply(CHART, values)
        wait_for_rollout(space)

    restarting = values | {"buckets": ["videos"]}
    with application.uploading("upgrade while a node hangs", has_downtime=True):
        space.shell("s3-zs3-0", FREEZE_SERVER)
        space.kubectl("wait", "--for=condition=Ready=false", "pod/s3-zs3-0", TIMEOUT)
        space.apply(CHART, values)  # it restarts no pod
        expect_refusal(space, restarting, "pod s3-zs3-2 zs3/restart-anyway=true")
        space.kubectl("annotate", "pod", "s3-zs3-2", "zs3/restart-anyway=true")
        space.apply(CHART, restarting)
        space.kubectl("delete", "pod", "s3-zs3-0")
        wait_for_rollout(space)
    expect_healthy(space)
