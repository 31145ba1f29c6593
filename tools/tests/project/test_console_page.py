"""The page that the server returns has all of tools/console."""

import re
import urllib.request

import zs3
from support.servers import HERE

CONSOLE = HERE / "tools/console"


def test_the_served_page_contains_each_file_unchanged() -> None:
    with zs3.start() as server:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        opener.addheaders = [("Accept", "text/html")]
        with opener.open(server.url) as response:
            page = response.read().decode()
    paths = CONSOLE / "style.css", *CONSOLE.rglob("*.js")
    assert [path.name for path in paths if path.read_text("utf-8") not in page] == []


def test_no_script_has_text_that_would_end_it_inside_the_page() -> None:
    for path in CONSOLE.rglob("*.js"):
        assert not re.search("(?i)</script|<!--", path.read_text("utf-8")), path
