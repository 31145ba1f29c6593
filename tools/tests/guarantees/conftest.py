"""The fixtures of the tests that call the functions behind a guarantee directly."""

import contextlib
from pathlib import Path

import pytest

import zs3


@pytest.fixture
def store(tmp_path):
    with contextlib.closing(zs3.FileStore(str(tmp_path))) as store:
        store.create_bucket("bucket")
        yield store


@pytest.fixture
def extension():
    """A function that loads an extension, and returns its global names."""
    with contextlib.ExitStack() as stack:

        def load(name):
            api = zs3.parse_arguments([f"--extension={name}"]).api
            stack.callback(zs3.unload_extensions, api)
            by_name = {Path(each["__file__"]).stem: each for each in reversed(api.modules.values())}
            return by_name[Path(name).stem]

        yield load
