"""Signing in to the web console, and what each user sees."""

import shlex
from typing import Any

import pytest

import zs3
from support.boto import raw_client
from support.browser import Browser, Tab
from support.users import HOME_FOLDER, Admin, allow, keys_of, policy
from tools.tests.console.pages import buttons, rows


@pytest.mark.heavy
def test_each_role_sees_only_buttons_that_work(
    browser: Browser, versioned: zs3.RunningServer
) -> None:
    s3 = versioned.client()
    for key in ("a", "a", "deleted"):
        s3.put_object(Bucket="photos", Key=key, Body=b"x")
    s3.delete_object(Bucket="photos", Key="deleted")
    new = ["Upload", "Upload folder", "New folder", "Deleted files", "Space"]
    for access, secret, at_root, in_folder, of_file, of_version, of_deleted in (
        (
            "ANN",
            "first",
            ["New bucket"],
            [*new, "Settings"],
            ["Move", "Rename", "Versions", "Delete"],
            ["Restore", "Delete"],
            ["Versions", "Restore", "Delete"],
        ),
        (
            "WIM",
            "second",
            [],
            new,
            ["Move", "Rename", "Versions", "Delete"],
            ["Restore"],
            ["Versions", "Restore"],
        ),
        ("BOB", "third", [], ["Deleted files", "Space"], ["Versions"], [], ["Versions"]),
    ):
        tab = Tab(browser, versioned.url)
        tab.sign_in(access, secret)
        tab.see("photos")
        assert buttons(tab) == ["Sign out", *at_root]
        tab.click("photos")
        tab.see("Deleted files")
        assert buttons(tab) == ["Sign out", *in_folder]
        tab.click("a")
        tab.see("Close")
        assert buttons(tab) == ["Download", "Share", *of_file, "Close"]
        tab.click("Versions")
        tab.wait("$('list').rows.length === 2")
        tab.press("$('list').rows[1].querySelector('.name')")
        assert buttons(tab) == ["Download", "Share", *of_version, "Close"]
        tab.click("Close")
        tab.click("photos")
        tab.click("Deleted files")
        tab.click("deleted")
        assert buttons(tab) == ["Download", "Share", *of_deleted, "Close"]


@pytest.mark.heavy
def test_the_secret_key_is_neither_sent_nor_stored(browser: Browser) -> None:
    with zs3.start(acl="admin:ANN:the+secret") as server:
        tab = Tab(browser, server.url)
        tab.sign_in("ANN", "the+secret")
        tab.see("No buckets yet.")
        tab.reload()
        tab.see("No buckets yet.")
        kept = tab.run(
            "JSON.stringify([sessionStorage, localStorage, document.cookie, credentials])"
        )
        assert "ANN" in kept and "secret" not in kept
        tab.reload("Sign out")
        tab.see("Secret")
        assert tab.run("credentials") is None and tab.run("sessionStorage.length") == 0
    requests = [event for event in browser.events if "Network.requestWill" in event["method"]]
    assert "Credential=ANN/" in str(requests) and "the+secret" not in str(requests)


@pytest.mark.slow
@pytest.mark.parametrize("fragment", ["", "#/photos/", "#status", "#users"])
def test_the_sign_in_form_has_the_focus(
    browser: Browser, server: zs3.RunningServer, fragment: str
) -> None:
    """Browsers ignore `autofocus` if the fragment is the ID of an element."""
    tab = Tab(browser, f"{server.url}/{fragment}")
    assert tab.wait("document.activeElement.id") == "access"


@pytest.mark.heavy
def test_a_reloaded_console_asks_for_the_secret_key_on_the_next_day(tab: Tab) -> None:
    """It does so whether or not the console was open at midnight."""
    tab.click("photos")
    tab.see("Drop files")
    outdated = "Object.assign(credentials, {secretKey: undefined, signingKeys: {}})"
    for script in (
        f"{outdated}; void reloadView()",
        f"{outdated}; storeSession(); location.reload()",
    ):
        with tab.loading():
            tab.run(script)
        tab.see("Your session expired at midnight (UTC). Sign in again.")
        tab.sign_in(secret="wrong")
        tab.see("The secret key is wrong")
        tab.click("Close")
        tab.sign_in()
        tab.click("photos")
        tab.see("Drop files")


@pytest.mark.heavy
def test_wrong_credentials_denied_requests_and_a_stopped_server_are_explained(
    browser: Browser,
) -> None:
    with zs3.start(acl="admin:ANN:first,reader:BOB:second", bucket="photos") as server:
        tab = Tab(browser, server.url)
        for access, secret, text in (
            ("EVE", "first", "The AWS Access Key Id you provided does not exist"),
            ("BOB", "first", "The secret key is wrong"),
        ):
            tab.sign_in(access, secret)
            tab.see(text)
            tab.click("Close")
        tab.sign_in("BOB", "second")
        tab.click("photos")
        tab.see("Nothing here yet.")
        tab.run("void upload([['a', new File([new Uint8Array(2e7)], 'a')]])")
        tab.see("photos/a: Access Denied")
        tab.click("Close")
    tab.click("Buckets")
    tab.see("The server is not responding")


@pytest.mark.heavy
def test_a_stored_document_cannot_read_the_secret_key(browser: Browser, tab: Tab, s3: Any) -> None:
    """The document opens the console, and waits until a user signs in."""
    s3.put_object(Bucket="photos", Key="a.html", Body=b"<p>page", ContentType="text/html")
    link = s3.generate_presigned_url("get_object", Params={"Bucket": "photos", "Key": "a.html"})
    stored = Tab(browser, link)
    stored.run("void (page = open('/'))")
    found = stored.wait("""(() => {
        try {
            return page.closed ? "closed" : page.document.getElementById("secret") && "secret";
        } catch (error) {
            return error.name;
        }
    })()""")
    assert found in ("closed", "SecurityError")


USERS = "admin:ANN:secret-1,writer@photos+docs:<b>WIM:secret-2,admin@photos:LEE:secret-3"


@pytest.mark.heavy
def test_an_admin_sees_users_and_roles_but_receives_no_secret_key(browser: Browser) -> None:
    with zs3.start(acl=USERS) as server:
        tab = Tab(browser, server.url)
        tab.sign_in("ANN", "secret-1")
        tab.click("Users")
        tab.see("3 users")
        assert tab.run("[...$('user-list').rows].map(row => row.innerText.trim())") == [
            "<b>WIM\tEnabled (role)\t\tread, write and publish photos, docs",
            "ANN (you)\tEnabled (role)\t\tdo everything",
            "LEE\tEnabled (role)\t\tread, write, publish, configure and delete photos",
        ]
        assert "secret-" not in tab.run("getStatus().then(JSON.stringify)")
        tab.click("Back")
        tab.see("No buckets yet.")


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("access", "secret", "role"),
    [("<b>WIM", "secret-2", "writer of photos, docs"), ("LEE", "secret-3", "admin of photos")],
)
def test_other_users_see_who_they_are_but_not_the_other_users(
    browser: Browser, access: str, secret: str, role: str
) -> None:
    with zs3.start(acl=USERS) as server:
        tab = Tab(browser, server.url)
        tab.sign_in(access, secret)
        tab.see(f"{access} {role}")
        assert "Users" not in tab.text()
        tab.run("location.hash = '#users'")
        tab.see("The users cannot be listed.")
        assert "ANN" not in tab.text()


@pytest.mark.heavy
def test_users_with_policies_are_listed_and_get_the_buttons_that_work(browser: Browser) -> None:
    with zs3.start(bucket="photos,other", extension="users") as server:
        admin = Admin(raw_client(server))
        admin.add_user("boss", built_in="consoleAdmin")
        admin.add_user("alice", *HOME_FOLDER).put("alice/notes").ok()
        limits = {"policy": policy(allow("Get*")), "expiration": "2133-06-01T00:00:00Z"}
        admin.add_service_account("<b>job", "alice", **limits)
        tab = Tab(browser, server.url)
        tab.sign_in(*keys_of("boss")[1:])
        tab.see("other")
        tab.click("Users")
        for text in ("4 users", "do everything", "<b>job", "act for alice", "2133"):
            tab.see(text)
        assert "secret-key" not in tab.run("getStatus().then(JSON.stringify)")
        tab = Tab(browser, server.url)
        tab.sign_in(*keys_of("alice")[1:])
        tab.see("photos")
        assert rows(tab) == ["photos"] and tab.run("$('open-users').hidden")
        tab.click("photos")
        tab.see("1 folder")
        assert "Upload" not in buttons(tab)
        tab.press("$('list').querySelector('.name')")
        tab.see("notes")
        assert "Upload" in buttons(tab)


@pytest.mark.heavy
def test_the_empty_first_screen_says_how_to_connect_a_client(browser: Browser) -> None:
    with zs3.start(acl="admin:o'neil:hidden-secret") as server:
        tab = Tab(browser, server.url)
        tab.sign_in("o'neil", "hidden-secret")
        tab.see("Connect a client")
        words = shlex.split(tab.run("$('connect-commands').textContent"))
        variables = dict(word.split("=") for word in words if "=" in word)
        assert variables["AWS_ACCESS_KEY_ID"] == "o'neil"
        assert "hidden-secret" not in str(words)
        server.client(endpoint_url=variables["AWS_ENDPOINT_URL_S3"]).create_bucket(Bucket="photos")
        tab.reload()
        tab.see("photos")
        assert tab.run("$('connect').hidden")
