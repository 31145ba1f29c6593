"""With musl, Python before 3.12 has no functions for extended attributes."""

import pytest

from tools.tests.devices import devices
from tools.tests.devices.devices import FEATURES, Device

NO_ATTRIBUTES = "import os; del os.getxattr, os.listxattr, os.removexattr, os.setxattr"
SHORT = devices.verify_back_up_and_restore


@pytest.mark.parametrize(
    "feature",
    [
        pytest.param(feature, marks=pytest.mark.slow if feature is SHORT else pytest.mark.heavy)
        for feature in FEATURES
    ],
)
def test_a_feature_uses_sidecar_files(feature, top, remote):
    feature(Device(top, remote, NO_ATTRIBUTES))
