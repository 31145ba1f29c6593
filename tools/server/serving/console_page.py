"""Serves the web console's page, and isolates stored HTML from it."""

import base64
import errno
import functools
import hashlib
import re
import sys
from dataclasses import replace

from zs3 import (
    ANYONE,
    ObjectInfo,
    Request,
    Response,
    Service,
    Traits,
    bounded_cache,
    check_host_bucket,
    host_bucket,
    is_local,
    parse_host,
    read_own_file,
    when,
)


def may_ask_for_console(traits: Traits) -> bool:
    """Return whether a request could be a browser asking for the web console."""
    settings = traits.settings
    is_read = traits.method in ("GET", "HEAD")
    is_browser = "accept" in traits.headers and "authorization" not in traits.headers
    redirects = bool(settings.options.get("page_port")) and is_local(traits.host, settings.domain)
    return is_read and is_browser and (settings.page or redirects)


@when(may_ask_for_console)
def show_page(service: Service, request: Request) -> Response | None:
    """Serve the web console when a browser requests `/`, unless the host names a bucket.

    With --page-port, the S3 port redirects to that port instead. Raises InvalidRequest.
    """
    is_browser = "text/html" in request.header("accept") and request.credential is ANYONE
    if request.path != "/" or request.bucket or not is_browser:
        return None
    check_host_bucket(service, request)
    if request.settings.page:
        return replace(console_response())
    host = parse_host(request.header("host"), "").name
    port = request.settings.options["page_port"]
    return Response(302, {"Location": f"http://{host}:{port}/"})


# An object can be a document with scripts, such as index.html. On the console's origin, it could
# read what users type there, or have the browser fill in a saved secret key.
SANDBOX = "sandbox " + " ".join([f"allow-{name}" for name in (
    "downloads", "forms", "modals", "pointer-lock", "popups", "popups-to-escape-sandbox",
    "presentation", "scripts", "top-navigation",
)])  # fmt: skip


@bounded_cache
def is_document(content_type: str) -> bool:
    """Return whether browsers may run scripts in this type: HTML, SVG, XML or a sniffed type."""
    is_type = re.fullmatch(r"[\w.+-]+/[\w.+-]+\s*(;[^,]*)?", content_type)
    return not is_type or re.search("ml|xsl|multipart|unknown", content_type.lower()) is not None


@when(lambda t: t.settings.page)
def isolate_document(request: Request, info: ObjectInfo, headers: dict[str, str]) -> None:
    """Sandbox a document in its own origin (W3C "Content Security Policy", 6.3.2).

    This is unnecessary if the document is served from its bucket's host name.
    """
    if is_document(headers["content-type"]) and not host_bucket(request):
        headers["Content-Security-Policy"] = SANDBOX


STYLESHEET_TAG = re.compile(r' *<link rel="stylesheet" href="(.+)" />')
SCRIPT_TAG = re.compile(r' *<script src="(.+)"></script>\n')


def console_file(name: str) -> str:
    """Return the text of a file in tools/console, which may be inside zs3.pyz. Raises OSError."""
    content = read_own_file(sys.modules["zs3_tools"].__path__[0], "console", *name.split("/"))
    if content is None:
        raise FileNotFoundError(errno.ENOENT, "A file of the web console is missing", name)
    return content.decode().replace("\r\n", "\n")  # a browser would, before it checks the hashes


def console_page() -> str:
    """Return index.html with its style sheet and scripts inside it, so that it needs no paths."""

    def joined_scripts(tags: re.Match[str]) -> str:
        names = SCRIPT_TAG.findall(tags[0])
        scripts = "".join(f"\n// ---- {name} ----\n{console_file(name)}" for name in names)
        return f'<script>\n"use strict";\n{scripts}</script>\n'

    page = re.sub(f"(?:{SCRIPT_TAG.pattern})+", joined_scripts, console_file("index.html"))
    return STYLESHEET_TAG.sub(lambda tag: f"<style>\n{console_file(tag[1])}</style>", page, 1)


@functools.cache
def console_response() -> Response:
    """Return the response that carries the console's page.

    Its Content Security Policy allows only the page's own style and script, by their hashes.
    """
    page = console_page()
    sources = "; ".join(
        f"{tag}-src 'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"
        for tag, text in re.findall(r"<(style|script)>(.*?)</\1>", page, re.S)
    )
    headers = {
        "Content-Type": "text/html; charset=utf-8",
        "X-Content-Type-Options": "nosniff",
        "Cache-Control": "no-store",
        "Referrer-Policy": "no-referrer",
        "Cross-Origin-Opener-Policy": "same-origin",  # the opener cannot read the page
        "Content-Security-Policy": f"default-src 'none'; {sources}; connect-src 'self';"
        " img-src 'self' data: blob:; media-src 'self'; frame-src 'self'; base-uri 'none';"
        " form-action 'none'; frame-ancestors 'none'",
    }
    return Response(200, headers, page.encode())
