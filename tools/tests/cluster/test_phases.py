"""One table says in which phases a node handles each message, and runs each job."""

import zs3_dist
from zs3_tools.cluster.node.phases import PHASES, Phase


def test_the_table_of_phases_has_every_message_and_job(lonely):
    jobs = {job.__name__ for job, _ in lonely.store.jobs} | {"discover", "begin", "send"}
    without_json = {"store", "fetch", "pulse"}
    assert sorted(PHASES) == sorted([*zs3_dist.MESSAGES, *without_json, *jobs])
    assert all({*PHASES[name]} == {*Phase} for name in without_json)
