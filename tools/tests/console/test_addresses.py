"""Links and client settings have the address that clients use."""

from urllib.request import urlopen

import pytest

from support.client import Client
from tools.tests.console.pages import console_host

pytestmark = pytest.mark.slow

LINK = "document.querySelector('dialog textarea')?.value"


def addresses(user):
    """Return a permanent link, a presigned URL, and the commands of "Connect a client"."""
    links = []
    for key in ("public", "private"):
        user.act_on(key, "Share")
        links.append(user.tab.wait(LINK))
        for button in ("Close", "Clear"):
            user.click(button)
    return *links, user.tab.run("$('connect-commands').textContent")


@pytest.mark.parametrize("is_proxied", [False, True], ids=["direct", "behind a proxy"])
def test_with_a_console_port_the_address_is_the_s3_port_or_the_proxy(
    visit, visit_by_proxy, proxy, root, is_proxied
):
    root.put("public", b"x", x_amz_acl="public-read").ok()
    root.put("private", b"x").ok()
    *links, commands = addresses((visit_by_proxy if is_proxied else visit)("docs/"))
    origin = f"http://{proxy.host if is_proxied else root.host}"
    assert f"AWS_ENDPOINT_URL_S3={origin}\n" in commands
    assert links[0] == f"{origin}/docs/public" and links[1].startswith(f"{origin}/docs/private?")
    for link in links:
        with urlopen(link) as response:
            assert response.read() == b"x"


@pytest.mark.parametrize("headers", [{}, {"x-forwarded-proto": "http"}], ids=["direct", "proxy"])
def test_a_proxy_on_a_port_of_the_same_number_hides_the_s3_port(docs_server, headers):
    client = Client([int(console_host(docs_server).rpartition(":")[2])])
    response = client.request("GET", "/", headers=headers | {"x-zs3-permissions": ""}).ok()
    client.close()
    assert ("x-zs3-port" in response.headers) == (not headers)
