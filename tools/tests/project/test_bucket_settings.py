"""Each bucket setting is in every list that it belongs in.

A new setting fails these tests until it has a row. tools/dev/README.md has the steps."""

import json
from typing import NamedTuple

import pytest

import zs3
from support.access_matrix import EXTENSIONS, tables_of
from support.boto import raw_client
from zs3_tools._remote.reserved_keys import RISKY_NAMES, SAVED_NAMES
from zs3_tools.cluster.database.protections import ACCESS_SETTINGS
from zs3_tools.server.features.presigned_post import FORM
from zs3_tools.server.policy.actions import ACTIONS
from zs3_tools.server.storage.store import ServerStore


class Setting(NamedTuple):
    """The decisions about a setting. No column has a default, so each needs a thought."""

    stored_as: str  # its name in BucketInfo.settings
    is_plain: bool  # the lone file serves a bucket that has it
    is_parsed: bool  # `zs3 status` reports a stored document that is malformed
    is_for_access: bool  # a returning cluster node changes all of these settings, or none
    is_risky: bool  # once restored, it can expose or expire objects
    why_not_mirrored: str  # or "", if --mirror-configuration saves it


NO_EFFECT = "zs3 only stores it, for tests of AWS applications"
ONLY_OPENS = "without it, a restored bucket is private"
# fmt: off
SETTINGS = {
    # sub-resource                 stored as          plain  parsed access risky
    "acl":                 Setting("x-amz-acl",         False, False, True,  False, ONLY_OPENS),
    "cors":                Setting("cors",              False, True,  False, False, ""),
    "lifecycle":           Setting("lifecycle",         False, True,  False, True,  ""),
    "object-lock":         Setting("object-lock",       False, False, False, False, ""),
    "ownershipControls":   Setting("ownershipControls", True,  False, True,  False,
                                   "it only disables ACLs, which are not saved"),
    "policy":              Setting("policy",            False, True,  True,  True,  ""),
    "publicAccessBlock":   Setting("publicAccessBlock", True,  False, True,  False, ""),
    "versioning":          Setting("zs3-versioning",    False, False, False, False, ""),
    "website":             Setting("website",           False, False, False, False, ""),
    "notification":        Setting("notification",      False, False, False, False,
                                   "it names the webhooks of one server"),
    "tagging":             Setting("x-amz-tagging",     True,  False, False, False,
                                   "a bucket's tags have no effect on its objects"),
    **{
        name: Setting(name, True, False, False, False, NO_EFFECT)
        for name in ("accelerate", "encryption", "logging", "requestPayment")
    },
    **{
        name: Setting(name, False, False, False, False, NO_EFFECT)
        for name in ("analytics", "intelligent-tiering", "inventory", "metrics", "replication")
    },
}
# fmt: on


@pytest.fixture(scope="module")
def api():
    return tables_of(*EXTENSIONS)


def stored_names(column: str) -> set[str]:
    return {row.stored_as for row in SETTINGS.values() if getattr(row, column)}


def test_every_setting_that_a_client_can_put_has_a_row(api):
    puts = (key for key in api.routes if key[:2] == ("PUT", zs3.BUCKET))
    assert {name for _, _, names in puts for name in names} == SETTINGS.keys()
    assert SETTINGS.keys() <= zs3.CONFIGURATIONS


def test_every_routes_action_has_a_row_with_the_routes_kind_of_resource(api):
    for route in api.routes.values():
        is_on_object = route.resource in (zs3.OBJECT, FORM) or route.name == "DeleteObjects"
        assert ACTIONS.get(route.action) == (zs3.OBJECT if is_on_object else zs3.BUCKET), route


def test_the_lone_file_accepts_only_the_settings_that_it_may_ignore():
    without_routes = {"location", "zs3-own-access", "zs3-restore", "zs3-swept", zs3.MINIMUM_SIZE}
    assert zs3.PLAIN_SETTINGS - without_routes == stored_names("is_plain")


def test_a_cluster_keeps_the_settings_for_access_together():
    assert {*ACCESS_SETTINGS} == stored_names("is_for_access")


def test_the_mirror_saves_every_setting_that_has_no_excuse():
    assert {*SAVED_NAMES} == {name for name, row in SETTINGS.items() if not row.why_not_mirrored}
    assert {*RISKY_NAMES} == {name for name, row in SETTINGS.items() if row.is_risky}


def test_the_status_reports_exactly_the_parsed_settings_as_damaged(tmp_path):
    store = ServerStore(str(tmp_path))
    store.create_bucket("photos")
    names = {row.stored_as for row in SETTINGS.values()} - {zs3.VERSIONING}  # it is no document
    for name in names:
        store.change("photos", "", name, "garbled")
    with zs3.start(data_dir=tmp_path) as server:
        s3 = raw_client(server)
        report = json.dumps(json.loads(s3.request("GET", "/_zs3/status").ok().body))
        s3.close()
    damaged = {name for name in names if f"The {name} configuration of the bucket" in report}
    assert damaged == stored_names("is_parsed")
