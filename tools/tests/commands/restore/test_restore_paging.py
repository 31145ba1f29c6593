"""However a server pages its listings, each key and version is found exactly once."""

import contextlib
import random

import pytest

from support.mirror_scenarios import histories
from support.mirror_site import Site
from support.mirrors import Answered
from tools.tests.extensions.mirror.providers import MARKERS, ORDERS, paging, paging_like_seaweedfs
from zs3_tools._remote.remote_server import RemoteServer

# Each of these can be mistaken for another if it is encoded or decoded once too often.
PIECES = ":", "%3A", "%253A", "+", " ", "%20", "%2B", "%", "ü", "&", "a"


def fill(site, seed, count):
    """Give the target keys with a few versions and delete markers each."""
    generator = random.Random(seed)
    site.enable_versioning(only_on_target=True)
    for _ in range(count):
        key = "k" + "".join(generator.choices(PIECES, k=generator.choice([1, 1, 2]))) + "x"
        site.there.put(key, generator.randbytes(4)).ok()
        if generator.random() < 0.2:
            site.there.delete(key).ok()


@pytest.fixture
def filled(tmp_path):
    with Site(tmp_path) as site, site.provider() as provider:
        fill(site, 0, 30)
        yield site, provider


def listed(url, versions):
    with contextlib.closing(RemoteServer(url)) as client:
        return [(each.key, each.id) for each in client.scan("photos", versions=versions)]


@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("marker", MARKERS)
@pytest.mark.parametrize("versions", [False, True], ids=["objects", "versions"])
def test_each_entry_comes_once_and_a_keys_versions_stay_together(filled, versions, marker, order):
    site, provider = filled
    expected = listed(site.url, versions)
    for size, overlaps in (2, False), (5, False), (7, True):
        provider.answer = paging(provider, size, marker, order, overlaps)
        found = listed(provider.url, versions)
        keys = [key for key, _ in found]
        assert keys == sorted(keys, key=keys.index)
        assert sorted(found, key=lambda entry: entry[0]) == expected


@pytest.mark.slow
def test_the_keys_that_seaweedfs_passes_over_after_a_directory_are_found(tmp_path):
    keys = (
        "a",
        "a/1",
        "a/2",
        "a/b/1",
        "a/b/2",
        "a/b.txt",
        "a-1",
        "a-x/1",
        "a-x/2",
        "a-x.y",
        "a.z",
        "b/1",
        "b-1",
        "b-2",
        "c",
    )
    with Site(tmp_path) as site, site.provider() as provider:
        site.enable_versioning(only_on_target=True)
        for key in *keys, *keys[::2]:
            site.there.put(key, b"1").ok()
        for size in 2, 3, 5, 8:
            provider.answer = paging_like_seaweedfs(provider, size)
            assert listed(provider.url, versions=True) == listed(site.url, versions=True)


def test_pages_that_go_round_in_a_circle_are_an_error(filled):
    def answer(asked):
        token = "b" if "token=a" in asked.target else "a"
        more = (
            f"<IsTruncated>true</IsTruncated><NextContinuationToken>{token}</NextContinuationToken>"
        )
        return Answered(200, {}, f"<ListBucketResult>{more}</ListBucketResult>".encode())

    _, provider = filled
    provider.answer = answer
    with pytest.raises(ValueError, match="no next page"):
        listed(provider.url, versions=False)


@pytest.mark.slow
@pytest.mark.parametrize("order", ORDERS)
def test_a_first_and_a_second_restore_equal_the_server(tmp_path, order):
    with Site(tmp_path) as site, site.provider() as provider:
        provider.answer = paging(provider, 5, "plain", order)
        site.url = provider.url
        for seed in 1, 2:
            fill(site, seed, 15)
            assert site.restore(into=tmp_path / "copy") == 0, site.output
            assert histories(tmp_path / "copy") == histories(tmp_path / "target")
            assert "only in the data directory" not in site.output


def test_a_key_that_is_listed_without_its_current_version_does_not_look_deleted(tmp_path):
    def answer(asked):
        answered = provider.forward(asked)
        return answered._replace(body=answered.body.replace(b"Latest>true", b"Latest>false"))

    with Site(tmp_path) as site, site.provider() as provider:
        site.enable_versioning(only_on_target=True)
        site.there.put("k", b"1").ok()
        provider.answer = answer
        site.url = provider.url
        assert site.restore(into=tmp_path / "copy") == 1
        assert "without the current version" in site.output


def test_a_second_restore_from_unsorted_listings_takes_no_key_for_deleted(tmp_path):
    with Site(tmp_path) as site, site.provider() as provider:
        for key in "abcdef":
            site.there.put(key, b"1").ok()
        provider.answer = paging(provider, 2, order="unsorted")
        site.url = provider.url
        for _ in range(2):
            assert site.restore(into=tmp_path / "copy") == 0
        assert "6 keys were already present" in site.output
        assert "only in the data directory" not in site.output
