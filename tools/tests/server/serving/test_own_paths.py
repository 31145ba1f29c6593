"""The server's own paths touch no bucket, and object keys that look like them are ordinary keys."""

import pytest

import zs3
from zs3_tools.server.storage.store import ServerStore

HEALTH = "/minio/health/live"


class UnreachableStore(zs3.FileStore):
    """Fails like a cluster node without a quorum, but at once."""

    asked = 0

    def stat_bucket(self, bucket):
        self.asked += 1
        raise zs3.S3Error("SlowDown")


def respond(store, method, path, **headers):
    settings = zs3.Settings({}, zs3.API)
    request = zs3.Request(method, path, "", {"host": "localhost"} | headers, settings)
    return request, zs3.Service(store, settings, ready=True).respond(request)


@pytest.mark.parametrize("method", ["GET", "HEAD"])
@pytest.mark.parametrize("path", zs3.API.health_paths)
@pytest.mark.parametrize(
    "headers", [{}, {"origin": "https://a.example"}, {"host": "minio.localhost"}]
)
def test_a_health_check_looks_up_no_bucket(method, path, headers, tmp_path, monkeypatch):
    store = UnreachableStore(str(tmp_path))
    monkeypatch.setattr(store, "versions", object())  # any use of it raises an error
    request, response = respond(store, method, path, **headers)
    store.close()
    assert (request.is_own, response.status, store.asked) == (True, 200, 0)


@pytest.mark.parametrize(
    ("path", "headers", "place"),
    [
        ("/_SUCCESS", {"host": "lake.localhost"}, ("lake", "_SUCCESS")),
        ("/_zs3/status", {"host": "lake.localhost"}, ("lake", "_zs3/status")),
        ("/minio/admin/notes", {}, ("minio", "admin/notes")),
        (HEALTH, {"authorization": "AWS a:b"}, ("minio", "health/live")),
    ],
)
def test_a_request_for_an_object_is_not_the_servers_own(path, headers, place, tmp_path):
    store = ServerStore(str(tmp_path))
    request, _ = respond(store, "GET", path, **headers)
    store.close()
    assert not request.is_own and (request.bucket, request.key) == place
