"""Website redirects, for the aws extension (S3 "Configuring a webpage redirect").

As for index and error documents, only anonymous requests that could come from a browser are
redirected: see is_page() in tools/server/features/websites.py.
"""

import re
from urllib.parse import quote
from xml.etree.ElementTree import Element

from zs3 import (
    S3_NAMESPACE,
    Request,
    Response,
    S3Error,
    Schema,
    Service,
    Store,
    Stream,
    Xml,
    check_key,
    document,
    find_bucket,
    host_bucket,
    invalid,
    is_bucket_name,
    make_change,
    parse_xml,
    request_url,
    uri_decode,
    when,
)

from ...server.features.lifecycle_rules import render_element
from ...server.features.websites import WEBSITE, WEBSITE_SCHEMA, is_page, parse_website

REDIRECT = "x-amz-website-redirect-location"
# A bucket setting with RedirectAllRequestsTo or RoutingRules. The setting WEBSITE has only the
# index and error documents, so that a server without this extension can still read it.
REDIRECTS = "zs3-website-redirects"
ROOT = "WebsiteConfiguration"
MAX_ROUTING_RULES = 50
MAX_REDIRECT_BYTES = 2048
URL_CHARACTERS = "/:?&=%#@+,;!$'()*~[]"  # need no percent-encoding in a Location header
SCHEMA: Schema = {
    **WEBSITE_SCHEMA,
    ROOT: "IndexDocument? ErrorDocument? RedirectAllRequestsTo? RoutingRules?",
    "RedirectAllRequestsTo": "HostName Protocol?",
    "RoutingRules": "RoutingRule+",
    "RoutingRule": "Condition? Redirect",
    "Condition": "HttpErrorCodeReturnedEquals? KeyPrefixEquals?",
    "Redirect": "HostName? HttpRedirectCode? Protocol? ReplaceKeyPrefixWith? ReplaceKeyWith?",
}
# Element -> the pattern of its text, and the message for another text.
FORMS = {
    "Protocol": (
        "https?",
        "Invalid protocol, protocol can be http or https. If not defined the protocol will be"
        " selected automatically.",
    ),
    "HttpRedirectCode": ("30[1-578]", "The HTTP redirect code must be 3XX, except 300."),
    "HttpErrorCodeReturnedEquals": ("[45][0-9][0-9]", "The HTTP error code must be 4XX or 5XX."),
}

# --- Configuration ---


def check_redirects(tree: Element) -> None:
    """Check the redirects in a website configuration. Raises InvalidArgument or InvalidRequest."""
    if tree.find("RedirectAllRequestsTo") is not None and len(tree) > 1:
        text = "RedirectAllRequestsTo cannot be provided in conjunction with other Routing Rules."
        raise invalid("RedirectAllRequestsTo", None, text)
    if len(tree.findall("RoutingRules/RoutingRule")) > MAX_ROUTING_RULES:
        raise S3Error("InvalidRequest", f"There can be at most {MAX_ROUTING_RULES} routing rules.")
    for node in tree.iter():
        if node.tag in FORMS and not re.fullmatch(FORMS[node.tag][0], node.text or ""):
            raise S3Error("InvalidRequest", FORMS[node.tag][1])
        if node.tag in ("Condition", "Redirect") and not len(node):
            raise S3Error("InvalidRequest", f"{node.tag} cannot be empty.")
        if {"ReplaceKeyPrefixWith", "ReplaceKeyWith"} <= {child.tag for child in node}:
            text = "You can only define ReplaceKeyPrefix or ReplaceKey but not both."
            raise S3Error("InvalidRequest", text)


def configuration_of(nodes: list[Element]) -> str:
    """Render a website configuration with these elements, or "" if there are none."""
    content = "".join(map(render_element, nodes))
    return f"<{ROOT}{S3_NAMESPACE}>{content}</{ROOT}>" if content else ""


def put_website(store: Store, request: Request) -> Response:
    """PUT ?website, with redirects."""
    tree = parse_xml(request.body.read_all(), ROOT, SCHEMA)
    check_redirects(tree)
    pages = configuration_of([node for node in tree if node.tag in WEBSITE_SCHEMA])
    redirects = configuration_of([node for node in tree if node.tag not in WEBSITE_SCHEMA])
    if tree.find("RedirectAllRequestsTo") is None:
        _, error_key = parse_website(pages or f"<{ROOT}/>")  # checks the index document
        if error_key:
            check_key(error_key)  # or the page could never be shown
    make_change(request, store.change, WEBSITE, pages)
    store.change(request.bucket, "", REDIRECTS, redirects)
    return Response(200)


def get_website(store: Store, request: Request) -> Response:
    """GET ?website. Raises NoSuchWebsiteConfiguration."""
    settings = store.stat_bucket(request.bucket).settings
    stored = [settings[name] for name in (WEBSITE, REDIRECTS) if name in settings]
    if not stored:
        raise S3Error("NoSuchWebsiteConfiguration", BucketName=request.bucket)
    nodes = [node for text in stored for node in parse_xml(text.encode(), ROOT)]
    return document(ROOT, Xml("".join(map(render_element, nodes))))


def delete_website(store: Store, request: Request) -> Response:
    """DELETE ?website."""
    make_change(request, store.change, WEBSITE, "")
    store.change(request.bucket, "", REDIRECTS, "")
    return Response(204)


@when(lambda t: t.method in ("PUT", "POST"))
def check_redirect(service: Service, request: Request) -> None:
    """Raise InvalidArgument if the redirect of a new object is not a path or a URL."""
    location = request.headers.get(REDIRECT, "/")
    if not location.startswith(("/", "http://", "https://")):
        text = "The website redirect location must have a prefix of 'http://' or 'https://' or '/'."
        raise invalid(REDIRECT, location, text)
    if len(location) > MAX_REDIRECT_BYTES:
        text = f"The website redirect location cannot be longer than {MAX_REDIRECT_BYTES} bytes."
        raise invalid(REDIRECT, None, text)


# --- Requests ---


def site_path(request: Request) -> str:
    """Return the part of the path that comes before the object key, without its last slash."""
    return "" if host_bucket(request) else f"/{request.bucket}"


def target_of(request: Request, redirect: Element, path: str) -> str:
    """Return the URL of a path on the host that a Redirect or RedirectAllRequestsTo names."""
    protocol = redirect.findtext("Protocol") or request_url(request).partition(":")[0]
    site = redirect.findtext("HostName") or request.header("host") + site_path(request)
    return quote(f"{protocol}://{site}/{path}", URL_CHARACTERS)


def configured_redirect(request: Request, tree: Element, status: int) -> tuple[int, str] | None:
    """Return the status and location of the first redirect in a configuration that applies."""
    path = request.path[1:] if host_bucket(request) else request.path[1:].partition("/")[2]
    key = uri_decode(path)  # request.key may have become the key of an index document
    if (everything := tree.find("RedirectAllRequestsTo")) is not None:
        return 301, target_of(request, everything, quote(key))
    for rule in tree.iter("RoutingRule"):
        prefix = rule.findtext("Condition/KeyPrefixEquals", "")
        code = rule.findtext("Condition/HttpErrorCodeReturnedEquals", str(status))
        if key.startswith(prefix) and code == str(status):
            (action,) = rule.findall("Redirect")
            moved = action.findtext("ReplaceKeyPrefixWith", quote(prefix))
            moved += quote(key[len(prefix) :])
            target = target_of(request, action, action.findtext("ReplaceKeyWith", moved))
            return int(action.findtext("HttpRedirectCode", "301")), target
    return None


def find_redirect(store: Store, request: Request, response: Response) -> tuple[int, str] | None:
    """Return the status and location of a redirect by the bucket's rules or by the object."""
    bucket = find_bucket(store, request.bucket) if is_bucket_name(request.bucket) else None
    settings = bucket.settings if bucket else {}
    if REDIRECTS in settings:
        tree = parse_xml(settings[REDIRECTS].encode(), ROOT)
        if found := configured_redirect(request, tree, response.status):
            return found
    if WEBSITE in settings and REDIRECT in response.headers and not response.error:
        location = quote(response.headers[REDIRECT].encode("latin-1"), URL_CHARACTERS)
        return 301, site_path(request) + location if location[0] == "/" else location
    return None


@when(is_page)
def redirect(service: Service, request: Request, response: Response) -> None:
    """Turn the response to a website's visitor into a redirect, if one applies."""
    if found := find_redirect(service.store, request, response):
        if isinstance(response.body, Stream) and response.body.content:
            response.body.content.close()
        response.status, location = found
        vary = response.headers.get("Vary")
        response.headers = {"Location": location} | ({"Vary": vary} if vary else {})
        response.body = b""
        response.error = ""
