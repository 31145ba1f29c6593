"""A received request says which naming rule its bucket has broken."""

import pytest
from botocore.exceptions import ClientError

from zs3_tools.testing import start


@pytest.fixture(scope="module")
def server():
    with start() as server:
        yield server


@pytest.mark.parametrize(
    ("name", "rule"),
    [
        ("s3", "3 to 63 characters"),
        ("a" * 64, "3 to 63 characters"),
        ("my_photos", "only lowercase letters"),
        ("Photos", "only lowercase letters"),
        ("photos-", "begin and end"),
        ("my..photos", "adjacent periods"),
        ("192.168.0.1", "IP address"),
        ("sthree-photos", "a prefix"),
        ("photos-s3alias", "a suffix"),
    ],
)
def test_the_reason_names_the_rule_and_the_message_stays_amazons(server, name, rule):
    with pytest.raises(ClientError, match=r"InvalidBucketName.*The specified bucket is not valid"):
        server.client().create_bucket(Bucket=name)
    assert rule in server.requests()[-1].reason
