"""A trimmed server rejects the data and the options that it cannot enforce."""

import pytest

import trim
import zs3
from support.sections import PARTS, load, serving


def without(title):
    return trim.write_source(PARTS, trim.with_users(PARTS, {title}))


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("title", "setting"),
    [
        ("Access control", "policy"),
        ("Versioning", "zs3-versioning"),
        ("Lifecycle rules", "lifecycle"),
        ("CORS", "cors"),
        ("Static websites", "website"),
    ],
)
def test_a_bucket_whose_configuration_would_be_ignored_is_rejected(
    title, setting, tmp_path, monkeypatch
):
    with serving(without(title), tmp_path, monkeypatch) as s3:
        s3.put("k").ok()
        (created,) = tmp_path.rglob(".meta/photos/created")
        created.write_text(zs3.json_text({setting: "x"}))  # as by another server of the directory
        s3.on_bucket("PUT", "tagging")  # any write to a bucket invalidates its cached configuration
        assert s3.delete("k").error == "NotImplemented"
    with pytest.raises(OSError, match=r"requires a zs3\.py that enforces"):
        load(without(title), monkeypatch).FileStore(str(created.parents[2]))


@pytest.mark.slow
def test_encoded_keys_are_rejected_without_the_portable_files_section(tmp_path, monkeypatch):
    for name in ("photos", ".keys/photos"):
        (tmp_path / name).mkdir(parents=True)
    small = load(without("Portable files"), monkeypatch)
    small.FileStore(str(tmp_path)).close()
    (tmp_path / ".keys/photos/a+2F").touch()
    with pytest.raises(OSError, match=r"reads the directory \.keys"):
        small.FileStore(str(tmp_path))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("title", "option"),
    [
        ("Access control", "--acl=writer@photos:a:b"),
        ("Access control", "--public-read=photos"),
        ("CORS", "--cors-origin=*"),
        ("Presigned URLs", "--signed-host=minio:9000"),
        ("Policy language", "--trusted-proxy=10.0.0.1"),
        ("Tags and metadata", "--cloud-headers"),
        ("Virtual hosts", "--domain=s3.test"),
        ("Web console", "--page-port=9001"),
    ],
)
def test_an_option_that_would_be_ignored_is_rejected(title, option, monkeypatch):
    zs3.read_arguments([option])
    small = load(without(title), monkeypatch)
    small.read_arguments([])
    with pytest.raises(ValueError, match=option.partition("=")[0] + " .*needs a section"):
        small.read_arguments([option])
