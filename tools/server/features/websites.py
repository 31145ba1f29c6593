"""Static websites: index and error documents.

S3 serves websites on separate endpoints, whereas zs3 recognizes their requests with is_page().
"""

import contextlib
import re
from dataclasses import replace

from zs3 import (
    BUCKET,
    CONDITIONS,
    OBJECT,
    S3_NAMESPACE,
    SIGNATURE_NAMES,
    Request,
    Response,
    S3Error,
    Service,
    Store,
    Traits,
    bounded_cache,
    check_key,
    error_response,
    existing,
    find_bucket,
    get_object,
    head_object,
    is_bucket_name,
    may_reveal,
    parse_xml,
    request_url,
    split_query,
    when,
    xml,
)

from ..documents import setting_of, strict_text
from .access_decisions import may

WEBSITE = "website"  # the name of both the setting and the sub-resource
WEBSITE_SCHEMA = {
    "WebsiteConfiguration": "IndexDocument? ErrorDocument?",
    "IndexDocument": "Suffix?",
    "ErrorDocument": "Key?",
}
# S3's parameters that are also everyday words in the links of a website.
LISTING_WORDS = {"delimiter", "marker", "prefix"}
LINK_WORDS = LISTING_WORDS | {
    "accelerate", "acl", "analytics", "annotation", "attributes", "cors", "delete", "encryption",
    "expires", "inventory", "lifecycle", "location", "logging", "metrics", "notification", "part",
    "policy", "range", "replication", "restore", "retention", "select", "session", "tagging",
    "torrent", "uploads", "versioning", "versions", "website",
}  # fmt: skip


@bounded_cache
def parse_website(document: str) -> tuple[str, str]:
    """Return a WebsiteConfiguration's index suffix and its error document's key (or "").

    Raises MalformedXML, InvalidArgument, or NotImplemented for redirects.
    """
    tree = parse_xml(document.encode(), "WebsiteConfiguration")
    if others := {node.tag for node in tree} - {"IndexDocument", "ErrorDocument"}:
        raise S3Error(
            "NotImplemented",
            f"Unsupported element in website configuration: {min(others)}. For redirects, start"
            " the server with --extension=aws.",
        )
    index = tree.findtext("IndexDocument/Suffix") or ""
    if not index or "/" in index:
        raise S3Error("InvalidArgument", "The IndexDocument Suffix is not well formed")
    return index, tree.findtext("ErrorDocument/Key", "").removeprefix("./")


def requested_website(store: Store, request: Request) -> str:
    """Return the website configuration in a request. Raises the errors of parse_website."""
    text = strict_text(request.body.read_all(), "MalformedXML")
    index, error = parse_website(text)
    if error:
        check_key(error)
    parse_xml(text.encode(), "WebsiteConfiguration", WEBSITE_SCHEMA)
    pages = xml(IndexDocument=xml(Suffix=index), ErrorDocument=xml(Key=error) if error else None)
    return f"<WebsiteConfiguration{S3_NAMESPACE}>{pages}</WebsiteConfiguration>"


change_website = setting_of(WEBSITE, requested_website)


def is_page(traits: Traits) -> bool:
    """Return whether a request could come from a browser that is visiting a website.

    SDKs send headers of their own, even without credentials. Headers that start with x-amz-cf- do
    not count, because CloudFront adds them when it caches a website.
    """
    api = traits.settings.api
    names = {*traits.parameters, *map(str.lower, traits.parameters)}
    return (
        traits.method in ("GET", "HEAD")
        and "authorization" not in traits.headers
        and not re.search(r"\b(amz-sdk-|x-amz-(?!cf-))", " ".join(traits.headers))
        and names.isdisjoint(api.parameters | api.subresources | SIGNATURE_NAMES)
    )


def is_page_link(traits: Traits) -> bool:
    """Like is_page, but also allow the parameters in LINK_WORDS."""
    others = tuple(name for name in traits.parameters if name.lower() not in LINK_WORDS)
    return is_page(traits._replace(parameters=others))


@when(lambda t: is_page_link(t) and not is_page(t))
def follow_link(service: Service, request: Request) -> None:
    """Leave a parameter such as ?location=paris to the page, if a browser is opening a website.

    The URLs that S3 clients use, such as ?location and /?prefix=a, stay with the API even then,
    because some caches ignore Vary.
    """
    query = request.query
    is_visit = (
        "upgrade-insecure-requests" in request.headers
        or request.header("sec-fetch-mode") == "navigate"
    )
    route = "GET", OBJECT if request.key else BUCKET, frozenset(query)
    is_operation = route in request.settings.api.routes and not any(query.values())
    is_listing = not request.key and (request.path[-1] != "/" or LISTING_WORDS & query.keys())
    if is_visit and not is_operation and not is_listing and is_bucket_name(request.bucket):
        info = find_bucket(service.store, request.bucket)
        if info and WEBSITE in info.settings:
            request.query = {name: query[name] for name in query if name.lower() not in LINK_WORDS}
            find_index(service, request)


@when(is_page_link)
def vary_page(service: Service, request: Request, response: Response) -> None:
    """Tell caches which headers have decided between a website and the API (RFC 9110, 12.5.5)."""
    if request.bucket_info and WEBSITE in request.bucket_info.settings:
        has_word = any(name.lower() in LINK_WORDS for name, _ in split_query(request.raw_query))
        names = (
            response.headers.get("Vary"),
            "Accept" if response.error else "",  # see show_error_document
            "Sec-Fetch-Mode, Upgrade-Insecure-Requests" if has_word else "",  # see follow_link
        )
        if any(names):
            response.headers = response.headers | {"Vary": ", ".join(filter(None, names))}


@when(is_page)
def find_index(service: Service, request: Request) -> None:
    """Serve the index document for a path that ends with a slash.

    If there is no index document but the key itself has a non-empty object, serve that object.
    s3pypi stores its pages this way.
    """
    is_folder = request.path[-1] == "/" and is_bucket_name(request.bucket)
    store = service.store
    info = existing(store.stat_bucket, request.bucket) if is_folder else None
    if info and WEBSITE in info.settings:
        index = request.key + parse_website(info.settings[WEBSITE])[0]
        is_readable = may(store, replace(request, key=index), "GetObject")
        if not is_readable and not may_reveal(request, request.bucket):
            return
        has_index = existing(store.stat_object, request.bucket, index) is not None
        page = existing(store.stat_object, request.bucket, request.key) if request.key else None
        if has_index or not (page and page.size):
            request.key = index


@when(is_page)
def show_error_document(service: Service, request: Request, response: Response) -> None:
    """Turn a 403 or 404 into a website's error page (S3 "Configuring a custom error document").

    A missing key is a 404 even if the client may not list the bucket. A prefix that has an index
    document is redirected to it. Clients whose Accept header excludes HTML get the plain error,
    because they would mistake the redirect's target for the object.
    """
    is_browser = "text/html" in request.headers.get("accept", "text/html")
    is_foreign_host = request.settings.only_local and not request.bucket_info  # see check_host
    if response.status in (403, 404) and request.key and is_browser and not is_foreign_host:
        with contextlib.suppress(S3Error, OSError):  # the response is already an error
            info = request.bucket_info or service.store.stat_bucket(request.bucket)
            if WEBSITE in info.settings:
                _show_error_page(service.store, request, response, info.settings[WEBSITE])


def _show_error_page(store: Store, request: Request, response: Response, site: str) -> None:
    """Do the work of show_error_document. It shows only objects that the client may read."""
    index, error = parse_website(site)
    folder = replace(request, key=f"{request.key}/{index}")
    sent = {name: request.headers[name] for name in request.headers.keys() - CONDITIONS - {"range"}}
    page = replace(request, key=error, query={}, headers=sent, check_found=None)
    if may(store, request, "GetObject"):
        missing = error_response(request, S3Error("NoSuchKey", Key=request.key))
        response.status = 404
        response.body = missing.body
        response.error = missing.error
    found = existing(store.stat_object, request.bucket, folder.key)
    if found and may(store, folder, "GetObject"):
        # Redirect to a path, as S3 does, unless it starts with // or /\ and would name a host.
        is_path = re.match(r"/[^/\\]", request.path)
        place = request.path if is_path else request_url(request)
        response.status = 302
        response.headers["Location"] = f"{place}/"
    elif error and may(store, page, "GetObject"):
        read = get_object if request.method == "GET" else head_object
        shown = read(store, page)
        del response.headers["Content-Type"]  # keep the CORS headers
        response.headers |= shown.headers
        response.body = shown.body
