"""This checkout allows and refuses what the last release did, apart from the rows of INTENDED.

server/policy/comparison.py describes the rounds. These variables change a run:

    COMPARE_ROUNDS  how many rounds each command gets; .ci/platforms sets it
    COMPARE_SEED    the seed of the first round
    COMPARE_OLD     a commit to use in place of the last release
    COMPARE_NEW     a commit to use in place of this checkout
"""

import os
import re
import shutil
import sys
from collections import Counter, defaultdict

import pytest

import zs3
from releases import RELEASES
from support.commands import ZS3
from support.real_minio import released_command
from tools.tests.server.policy.comparison import SCENARIOS, Difference, compare

ROUNDS = int(os.environ.get("COMPARE_ROUNDS", "1"))
SEED = int(os.environ.get("COMPARE_SEED", "0"))
OLD = os.environ.get("COMPARE_OLD", next(iter(RELEASES.values())))
NEW = os.environ.get("COMPARE_NEW")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(300 + 120 * ROUNDS),
    pytest.mark.skipif(sys.platform == "win32", reason="it stops servers with signals"),
]


def has(pattern: str, value: object) -> bool:
    return re.search(pattern, str(value)) is not None


# The last release -> the reason for each intended difference -> a test that recognizes it.
INTENDED = {
    RELEASES["2.0.0"]: {
        "A missing object is 404 for whoever may list the bucket": lambda d: (
            d.old.is_denied
            and d.new.status == (400 if has("encryption-customer", d.step.example) else 404)
            and has(r"(GET|HEAD) /BUCKET/", d.step.example)
        ),
        "A conditional change of tags, an ACL or a lock is not implemented": lambda d: (
            has("Object(Tagging|Acl|LegalHold|Retention)", d.step.operation)
            and not zs3.CONDITIONS.isdisjoint(d.step.example.headers)
            and not d.step.operation.startswith("Get")
            and d.new.status == 501
        ),
        "CreateMultipartUpload enforces its condition": lambda d: (
            d.step.operation == "CreateMultipartUpload"
            and not zs3.CONDITIONS.isdisjoint(d.step.example.headers)
            and (d.old.status, d.new.status) in ((200, 404), (200, 412), (200, 501))
        ),
        "?zs3-usage is a new operation": lambda d: (
            d.step.operation == "GetBucketUsage" and (d.old.status == 501 or d.new.is_denied)
        ),
        "Behind an unknown proxy, aws:SecureTransport counts against the client": lambda d: (
            has("SecureTransport", d.policies)
            and not zs3.PROXY_HEADERS.isdisjoint(d.step.example.headers)
            and d.new.is_denied
        ),
    },
}


def report(differences: list[Difference]) -> str:
    """Return each kind of difference, with its operations and an example."""
    kinds = defaultdict(list)
    for found in differences:
        kinds[found.kind()].append(found)
    return "\n\n".join(
        f"{len(found)} times {kind}, in {' '.join(sorted({d.step.operation for d in found}))}"
        f"\n{found[0]}"
        for kind, found in sorted(kinds.items())
    )


@pytest.mark.heavy
@pytest.mark.parametrize("command", ["zs3", "zs3 server"])
def test_only_the_intended_differences_are_found(command, tmp_path):
    old = released_command(OLD, tmp_path / "old")
    new = released_command(NEW, tmp_path / "new") if NEW else ZS3
    rows = INTENDED.get(OLD, {})
    reasons = Counter()
    counts = Counter()
    unexplained = []
    for seed in range(SEED, SEED + ROUNDS):
        comparison = compare(old, new, command, seed, tmp_path / "data")
        shutil.rmtree(tmp_path / "data")
        counts += comparison.counts
        for found in comparison.differences:
            reason = next((reason for reason, fits in rows.items() if fits(found)), None)
            if reason and found.new.status != 500:  # no row intends a bug
                reasons[reason] += 1
            else:
                unexplained.append(found)
    print(f"\n{command}: {counts.total()} requests, {counts['root', 'state', True]} buckets")
    print(*(f"{count:6} {reason}" for reason, count in reasons.most_common()), sep="\n")
    if unexplained:
        pytest.fail(report(unexplained), pytrace=False)
    operations = {operation for _, operation, _ in counts}
    assert operations >= {route.name for route in comparison.generator.api.routes.values()}
    assert counts["root", "state", True] >= ROUNDS * SCENARIOS / 8, "most scenarios ended early"
    for client in comparison.clients:  # each kind of credentials both works and has limits
        assert {is_allowed for name, _, is_allowed in counts if name == client} == {True, False}


def is_lost_by_a_session(found: Difference) -> bool:
    """Return whether a condition on tags newly denies a request that reads no object's tags."""
    return (
        found.step.client.endswith("session")
        and has("ObjectTag", found.policies[found.step.client])
        and found.step.operation in ("DeleteObject", "ListObjects", "ListObjectsV2", "HeadBucket")
        and found.new.is_denied
        and not found.old.is_denied
    )


@pytest.mark.heavy
def test_the_comparison_finds_the_regressions_of_1_11_0(tmp_path):
    old, new = (released_command(RELEASES[name], tmp_path / name) for name in ("1.10.0", "1.11.0"))
    found = []
    for seed in range(4):  # a new route changes what each seed generates
        found += compare(old, new, "zs3 server", seed, tmp_path / str(seed)).differences
        has_invalid_xml = any((d.old.code, d.new.code) == ("AccessDenied", "403") for d in found)
        if has_invalid_xml and any(map(is_lost_by_a_session, found)):
            return
    pytest.fail(f"It found only:\n{report(found)}")
