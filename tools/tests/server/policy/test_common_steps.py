"""Every server makes the checks of zs3.py, and a server that lacks one doesn't serve."""

import dataclasses
import io
import socket

import pytest

import zs3
from signing import sign_headers

KNOWN = zs3.Credential("admin", "minioadmin", "minioadmin")


def complete_settings():
    return zs3.Settings(
        {KNOWN.access: KNOWN}, zs3.base_api(), guard=lambda: None, has_known_secret=True
    )


def put(base_service, is_signed=True, **headers):
    headers = {"host": "localhost", "content-length": "4", **headers}
    if is_signed:
        headers = sign_headers("PUT", "/photos/cat", "", headers, "UNSIGNED-PAYLOAD", KNOWN[1:])
    request = zs3.Request("PUT", "/photos/cat", "", headers, base_service.settings)
    request.wire = zs3.WireBody(io.BytesIO(b"meow"), 4)
    return base_service.respond(request)


@pytest.fixture
def base_service(tmp_path):
    store = zs3.FileStore(str(tmp_path))
    store.create_bucket("photos")
    yield zs3.Service(store, complete_settings())
    store.close()


@pytest.mark.parametrize("api", [zs3.lone_api(), zs3.API], ids=["lone", "full"])
def test_each_server_runs_the_common_steps_once_and_in_their_order(api):
    for stage, steps in zs3.COMMON_STEPS.items():
        assert [run for each, _, run in api.steps if each == stage and run in steps] == steps


def test_the_tables_of_every_server_verify_an_upload(base_service):
    assert put(base_service, is_signed=False).error == "AccessDenied"
    assert put(base_service, **{"x-amz-checksum-crc32": "AAAAAA=="}).error == "BadDigest"
    assert put(base_service).status == 200


def test_without_a_decision_nothing_is_allowed(base_service):
    base_service.settings.api.decisions.clear()
    assert put(base_service).error == put(base_service, is_signed=False).error == "AccessDenied"


def without_step(step):
    api = zs3.base_api()
    api.steps = [row for row in api.steps if row[2] is not step]
    return api


@pytest.mark.parametrize(
    ("change", "missing"),
    [
        ({"api": dataclasses.replace(zs3.base_api(), decisions=[])}, "a decision"),
        ({"guard": zs3.Settings.guard}, "a guard"),
        ({"api": without_step(zs3.guard_data_directory)}, "a guard"),
        ({"has_known_secret": False}, "the check of known secrets"),
        ({"api": without_step(zs3.check_host)}, "the check of known secrets"),
    ],
)
def test_a_server_without_a_protection_refuses_to_serve(base_service, change, missing):
    base_service.settings = dataclasses.replace(base_service.settings, **change)
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        pytest.raises(ValueError, match=f"cannot serve without {missing}$"),
    ):
        zs3.HttpServer(listener, base_service)
