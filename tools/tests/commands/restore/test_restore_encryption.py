"""A restore stores plain files, and says so if the server has encrypted them."""

import pytest

from support.mirror_site import Site
from support.mirrors import error

DEFAULT = (
    b"<ServerSideEncryptionConfiguration><Rule><ApplyServerSideEncryptionByDefault>"
    b"<SSEAlgorithm>AES256</SSEAlgorithm>"
    b"</ApplyServerSideEncryptionByDefault></Rule></ServerSideEncryptionConfiguration>"
)
NO_DEFAULT = error(404, "ServerSideEncryptionConfigurationNotFoundError")
ENCRYPTION = "x-amz-server-side-encryption"


@pytest.fixture
def restore(tmp_path):
    """Return a function that restores from a server on which only some objects are encrypted."""

    def run(*options, keys="", default=NO_DEFAULT):
        def answer(asked):
            answered = provider.forward(asked)
            if "?encryption" in asked.target:
                return default or answered._replace(status=200, body=DEFAULT)
            answered.headers.pop(ENCRYPTION, None)
            if any(asked.target.startswith(f"/photos/{key}") for key in keys):
                answered.headers[ENCRYPTION] = "AES256"
            return answered

        provider.answer = answer
        assert site.restore(*options, into=tmp_path / "new") == 0, site.output
        return site.output

    with Site(tmp_path) as site, site.provider() as provider:
        site.put(a=b"1", b=b"2", c=b"3")
        site.url = provider.url
        yield run


def test_encrypted_objects_are_counted(restore):
    output = restore(keys="ab")
    assert "2 encrypted objects were restored without encryption" in output
    assert "default encryption" not in output


@pytest.mark.parametrize("options", [(), ("--configuration",)], ids=len)
def test_a_bucket_with_default_encryption_is_named(restore, options):
    assert "The default encryption of photos was left out" in restore(*options, default=None)


@pytest.mark.parametrize(
    "default", [NO_DEFAULT, error(403, "AccessDenied"), error(501, "NotImplemented")]
)
def test_a_restore_of_plain_objects_does_not_mention_encryption(restore, default):
    assert "encrypt" not in restore(default=default)
