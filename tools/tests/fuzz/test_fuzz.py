"""Changed requests cause no crash, traceback, status 500 or missing response. See __main__.py."""

import contextlib
import re
import sys

import pytest

import zs3
from fuzz import examples
from fuzz.memory import measure_memory
from fuzz.messages import Call
from fuzz.rounds import SERVERS, Sender, new_scene, run_round, running
from support.marks import seeds
from zs3_tools.program.arguments import read_arguments
from zs3_tools.server.features.presigned_post import FORM

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="it includes a cluster node")


@pytest.mark.slow
@pytest.mark.heavy_after_first
@pytest.mark.parametrize("seed", seeds(2))
@pytest.mark.parametrize("kind", SERVERS)
def test_the_server_copes_with_changed_requests(kind, seed, tmp_path):
    result = run_round(kind, seed, 1500 if seed else 450, tmp_path)
    assert not result.findings, "\n".join(result.findings)
    assert result.statuses[200] > result.statuses.total() / 10  # the requests get far
    assert {400, 403, 404} <= result.statuses.keys()


@pytest.mark.slow
def test_every_operation_with_a_body_has_an_example_that_succeeds(tmp_path):
    """An invalid example would test only the first check of its operation."""
    api = read_arguments([f"--extension={SERVERS['start']}"]).api
    untested = {key for key in api.routes if key[0] in ("PUT", "POST") and key[1] != FORM}
    with (
        running("standalone", tmp_path) as server,
        contextlib.closing(Sender(server.port)) as sender,
    ):
        scene = new_scene(sender, "photos", ["versioning", "object-lock"])
        for example in examples.WRITES:
            answer = sender.send_example(example, scene)
            assert answer.status < 300, (example.line, answer.body)
            call = Call.of(example, scene)
            resource = zs3.OBJECT if call.path.count("/") > 1 else zs3.BUCKET
            names = {*call.query, *call.headers} & {*api.subresources, zs3.COPY}
            untested.discard((call.method, resource, frozenset(names)))
    assert untested == set()


def test_every_message_between_nodes_has_an_example():
    zs3_dist = pytest.importorskip("zs3_dist")
    pytest.importorskip("zs3_tools.cluster.opening")  # its files add their messages
    for name, check in zs3_dist.MESSAGES.items():
        check(examples.PEER_MESSAGES[name])


# Python source that plants a bug -> a pattern for the finding that it must cause.
BUGS = {
    "brackets in strings count as nesting": (
        """
import itertools, re, threading
def shallow(text):
    steps = [1 if bracket in "[{" else -1 for bracket in re.findall(r"[][{}]", text)]
    if max(itertools.accumulate(steps), default=0) > 100:
        raise ValueError("nested too deeply")
    return text
patch_names(shallow=shallow)
threading.stack_size(zs3.MiB)
threading.stack_size = int  # keep the small stacks that go with this bug
""",
        "RecursionError|exited with -11",
    ),
    "the process ends": ("zs3.parse_range = lambda *_: os._exit(11)", "exited with 11"),
}


@pytest.mark.heavy
@pytest.mark.parametrize("bug", BUGS)
def test_the_fuzzer_finds_a_planted_bug(bug, tmp_path):
    change, expected = BUGS[bug]
    for seed in range(10):
        (tmp_path / str(seed)).mkdir()
        result = run_round("standalone", seed, 1500, tmp_path / str(seed), change)
        if result.findings:
            break
    assert re.search(expected, "\n".join(result.findings))


@pytest.mark.heavy
def test_a_bulky_request_takes_little_memory_and_leaves_little_behind(tmp_path):
    assert measure_memory(0, tmp_path).findings == []


def test_a_form_with_a_long_file_name_takes_little_memory(tmp_path):
    assert measure_memory(0, tmp_path, only="form").findings == []


@pytest.mark.heavy
def test_the_fuzzer_finds_a_cache_without_a_bound(tmp_path):
    change = "patch_names(is_bucket_name=zs3.functools.cache(zs3.is_bucket_name.__wrapped__))"
    assert "retained" in measure_memory(0, tmp_path, change, only="bucket").findings[0]
