import pytest

from support.backup_site import BackedUp


@pytest.fixture
def home():
    """A server that has two objects and has not been backed up yet."""
    with BackedUp() as backed_up:
        backed_up.s3.put("cat", b"meow", x_amz_meta_a="b", content_type="text/cat").ok()
        backed_up.s3.put("pets/dog", b"woof").ok()
        yield backed_up
