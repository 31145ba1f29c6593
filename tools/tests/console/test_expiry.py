"""A restored file stays restored, whatever the lifecycle rules say."""

import time

import pytest

from tools.tests.console.situations import (
    PAST_DATE,
    THIRTY_DAYS,
    content_md5,
    expiry_rule,
    set_rules,
    set_versioning,
)

# A proxy rejects the POST, and the plan `current` tells nothing, as for a user who may not read.
# advance() does not move the Date header, so this script moves it by the test's 30 days.
NO_FORECAST = """void (fetch = (fetch => async (target, options) => {
    if (target.includes("x-zs3-ask")) return new Response(null, {status: 405});
    const response = await fetch(target, options);
    const headers = new Headers(response.headers);
    if (options.headers["x-zs3-plan"]?.includes("current")) {
        headers.set("x-zs3-forecast", "allowed");
    }
    headers.set("date", new Date(Date.now() + 30 * DAY_MILLISECONDS).toUTCString());
    return Object.defineProperty(response, "headers", {value: headers});
})(fetch))"""


def version_ids(server):
    listing = server.client().list_object_versions(Bucket="docs")
    return [each["VersionId"] for each in listing.get("Versions", [])]


def hide_only_version(root, expiration, versioning="Suspended"):
    """Leave the version null of the file a below a delete marker."""
    root.put("a", b"only").ok()
    set_versioning(root, "Enabled")
    root.delete("a").ok()
    set_versioning(root, versioning)
    set_rules(root, expiry_rule("a", expiration))


@pytest.mark.parametrize(
    ("versioning", "script"),
    [("Enabled", ""), ("Suspended", ""), ("Suspended", NO_FORECAST)],
    ids=["enabled", "suspended", "no forecast"],
)
def test_an_expired_file_is_restored_as_a_copy(visit, root, docs_server, versioning, script):
    hide_only_version(root, THIRTY_DAYS, versioning)
    docs_server.advance(days=30)
    user = visit("docs/?deleted")
    user.tab.run(script)
    user.act_on("a", "Restore")
    assert "lifecycle rule" in user.dialog() and root.keys() == []
    user.click("Restore")
    docs_server.advance(days=29)
    assert root.get("a").body == b"only"


@pytest.mark.parametrize("has_date", [False, True])
def test_a_file_with_days_left_is_restored_without_a_copy(visit, root, docs_server, has_date):
    date = time.strftime("<Date>%Y-%m-%dT00:00:00Z</Date>", time.gmtime(time.time() + 31 * 86400))
    hide_only_version(root, date if has_date else THIRTY_DAYS, "Enabled")
    docs_server.advance(days=28)
    visit("docs/?deleted").act_on("a", "Restore")
    assert root.keys() == ["a"] and version_ids(docs_server) == ["null"]


@pytest.mark.parametrize(
    ("place", "identity", "versioning"),
    [
        ("?deleted", "admin", "Suspended"),
        ("?deleted", "read-write", "Enabled"),
        ("a?versions", "admin", "Suspended"),
    ],
)
def test_nothing_is_restored_under_a_past_date(
    visit, root, docs_server, place, identity, versioning
):
    hide_only_version(root, PAST_DATE, versioning)
    user = visit(f"docs/{place}", identity)
    user.act_on(0, "Restore")
    user.agree()
    docs_server.advance(days=1)
    assert "Change that rule first" in user.said[0] and version_ids(docs_server) == ["null"]


def test_undo_does_not_destroy_a_file_that_has_expired_meanwhile(visit, root, docs_server):
    root.put("a", b"only").ok()
    set_versioning(root, "Enabled")
    docs_server.advance(days=35)
    user = visit("docs/")
    user.act_on("a", "Delete")
    set_versioning(root, "Suspended")
    set_rules(root, expiry_rule("a", THIRTY_DAYS))
    user.click("Undo")
    user.agree()
    docs_server.advance(days=1)
    assert "lifecycle rule" in user.said[0] and root.get("a").body == b"only"


@pytest.mark.parametrize("versioning", ["Enabled", "Suspended"])
def test_deleting_a_version_does_not_destroy_its_successor(visit, root, docs_server, versioning):
    root.put("a", b"first").ok()
    set_versioning(root, "Enabled")
    docs_server.advance(days=35)
    root.put("a", b"second").ok()
    set_versioning(root, versioning)
    set_rules(root, expiry_rule("a", THIRTY_DAYS))
    user = visit("docs/a?versions")
    user.act_on(0, "Delete")
    user.agree()
    docs_server.advance(days=1)
    assert "lifecycle rule" in user.said[0] and "null" in version_ids(docs_server)


def test_an_upload_asks_under_a_past_date_but_not_under_days(visit, root):
    set_rules(root, expiry_rule("a", "<Days>1</Days>"), expiry_rule("b", PAST_DATE))
    user = visit("docs/")
    user.upload("a")
    user.upload("b")
    assert "delete this at once" in user.dialog() and root.keys() == ["a"]


def test_a_retention_that_has_ended_is_no_lock(visit, root, docs_server):
    root.on_bucket("PUT", headers={"x-amz-bucket-object-lock-enabled": "true"}).ok()
    tomorrow = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 86400))
    lock = {"x-amz-object-lock-mode": "COMPLIANCE", "x-amz-object-lock-retain-until-date": tomorrow}
    root.on_key("PUT", "a", "", b"x", lock | content_md5(b"x")).ok()
    docs_server.advance(days=30)
    user = visit("docs/")
    user.tab.run(NO_FORECAST)  # for its date
    user.rename("a", "b")
    assert not user.dialog() and root.keys() == ["b"]
