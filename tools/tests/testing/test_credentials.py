"""The credentials that a test server accepts."""

import pytest
from botocore.config import Config

from support.boto import error_of
from support.visits import visit
from zs3_tools.testing import start

CAT = {"Bucket": "photos", "Key": "cat"}
EMPTY = {"aws_access_key_id": "", "aws_secret_access_key": ""}


@pytest.mark.parametrize("version", ["s3", "s3v4"])
@pytest.mark.parametrize("any_credentials", [True, False])
def test_an_empty_access_key_works_only_with_any_credentials(version, any_credentials):
    with start(bucket="photos", any_credentials=any_credentials) as server:
        server.client().put_object(**CAT)
        s3 = server.client(**EMPTY, config=Config(signature_version=version))
        target = s3.generate_presigned_url("get_object", CAT).removeprefix(server.url)
        assert (visit(server, target).status == 200) == any_credentials
        if any_credentials:
            s3.put_object(**CAT)
        else:
            assert error_of(s3.put_object, **CAT)
