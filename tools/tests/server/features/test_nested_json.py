"""Deeply nested JSON is rejected before Python's recursive parser can overflow a thread's stack."""

import base64
import json

import pytest

import zs3
from support.servers import ACL, Server


@pytest.mark.parametrize("string", ["", "]" * 200, "[" * 200, '"]}' * 200, "\\", '\\"]'])
def test_the_limit_on_nesting_ignores_the_text_of_strings(string):
    def nested(depth):
        return f"[{json.dumps(string)}," + "[" * (depth - 1) + "]" * depth

    assert json.loads(zs3.shallow(nested(100)))[0] == string
    with pytest.raises(ValueError, match="more than 100 levels"):
        zs3.shallow(nested(101))


def test_an_unsigned_post_with_a_nested_policy_leaves_the_server_running(tmp_path):
    policy = base64.b64encode(b'["' + b"]" * 7300 + b'",' + b"[" * 7300).decode()
    body = "".join(
        f'--b\r\nContent-Disposition: form-data; name="{name}"\r\n\r\n{value}\r\n'
        for name, value in (("key", "k"), ("policy", policy), ("file", "x"))
    )
    body += "--b--\r\n"
    headers = {
        "content-type": "multipart/form-data; boundary=b",
        "content-length": str(len(body)),
    }
    with Server(ACL, "--bucket=photos", "--workers=1", data=tmp_path / "data") as server:
        s3 = server.client("photos")
        assert s3.unsigned("POST", "/photos", headers, body.encode()).error == "AccessDenied"
        s3.on_bucket("PUT", "acl", headers={"x-amz-acl": "public-read-write"}).ok()
        response = s3.unsigned("POST", "/photos", headers, body.encode())
        assert response.error == "InvalidPolicyDocument"
        assert s3.get("k").error == "NoSuchKey"
