"""No page of a portal or a proxy counts as the target's, whichever response it replaces."""

import itertools
import random
import tempfile
from pathlib import Path

import pytest

from tools.tests.extensions.mirror import sweep

SAMPLE = 2  # faults for each scenario and target in a quick test

with_each_target = pytest.mark.parametrize("hides_ids", [False, True], ids=["ids", "no-ids"])


def with_each(scenarios):
    return pytest.mark.parametrize("scenario", scenarios, ids=lambda scenario: scenario.__name__)


def run(scenario, trial, fault):
    """Run a scenario, and return how many responses the fault could have replaced."""
    print(fault)  # pytest shows it after a failure
    trial.fault = fault
    scenario(trial)
    return trial.portal.seen


def sweep_standalone(scenario, hides_ids, directory, choose):
    def run_on_new_site(fault):
        with (
            tempfile.TemporaryDirectory(dir=directory) as top,
            sweep.StandaloneTrial(Path(top), hides_ids) as trial,
        ):
            return run(scenario, trial, fault)

    responses = run_on_new_site(sweep.NO_FAULT)
    assert responses
    for fault in choose(sweep.faults(responses)):
        run_on_new_site(fault)


@with_each_target
@with_each(sweep.STANDALONE)
def test_a_sample_of_false_responses_does_no_harm(scenario, hides_ids, tmp_path):
    seeded = random.Random(f"{scenario.__name__} {hides_ids}")
    sweep_standalone(scenario, hides_ids, tmp_path, lambda faults: seeded.sample(faults, SAMPLE))


@pytest.mark.heavy
@pytest.mark.timeout(1800)
@with_each_target
@with_each(sweep.STANDALONE)
def test_no_false_response_does_harm(scenario, hides_ids, tmp_path):
    sweep_standalone(scenario, hides_ids, tmp_path, list)


@pytest.mark.heavy
@pytest.mark.timeout(1800)
@with_each_target
@with_each(sweep.CHANGES)
def test_no_false_response_does_harm_if_the_source_is_a_cluster(scenario, hides_ids, tmp_path):
    def run_on_new_key(fault):
        trial.key = f"key{next(numbers):04}"
        return run(scenario, trial, fault)

    numbers = itertools.count()
    with sweep.ClusterTrial(tmp_path, hides_ids) as trial:
        run_on_new_key(sweep.NO_FAULT)  # the first change also prepares the bucket
        responses = run_on_new_key(sweep.NO_FAULT)
        assert responses
        for fault in sweep.faults(responses):
            run_on_new_key(fault)
