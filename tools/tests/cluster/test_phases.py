"""One table says in which phases a node handles each message, and runs each job."""

import zs3_dist


def test_the_table_of_phases_has_every_message_and_job(lonely):
    jobs = {job.__name__ for job, _ in lonely.store.jobs} | {"depart", "discover", "begin", "send"}
    without_json = {"store", "fetch", "pulse"}
    assert sorted(zs3_dist.PHASES) == sorted([*zs3_dist.MESSAGES, *without_json, *jobs])
    assert all({*zs3_dist.PHASES[name]} == {*zs3_dist.Phase} for name in without_json)
