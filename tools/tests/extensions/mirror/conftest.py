"""The fixtures that most tests of the mirror use."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from support.mirror_site import Site
from support.mirrors import Pair
from tools.tests.extensions.mirror.portals import Portal


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Pair]:
    with Pair(tmp_path) as pair:
        yield pair


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path) as site:
        yield site


@pytest.fixture
def portal(site):
    """A proxy through which the source of `site` sends."""
    with Portal(site.there.ports[0]) as portal:
        site.options["mirror"] = portal.url
        site.start()
        yield portal
