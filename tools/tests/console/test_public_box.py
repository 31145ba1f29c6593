"""The box in a bucket's settings publishes its files with a statement of the bucket policy."""

import contextlib
import json

import pytest

import zs3
from support.servers import ACL, Server
from support.users import allow, deny
from tools.tests.console import situations
from tools.tests.console.situations import set_policy
from tools.tests.console.visits import Visit, is_public
from zs3_tools._minio.marks import IMPORTED_POLICY, fingerprint
from zs3_tools.server.storage.store import ServerStore

pytestmark = pytest.mark.slow

ANYONE = {"Principal": "*"}
STATEMENT = ANYONE | {
    "Effect": "Allow",
    "Action": "s3:GetObject",
    "Resource": "arn:aws:s3:::docs/*",
}


def toggle_box(user):
    user.click("Settings")
    user.toggle(1)
    user.click("Save")
    return user


def statements(root):
    answer = root.on_bucket("GET", "policy")
    return json.loads(answer.body)["Statement"] if answer.status == 200 else []


def block(root, name):
    text = f"<{name}>true</{name}>"
    situations.configure(root, "publicAccessBlock", "PublicAccessBlockConfiguration", text)


@pytest.mark.parametrize("others", [[], situations.OTHER_STATEMENTS], ids=["alone", "with others"])
@pytest.mark.heavy_after_first
def test_the_box_adds_and_removes_one_statement(visit, root, others):
    root.put("a", x_amz_acl="private").ok()
    if others:
        set_policy(root, *others)
    user = visit("docs/")
    user.click("Settings")
    assert "includes files whose own ACL is private" in user.dialog()
    user.click("Cancel")
    toggle_box(user)
    assert statements(root) == [*others, STATEMENT]
    assert is_public(root, "a") and root.unsigned("GET", "/docs").status == 403
    assert user.tab.run("$('badge').innerText") == "Public"
    toggle_box(user)
    assert statements(root) == others and not is_public(root, "a")


@pytest.mark.parametrize("name", ["BlockPublicPolicy", "RestrictPublicBuckets"])
def test_a_blocked_bucket_gets_no_statement_that_would_publish_it_later(visit, root, name):
    block(root, name)
    dialog = toggle_box(visit("docs/")).dialog()
    assert "Nothing was changed. Block Public Access" in dialog and statements(root) == []


@pytest.mark.parametrize("name", ["BlockPublicAcls", "IgnorePublicAcls"])
def test_blocking_only_acls_does_not_stop_the_box(visit, root, name):
    root.put("a").ok()
    block(root, name)
    assert not toggle_box(visit("docs/")).dialog() and is_public(root, "a")


def test_a_deny_of_all_files_stops_the_box(visit, root):
    listing = allow("ListBucket", "docs", IpAddress={"aws:SourceIp": "192.0.2.0/24"})
    others = [deny("GetObject", "docs/*") | ANYONE, listing | ANYONE]
    set_policy(root, *others)
    assert "keeps this bucket private" in toggle_box(visit("docs/")).dialog()
    assert statements(root) == others


def test_a_deny_of_some_files_leaves_the_bucket_partly_public(visit, root):
    for key in ("a", "secret/a"):
        root.put(key).ok()
    set_policy(root, deny("GetObject", "docs/secret/*") | ANYONE)
    assert toggle_box(visit("docs/")).tab.run("$('badge').innerText") == "Partly public"
    assert is_public(root, "a") and not is_public(root, "secret/a")


@pytest.mark.heavy
def test_editing_a_policy_from_minio_needs_an_answer(browser, first_tab, tmp_path):
    others = [deny("DeleteObject", "docs/*") | {"Principal": {"AWS": ["*"]}}]
    text = json.dumps({"Version": "2012-10-17", "Statement": others})
    with contextlib.closing(ServerStore(str(tmp_path))) as store:
        store.create_bucket("docs")
        store.change("docs", "", zs3.POLICY, text)
        store.change("docs", "", IMPORTED_POLICY, fingerprint(text))
    with (
        Server(ACL, "--extension=minio-policies", data=tmp_path) as server,
        contextlib.closing(server.client("docs")) as root,
    ):
        user = toggle_box(Visit(first_tab, root, "docs/"))
        assert "imported from MinIO" in user.dialog() and statements(root) == others
        root.delete("a").ok()
        user.click("Save")
        assert statements(root) == [*others, STATEMENT] and root.delete("a").status == 403
        assert not toggle_box(user).dialog() and statements(root) == others


def test_clearing_the_box_removes_the_acl_that_published_a_bucket_in_1_21(visit, root):
    root.put("a").ok()
    situations.publish(root)
    assert not toggle_box(visit("docs/")).dialog()
    assert not is_public(root, "a") and root.unsigned("GET", "/docs").status == 403


@pytest.mark.parametrize("fault", ["cut", "drop"])
def test_keeping_a_bucket_partly_public_after_a_failure_publishes_no_more(
    visit_by_proxy, proxy, root, fault
):
    root.put("private").ok()
    set_policy(root, situations.PUBLIC_STATEMENT)
    lost = proxy.add(fault, "DELETE")
    user = toggle_box(visit_by_proxy("docs/"))
    assert "Keep this bucket partly public" in user.dialog() and "Unknown whether" in user.dialog()
    lost.end()
    user.toggle(1)
    user.click("Save")
    assert not is_public(root, "private")
    assert statements(root) == ([situations.PUBLIC_STATEMENT] if fault == "cut" else [])
    assert ("no longer public" in user.dialog()) == (fault == "drop")
