"""A data directory keeps its way to list a space, because a client may decode only one of them."""

import pytest

import zs3
from support.boto import raw_client


@pytest.mark.parametrize(("is_old", "listed"), [(False, "a+b%2Bc"), (True, "a%20b%2Bc")])
def test_only_a_new_directory_lists_a_space_as_a_plus(tmp_path, is_old, listed):
    if is_old:
        (tmp_path / ".meta").mkdir()
    for _ in range(2):  # also after a restart
        with zs3.start(data_dir=tmp_path, bucket="photos") as server:
            s3 = raw_client(server)
            s3.put("a b+c", b"x").ok()
            assert s3.list(encoding_type="url").texts("Contents/Key") == [listed]
