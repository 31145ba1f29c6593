"""What restricts clients on one node restricts them on all, or else the status says so."""

import pytest

import zs3
from zs3_dist import pack

ACL = "--acl=admin:root:root-secret,writer:app:app-secret"


def cached_settings(store):
    """Return the bucket's settings as the permission check of a request sees them."""
    info = zs3.cached_briefly(zs3.find_bucket, store, "bucket")
    return info and info.settings


@pytest.mark.slow
def test_an_acknowledged_configuration_has_been_applied_by_all_five_nodes(copies):
    cluster = copies("-----")
    began = cluster.now
    for name in "policy", "public-access-block", "acl", "object-lock", zs3.VERSIONING:
        cluster.stores["a"].change("bucket", "", name, "strict")
        for store in cluster.stores.values():
            assert store.cluster.log.bucket("bucket")["settings"][name] == "strict"
            assert cached_settings(store)[name] == "strict"
    cluster.stores["b"].delete_bucket("bucket")
    assert not any(store.cluster.log.bucket("bucket") for store in cluster.stores.values())
    assert cluster.now - began < 1.5


def test_a_configuration_waits_for_the_cache_of_a_node_that_is_cut_off(copies):
    cluster = copies("---")
    cluster.apart = {"c"}
    began = cluster.now
    cluster.stores["a"].change("bucket", "", "policy", "strict")
    assert 1 < cluster.now - began < 2


@pytest.mark.parametrize(
    "entry",
    [
        None,
        zs3.Credential("writer", "app", "another-secret"),
        zs3.Credential("reader", "app", "app-secret"),
        zs3.Credential("writer@photos", "app", "app-secret"),
    ],
)
def test_the_status_names_a_node_with_other_credentials_until_they_match(copies, entry):
    cluster = copies("--", ACL, "--gossip-interval-ms=30000")

    def reload(name):
        arguments = cluster.arguments[name]
        kept = {"root": arguments.credentials["root"]}
        arguments.credentials = kept | ({"app": entry} if entry else {})
        cluster.run(2.5)

    def problems(name):
        return " ".join(cluster.stores[name].nodes.status()["problems"])

    reload("a")
    assert "credentials of node b:9000 differ" in problems("a")
    assert "credentials of node a:9000 differ" in problems("b")
    assert cluster.stores["a"].cluster.credentials_hash().encode() not in pack(cluster.ping("b"))
    reload("b")
    assert problems("a") == problems("b") == ""


@pytest.mark.slow
def test_the_status_does_not_advise_starting_a_dropped_node_that_is_running(copies):
    cluster = copies("---", "--tombstone-grace=20s")
    cluster.stop("c")
    assert cluster.run(100, lambda: "c:9000 was dropped after" in str(cluster.ping("a")))
    cluster.stop("b")
    cluster.launch("c")
    cluster.run(15)
    problems = " ".join(cluster.ping("a")["problems"])
    assert "Node c:9000 was dropped, and is running again" in problems
    assert "Node b:9000 is offline. Start it" in problems and "Add a node" not in problems
    cluster.launch("b")
    assert cluster.run(100, cluster.is_replicated)
