"""DeleteObjects under `zs3 server`: locks, listeners, an owner's extension, and slow batches."""

import contextlib
import http.client
import json
import random
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

import zs3
from support.checksums import md5_base64, md5_hex
from support.client import delete_document, head_bytes
from support.servers import (
    ACL,
    NODE,
    NODE_THAT_LOGS_WRITES,
    Server,
    distributed,
    enter_nodes,
    wait_until,
)
from support.versions import delete_versions, id_of, versions
from support.webhooks import event_rule, notification, webhook
from support.writes import LOCKABLE, set_legal_hold

KEYS = [f"k{number}" for number in range(6)]


@contextlib.contextmanager
def serving(top, *arguments, extension="", prelude=NODE):
    if extension:
        (top / "own.py").write_text(extension)
        arguments = *arguments, f"--extension={top}/own.py"
    with (
        Server(ACL, *arguments, data=top / "data", command="server", prelude=prelude) as server,
        contextlib.closing(server.client("photos")) as s3,
    ):
        s3.on_bucket("PUT", headers=LOCKABLE).ok()
        yield s3


def test_a_nodes_batch_spares_locked_versions_and_announces_only_the_others(tmp_path):
    with serving(tmp_path, *distributed([])) as s3:
        ids = {key: id_of(s3.put(key)) for key in KEYS}
        set_legal_hold(s3, "k1", ids["k1"], "ON").ok()
        query = "events=s3%3AObjectCreated%3A%2A&events=s3%3AObjectRemoved%3A%2A"
        with contextlib.closing(http.client.HTTPConnection(s3.host, timeout=20)) as listener:
            headers = s3.signed_head("GET", "/photos", query)
            listener.request("GET", f"/photos?{query}", headers=headers)
            lines = listener.getresponse()
            assert delete_versions(s3, ids.items()).texts("Error/Key") == ["k1"]
            assert [row.id for row in versions(s3)] == [ids["k1"]]
            s3.delete("last").ok()
            records = [json.loads(lines.readline())["Records"][0] for _ in KEYS]
    keys = [record["s3"]["object"]["key"] for record in records]
    assert sorted(keys) == ["k0", *KEYS[2:], "last"]


def test_each_key_of_a_nodes_batch_has_its_event(tmp_path):
    with webhook() as (url, events), serving(tmp_path, *distributed([]), f"--events={url}") as s3:
        s3.delete_objects(KEYS).ok()
        wait_until(lambda: len(events) == len(KEYS))
    assert sorted(event["Records"][0]["s3"]["object"]["key"] for event in events) == KEYS


@pytest.mark.parametrize("by_id", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_a_nodes_batch_has_its_event_if_a_rule_selects_only_one_deletion(tmp_path, by_id):
    selected = "ObjectRemoved:Delete" if by_id else "ObjectRemoved:*"
    rules = notification(event_rule("index", selected, prefix="k2"))
    with webhook() as (url, events), serving(tmp_path, *distributed([]), f"--events={url}") as s3:
        s3.on_bucket("PUT", "notification", rules).ok()
        if by_id:
            delete_versions(s3, [(key, id_of(s3.put(key))) for key in KEYS]).ok()
        else:
            s3.delete_objects(KEYS).ok()
        wait_until(lambda: len(events) > 1)  # the first is S3's test event
    assert [event["Records"][0]["s3"]["object"]["key"] for event in events[1:]] == ["k2"]


@pytest.mark.slow
def test_an_append_only_batch_that_repeats_a_key_tries_each_deletion_once(tmp_path):
    app = "append-only@photos", "app", "the-secret-of-the-app"
    options = f"{ACL},{':'.join(app)}", "--bucket=photos", *distributed([])
    keys = KEYS * 5
    with (
        Server(*options, data=tmp_path / "data", prelude=NODE_THAT_LOGS_WRITES) as server,
        contextlib.closing(server.client("photos", app)) as s3,
    ):
        markers = s3.delete_objects(keys).ok().texts("Deleted/DeleteMarkerVersionId")
    assert len(set(markers)) == server.log.count("applying a write") == len(keys)


# --- A batch has the results of the same deletions, sent singly ---

WRITES = {
    "plain": {},
    "held": {"x-amz-object-lock-legal-hold": "ON"},
    **{
        mode: {
            "x-amz-object-lock-mode": mode,
            "x-amz-object-lock-retain-until-date": "2099-01-01T00:00:00Z",
        }
        for mode in ("GOVERNANCE", "COMPLIANCE")
    },
}


class Twin:
    """One of two buckets that get the same changes. A version is named by a key and a number."""

    def __init__(self, s3):
        self.s3 = s3
        self.ids = {}
        s3.on_bucket("PUT", headers=LOCKABLE).ok()

    def write(self, key, number, kind):
        if kind == "marker":
            answer = self.s3.delete(key)
        else:
            answer = self.s3.put(key, b"%d" % (number % 2), **WRITES[kind])
        self.ids[key, number] = id_of(answer)

    def delete_singly(self, entries, headers):
        for key, number, etag in entries:
            query = {} if number is None else {"versionId": self.ids[key, number]}
            condition = {"if-match": etag} if etag else {}
            answer = self.s3.on_key("DELETE", key, query, headers=headers | condition)
            marker = answer.headers.get("x-amz-delete-marker") == "true"
            yield key, answer.error if answer.status >= 400 else marker

    def delete_at_once(self, entries, headers):
        objects = [
            zs3.xml(Key=key, VersionId=self.ids.get((key, number)), ETag=etag)
            for key, number, etag in entries
        ]
        body = zs3.xml(Delete=zs3.xml(Object=objects)).encode()
        answer = self.s3.on_bucket(
            "POST", "delete", body, headers | {"content-md5": md5_base64(body)}
        )
        for row in answer.ok().xml:
            yield (
                row.findtext("Key"),
                row.findtext("Code") or row.findtext("DeleteMarker") == "true",
            )

    def state(self):
        names = {id: name for name, id in self.ids.items()}
        return [row._replace(id=names.get(row.id)) for row in versions(self.s3)]


def random_batch(rng, names):
    """Return entries of a key, a version's number and an ETag. S3 promises no order within a batch,
    so a key whose current version must have an ETag occurs only once."""
    etags = [None, None, *(md5_hex(b"%d" % number) for number in (0, 1))]
    alone, *keys = rng.sample(KEYS[:4], 4)
    entries = [(alone, None, rng.choice(etags))]
    entries += [(key, None, None) for key in rng.choices(keys, k=rng.randrange(3))]
    for key, number in rng.choices([name for name in names if name[0] != alone], k=5):
        entries.append((key, number, rng.choice(etags)))
    return rng.sample(entries, rng.randint(2, len(entries)))


@pytest.mark.parametrize(
    ("nodes", "rounds"), [(1, 12), pytest.param(3, 150, marks=pytest.mark.heavy)]
)
def test_a_clusters_batch_has_the_results_of_single_deletions(tmp_path, nodes, rounds):
    rng = random.Random(nodes)
    outcomes = set()
    with contextlib.ExitStack() as stack:
        servers = enter_nodes(stack, tmp_path, nodes, ACL, command="server")
        singly, at_once = twins = [
            Twin(stack.enter_context(contextlib.closing(server.client(bucket))))
            for server, bucket in ((servers[0], "singly"), (servers[-1], "at-once"))
        ]
        for number in range(rounds):
            for key in KEYS[:4]:
                kind = rng.choice([*WRITES, "plain", "marker"])
                for twin in twins:
                    twin.write(key, number, kind)
            entries = random_batch(rng, [*singly.ids][-16:])
            headers = rng.choice([{}, {"x-amz-bypass-governance-retention": "true"}])
            expected = [*singly.delete_singly(entries, headers)]
            found = [*at_once.delete_at_once(entries, headers)]
            assert Counter(found) == Counter(expected), (number, entries, headers)
            assert at_once.state() == singly.state(), (number, entries, headers)
            outcomes.update(outcome for _, outcome in found)
    assert outcomes >= {True, False, "AccessDenied", "PreconditionFailed"}


# After a batch has checked its locks, and before it is committed, k2 gets a legal hold.
LATE_HOLD = NODE.replace(
    "zs3.exit_with",
    """
def change(cluster, do, original=zs3_dist.Cluster.change, **fields):
    if do == "all":
        zs3_dist.Cluster.change = original
        open("checked", "w").close()
        while not os.path.exists("held"):
            zs3.time.sleep(0.01)
    return original(cluster, do, **fields)
zs3_dist.Cluster.change = change
zs3.exit_with""",
)


@pytest.mark.slow
def test_a_lock_that_is_set_during_a_batch_holds(tmp_path):
    with serving(tmp_path, *distributed([]), prelude=LATE_HOLD) as s3, ThreadPoolExecutor() as pool:
        ids = {key: id_of(s3.put(key)) for key in KEYS}
        batch = pool.submit(delete_versions, s3, ids.items())
        wait_until((tmp_path / "checked").exists)
        set_legal_hold(s3, "k2", ids["k2"], "ON").ok()
        (tmp_path / "held").touch()
        assert batch.result().texts("Error/Code") == ["AccessDenied"]
        assert [row.id for row in versions(s3)] == [ids["k2"]]


# The key "slow" takes longer than a batch may stay silent. Keys are deleted from last to first.
IMPATIENT = NODE.replace("zs3.exit_with", "zs3.DELETE_SECONDS = 1.0\nzs3.exit_with")
SLOW_EXTENSION = """import contextlib, time, zs3
@zs3.step(zs3.CHANGING, lambda traits: "delete" in traits.parameters)
def delete(request, change, *arguments):
    if request.key == "slow":
        time.sleep(1.1)
    if request.key in zs3.ERRORS:
        raise zs3.S3Error(request.key)
    return change(*arguments)

@zs3.step(zs3.BATCHED)
@contextlib.contextmanager
def flush(requests):
    yield
    if requests[-1].key == "unflushed":
        raise zs3.S3Error("InternalError")
"""


@pytest.fixture(scope="module")
def slow_node(tmp_path_factory):
    top = tmp_path_factory.mktemp("slow")
    options = *distributed([]), "--cors-origin=https://app.example"
    with serving(top, *options, extension=SLOW_EXTENSION, prelude=IMPATIENT) as s3:
        yield s3


def test_an_owners_extension_can_refuse_a_key_of_a_nodes_batch(slow_node):
    slow_node.put("AccessDenied").ok()
    assert slow_node.delete_objects(["a", "AccessDenied"]).texts("Error/Key") == ["AccessDenied"]
    slow_node.head("AccessDenied").ok()


def test_a_slow_batch_goes_on_and_keeps_its_client_waiting(slow_node):
    for key in KEYS:
        slow_node.put(key).ok()
    origin = "https://app.example"
    answer = slow_node.delete_objects(["slow", "AccessDenied", *KEYS], origin=origin).ok()
    assert answer.headers["access-control-allow-origin"] == origin
    assert answer.headers["transfer-encoding"] == "chunked"
    assert answer.texts("Deleted/Key") == ["slow", *KEYS]
    assert slow_node.keys("k") == []


def test_a_slow_batch_ends_once_the_store_fails(slow_node):
    answer = slow_node.delete_objects(["slow", "b", "InternalError", "a"]).ok()
    assert answer.texts("Error/Code") == ["InternalError", "SlowDown"]


def test_a_slow_batch_ends_for_a_client_of_http_1_0(slow_node):
    body = delete_document(["slow", "a"], False)
    given = {"content-md5": md5_base64(body), "content-length": str(len(body))}
    headers = slow_node.signed_head("POST", "/photos", "delete=", given)
    request = head_bytes("POST", "/photos?delete=", headers, "HTTP/1.0") + body
    assert slow_node.exchange("POST", request).texts("Error/Code") == ["SlowDown"]


def test_a_slow_batch_that_fails_as_a_whole_does_not_look_like_a_success(slow_node):
    body = delete_document(["slow", "unflushed"], True)
    headers = slow_node.signed_head("POST", "/photos", "delete=", {"content-md5": md5_base64(body)})
    with contextlib.closing(http.client.HTTPConnection(slow_node.host, timeout=20)) as connection:
        connection.request("POST", "/photos?delete=", body, headers)
        with pytest.raises(http.client.IncompleteRead):
            connection.getresponse().read()


OWN_BATCHES = """
import zs3
def refuse_all(store, bucket, wanted):
    return [zs3.S3Error("AccessDenied") for _ in wanted]
zs3.FileStore.delete_objects = refuse_all
"""


@pytest.mark.slow
def test_an_owners_file_store_gets_the_whole_batch(tmp_path):
    (tmp_path / "own.py").write_text(OWN_BATCHES)
    options = ACL, "--bucket=photos", f"--extension={tmp_path}/own.py"
    with (
        Server(*options, data=tmp_path / "data") as server,
        contextlib.closing(server.client("photos")) as s3,
    ):
        assert s3.delete_objects(KEYS).ok().body.count(b"AccessDenied") == len(KEYS)
