"""The steps that several scenarios share. They concern the release s3."""

from pathlib import Path
from typing import Any

from .namespace import TIMEOUT, Application, Failed, Namespace, expect, once_possible

ROOT = Path(__file__).resolve().parents[3]
CHART = ROOT / "tools/chart"
KEYS = {"app": {"buckets": ["photos"]}}

type Values = dict[str, Any]


def basic_values(image: str) -> Values:
    repository, _, tag = image.rpartition(":")
    return {"image": {"repository": repository, "tag": tag}, "keys": KEYS}


def expect_refusal(space: Namespace, values: Values, advice: str, chart: Path = CHART) -> None:
    """Check that the chart refuses some values, with a message that has the advice."""
    try:
        space.apply(chart, values)
    except Failed as error:
        expect(advice in str(error), f"the refusal should say {advice!r}: {error}")
    else:
        raise Failed(f"the chart has accepted {values}")


def wait_for_rollout(space: Namespace) -> None:
    space.kubectl("rollout", "status", "statefulset/s3-zs3", TIMEOUT)


def revision(space: Namespace) -> str:
    """Return a name that changes whenever the pods have to restart."""
    return space.kubectl("get", "statefulset/s3-zs3", "--output=jsonpath={.status.updateRevision}")


def install(space: Namespace, values: Values, chart: Path = CHART) -> Application:
    """Install the chart, with an application that uploads from the start."""
    space.apply(chart, values)
    application = Application(space, "s3-zs3-key-app")
    with application.uploading("install", has_downtime=True):
        wait_for_rollout(space)
    before = revision(space)
    space.apply(chart, values)
    wait_for_rollout(space)
    expect(revision(space) == before, "an upgrade that changes nothing has restarted the pods")
    space.helm("test", "s3", TIMEOUT)
    expect(application.status_of("PUT", "/other") == 403, "the key is not limited to its bucket")
    return application


def status_of(space: Namespace, pod: str = "s3-zs3-0") -> str:
    return space.shell(pod, "zs3 status || true")


def expect_healthy(space: Namespace, pod: str = "s3-zs3-0") -> None:
    def check() -> None:
        report = status_of(space, pod)
        expect("Nothing needs attention" in report, report)

    once_possible(check)
