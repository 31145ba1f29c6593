"""The fixtures of the tests that call the functions behind a guarantee directly."""

import contextlib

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
            return next(
                each for each in api.modules.values() if each["__file__"].endswith(f"{name}.py")
            )

        yield load
