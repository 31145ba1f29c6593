import pytest

from tools.tests.commands.convert.moving import Move


@pytest.fixture
def move():
    """A running standalone server with the bucket "photos", which has two objects."""
    with Move() as site:
        site.s3.put("cat", b"meow", x_amz_meta_a="b", content_type="text/cat").ok()
        site.s3.put("pets/dog", b"woof" * 2000).ok()
        yield site
