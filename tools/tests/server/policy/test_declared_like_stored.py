"""A declared key, standalone or in a cluster, gets the same responses as a stored key.

server/policy/comparison.py sends the requests. COMPARE_ROUNDS and COMPARE_SEED change a run."""

import contextlib
import itertools
import json
import os

import pytest

import zs3
from fuzz import examples
from fuzz.examples import Example
from fuzz.rounds import Sender
from support.presets import request_key
from support.servers import single_server
from tools.tests.server.policy.comparison import BUCKETS, SECRET, Comparison, Diverged, Side
from tools.tests.server.policy.scenarios import Generator, Step

pytestmark = pytest.mark.slow

ROUNDS = int(os.environ.get("COMPARE_ROUNDS", "1"))
SEED = int(os.environ.get("COMPARE_SEED", "0"))
ROOT = ("admin", "root", SECRET)
EXTENSIONS = "--extension=object-lock,temporary-keys,users,watch"
# Each bucket has a key of the same name, with this preset and folder.
SCOPES = dict(zip(BUCKETS, itertools.cycle(itertools.product(zs3.PRESET_ROLES, ["", "a/"]))))
EVENTS = "events=s3:ObjectCreated:*"
# The generator rarely or never makes these requests.
FURTHER = [
    ("Listen", Example(f"GET /?{EVENTS}")),
    ("Listen", Example(f"GET /BUCKET?{EVENTS}&prefix=a/")),
    ("PostObject", Example("FORM /BUCKET/a/form")),
    ("PostObject", Example("FORM /BUCKET/form")),
    ("CopyObject", Example("PUT /BUCKET/a/copy", "", {zs3.COPY: "BUCKET/doc"})),
    ("CopyObject", Example("PUT /BUCKET/a/copy", "", {zs3.COPY: "BUCKET/a/form"})),
    ("GetObject", Example(f"GET /{BUCKETS[0]}/a/doc")),
    ("Status", Example("GET /_zs3/status")),
]


def role_of(bucket, preset, folder):
    return f"{preset}@{bucket}/{folder}" if folder else f"{preset}@{bucket}"


def set_up(comparison, admin, bucket):
    """Fill the bucket on both sides, and store the key on the first side."""
    preset, folder = SCOPES[bucket]
    for side in comparison.sides:
        side.names["BUCKET"] = bucket
    comparison.policies = {"key": {preset: folder}}
    comparison.fill_bucket()
    fields = {"buckets": [bucket], "preset": preset, "prefix": folder or None}
    request_key(admin, bucket, secret_key=SECRET, **fields).ok()
    comparison.add_client("key", [("", bucket, SECRET)] * 2)
    # The first write makes the declared key prepare its bucket.
    comparison.change(Step("key", "PutObject", Example("PUT /BUCKET/a/first", examples.DATA)))


def put_policy(policy):
    return Step("root", "PutBucketPolicy", Example("PUT /BUCKET?policy", json.dumps(policy)))


def send_requests(comparison):
    generator = comparison.generator
    for _ in range(3):
        comparison.add_session("key")
        for client, (operation, example) in itertools.product(["key", "key's session"], FURTHER):
            signature = generator.rng.choice(["header", "URL"])
            comparison.change(Step(client, operation, example, signature))
        for client in generator.rng.choices(["key", "key's session", "anonymous"], [6, 3, 1], k=50):
            comparison.change(generator.step(client))
        comparison.with_policy("bucket", put_policy, "*", {"AWS": ["BUCKET"]})
    comparison.compare_state()


def compare(kind, seed, directory, declared_scopes):
    acl = f"--acl={':'.join(ROOT)}"
    lines = [f"{role_of(name, *scope)}:{name}:{SECRET}" for name, scope in declared_scopes.items()]
    with (
        single_server("standalone", acl, EXTENSIONS, data=directory / "stored") as stored,
        single_server(kind, ",".join([acl, *lines]), EXTENSIONS, data=directory / "other") as other,
        contextlib.closing(Sender(stored.port)) as first,
        contextlib.closing(Sender(other.port)) as second,
    ):
        sides = [Side(sender, {"root": "admin"}) for sender in (first, second)]
        name = f"{kind}, seed {seed}"
        comparison = Comparison(name, Generator(name), sides)
        for bucket in declared_scopes:
            with contextlib.suppress(Diverged):
                set_up(comparison, stored.client("", ROOT), bucket)
                send_requests(comparison)
    return comparison


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(SEED, SEED + ROUNDS))
@pytest.mark.parametrize("kind", ["standalone", "cluster"])
def test_no_request_tells_a_declared_key_from_a_stored_key(kind, seed, tmp_path):
    comparison = compare(kind, seed, tmp_path, SCOPES)
    counts = comparison.counts
    print(f"{counts.total()} requests")
    assert not comparison.differences, "\n".join(map(str, comparison.differences[:20]))
    assert counts["root", "state", True] == len(SCOPES)
    clients = "key", "key's session"
    for row in itertools.product(clients, ["CopyObject", "GetObject", "PostObject"], [True, False]):
        assert counts[row], row
    assert counts["key", "Listen", False]


@pytest.mark.heavy
@pytest.mark.parametrize(("folder", "declared"), [("a/", ""), ("", "a/")])
def test_the_comparison_finds_a_wider_or_a_narrower_key(folder, declared, tmp_path):
    bucket = next(name for name, scope in SCOPES.items() if scope == ("read-only", folder))
    found = compare("standalone", 0, tmp_path, {bucket: ("read-only", declared)}).differences
    assert (bool(folder), bool(declared)) in {(d.old.is_denied, d.new.is_denied) for d in found}
