"""An nginx that compresses, caches every response, and has its own 404 page."""

import contextlib
import http.client
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from ports import reserve_port
from support.browser import Browser
from support.proxies import nginx_command
from support.servers import reachable, running_program, wait_until

CONFIGURATION = """
proxy_cache_path {folder}/cache keys_zone=site:1m;
server {{
    listen 127.0.0.1:{port};
    gzip on;
    gzip_types *;
    gzip_min_length 1;
    error_page 404 @missing;
    location @missing {{ return 404 "Not here"; }}
    location / {{
        proxy_pass http://{upstream};
        proxy_http_version 1.1;
        proxy_set_header Host $http_host;
        proxy_intercept_errors on;
        proxy_cache site;
        proxy_cache_valid any 30m;
        {settings}
    }}
}}
"""


@contextlib.contextmanager
def caching_proxy(folder: Path, upstream: str, settings: str = "") -> Iterator[str]:
    """Run nginx with an empty cache in front of a host, and yield nginx's host."""
    program = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
    if not program:
        pytest.skip("nginx is not installed")
    port = reserve_port()
    text = CONFIGURATION.format(folder=folder, port=port, upstream=upstream, settings=settings)
    with running_program([program, *nginx_command(folder, text)[1:]]):
        wait_until(lambda: reachable("127.0.0.1", port))
        yield f"127.0.0.1:{port}"


def requested_targets(browser: Browser, host: str) -> set[str]:
    """Return the targets that the page has requested from a host."""
    sent = [each for each in browser.events if each["method"] == "Network.requestWillBeSent"]
    urls = [each["params"]["request"]["url"] for each in sent]
    return {url.partition(host)[2] for url in urls if url.startswith(f"http://{host}/")}


def visitors_view(host: str, target: str) -> tuple[int, bytes, list[str]]:
    """Return the status, the content and the console's headers that an anonymous GET receives."""
    with contextlib.closing(http.client.HTTPConnection(host, timeout=10)) as connection:
        connection.request("GET", target)
        response = connection.getresponse()
        names = [name for name in response.headers if name.startswith("x-zs3")]
        return response.status, response.read() if response.status == 200 else b"", names
