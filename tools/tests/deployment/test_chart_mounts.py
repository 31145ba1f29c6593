"""Servers, backups and restores mount the same directory of the data volume."""

import shutil

import pytest

from tools.tests.deployment.charts import CHART, pods_of


@pytest.mark.skipif(not shutil.which("helm"), reason="needs Helm")
@pytest.mark.parametrize("servers", [1, 2])
@pytest.mark.parametrize("place", [{}, {"subPath": "apps/zs3"}], ids=["root", "subPath"])
def test_servers_backups_and_restores_use_the_same_directory(place, servers):
    for pod in pods_of({"persistence": {"existingClaim": "shared"} | place, "servers": servers}):
        assert pod["volumes"][0]["persistentVolumeClaim"] == {"claimName": "shared"}
        mount = pod["containers"][0]["volumeMounts"][0]
        assert mount["mountPath"] == "/data"
        assert mount.get("subPath") == place.get("subPath")


def test_no_resource_writes_its_own_mount_of_the_data_volume():
    """Such a mount would ignore persistence.subPath. Unlike the test above, this needs no Helm."""
    resources = sorted(CHART.glob("templates/*.yaml"))
    assert resources
    assert [path.name for path in resources if "mountPath: /data" in path.read_text()] == []
