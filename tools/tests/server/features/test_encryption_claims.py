"""zs3 calls plain data encrypted only while an option asks for that."""

import contextlib
import sys

import pytest

from support.servers import ACL, Server, lone_server
from support.writes import configure

DEFAULT_ENCRYPTION = (
    b"<ServerSideEncryptionConfiguration><Rule><ApplyServerSideEncryptionByDefault>"
    b"<SSEAlgorithm>AES256</SSEAlgorithm></ApplyServerSideEncryptionByDefault></Rule>"
    b"</ServerSideEncryptionConfiguration>"
)


def claims(answer):
    return [name for name in answer.ok().headers if "encryption" in name]


@pytest.mark.parametrize("start", [Server] if sys.platform == "win32" else [Server, lone_server])
@pytest.mark.parametrize(
    ("option", "kind"), [("--cloud-headers", "AES256"), ("--extension=aws", "aws:kms")]
)
def test_the_claims_end_with_their_option(folder, start, option, kind):
    with (
        Server(ACL, option, "--bucket=photos", data=folder) as server,
        contextlib.closing(server.client("photos")) as s3,
    ):
        server.wait_for_line("nothing is encrypted|encrypts nothing")
        configure(s3, "encryption", DEFAULT_ENCRYPTION).ok()
        assert claims(s3.put("k", b"plain", x_amz_server_side_encryption=kind))
        assert claims(s3.head("k"))
        upload = s3.create_upload("parts", x_amz_server_side_encryption=kind)
    with start(ACL, data=folder) as server, contextlib.closing(server.client("photos")) as s3:
        part = s3.put_part("parts", upload, 1, b"plain")
        answers = [part, s3.complete("parts", upload, [(1, part.etag)]), s3.copy("k", "copy")]
        answers += [s3.get("k"), s3.head("k"), s3.head("parts"), s3.head("copy"), s3.put("new")]
        assert not any(map(claims, answers)) and s3.get("k").body == b"plain"
        missing = "ServerSideEncryptionConfigurationNotFoundError"
        assert s3.on_bucket("GET", "encryption").error == missing
    assert "nothing is encrypted" not in server.log
