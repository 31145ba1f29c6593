"""ZS3_EVICT works in the image, in the standalone chart's container and under systemd."""

import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.containers import Podman, built_image
from support.docs import read
from support.walkthroughs import UNSHARE, follow
from tools.tests.deployment.charts import (
    IMAGE,
    Refused,
    container_of,
    expanded,
    render,
    variables_of,
)

pytestmark = [pytest.mark.heavy, pytest.mark.timeout(900)]  # the image may have to be built

VALUES = IMAGE | {
    "env": {"ZS3_EVICT": "builds=1M"},
    "auth": {"rootUser": "app", "rootPassword": "app-password"},
}
EXPECTED = re.compile(r"builds: 60\d\.0 KiB of 1\.0 MiB, .*, 2 objects evicted")  # mc sends HEADs


@pytest.fixture(scope="session")
def podman() -> Iterator[Podman]:
    with built_image() as podman:
        yield podman


def check_container(podman: Podman, options: list[str], command: list[str]) -> None:
    with podman.container(options, command) as server:
        server.wait_for()
        server.shell(
            "export HOME=/tmp; mc alias set s3 http://localhost:9000 app app-password;"
            " head -c 600K /dev/zero > /tmp/entry;"
            " for key in a b c; do mc cp /tmp/entry s3/builds/$key; done"
        )
        assert EXPECTED.search(server.shell("zs3 status", check=False).stdout)
        assert "The bucket builds deletes" in server.log


@pytest.mark.parametrize("command", ["", "server /data"])
def test_the_image_evicts(podman: Podman, command: str) -> None:
    variables = ("ZS3_EVICT=builds=1M", "MINIO_ROOT_USER=app", "MINIO_ROOT_PASSWORD=app-password")
    check_container(podman, [f"--env={each}" for each in variables], command.split())


@pytest.mark.skipif(not shutil.which("helm"), reason="helm is not installed")
def test_the_standalone_charts_container_evicts_and_a_cluster_is_refused(podman: Podman) -> None:
    with pytest.raises(Refused, match="ZS3_EVICT"):
        render(VALUES | {"replicas": 3})
    resources = render(VALUES)
    variables = variables_of(resources)
    command = [expanded(word, variables) for word in container_of(resources)["args"]]
    options = [f"--env={name}={value}" for name, value in variables.items()]
    check_container(podman, options, command)


def test_the_systemd_unit_evicts(tmp_path: Path) -> None:
    programs = ("unshare", "ip", "pgrep", "rclone", "curl", "openssl")
    if not all(map(shutil.which, programs)):
        pytest.skip(f"it needs {', '.join(programs)}")
    if subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode:
        pytest.skip("only root can create namespaces")
    installation = read("docs/guides/deployment.md").partition("If the server doesn't start")[0]
    commands = """
$ echo ZS3_EVICT=builds=1M >> /etc/zs3/environment && systemctl restart zs3
$ curl -fso /dev/null --retry 6 --retry-all-errors localhost:9000/_zs3/ready
$ login=$(grep ^admin /etc/zs3/credentials | cut -d: -f2-)
$ signed='--aws-sigv4 aws:amz:us-east-1:s3 --header x-amz-content-sha256:UNSIGNED-PAYLOAD'
$ head -c 600K /dev/zero > entry
$ for key in a b c; do curl -fsS $signed --user "$login" -T entry localhost:9000/builds/$key; done
$ ZS3_ACL_FILE=/etc/zs3/credentials zs3 status
"""
    steps = follow(f"{installation}\n```console{commands}```\n", "root", tmp_path)
    assert [step for step in steps if step.status] == []
    assert EXPECTED.search(steps[-1].printed)
