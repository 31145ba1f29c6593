"""The request metrics tell the server's errors from the clients' errors."""

import contextlib
import re

import pytest

from support.corruption import keeping_times
from support.servers import ACL, Server
from support.signatures import ADMIN, basic_authorization


@pytest.mark.slow
def test_status_500_counts_as_an_error_of_the_server(folder):
    with (
        Server(ACL, "--extension=metrics", "--bucket=photos", "--workers=1", data=folder) as server,
        contextlib.closing(server.client("photos")) as s3,
    ):
        s3.put("cat", b"meow").ok()
        with keeping_times(folder / "photos/cat"):  # as after a power failure
            (folder / "photos/cat").write_bytes(b"me")
        assert [s3.get(key).status for key in ("cat", "dog", "dog")] == [500, 404, 404]
        page = s3.unsigned("GET", "/_zs3/metrics", basic_authorization(ADMIN)).ok().body.decode()
    counts = re.findall(r'_(\dxx)_errors_total{[^}]*"getobject"[^}]*} (\d+)', page)
    assert dict(counts) == {"4xx": "2", "5xx": "1"}
