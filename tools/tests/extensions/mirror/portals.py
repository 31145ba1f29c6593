"""A proxy before the target that can respond in its place, as a portal or a broken proxy does."""

import contextlib
import hashlib
import http.client
import threading

from support.mirrors import Answered, Provider

HTML = b"<!DOCTYPE html>\n<html><body>Please sign in.</body></html>\n"
IS_HTML = {"content-type": "text/html"}
IS_TEXT = {"content-type": "text/plain"}
DATED = {"last-modified": "Mon, 01 Jan 2024 00:00:00 GMT"}
HTML_ETAG = f'"{hashlib.md5(HTML).hexdigest()}"'
HOTSPOT = b'<?xml version="1.0"?><WISPAccessGatewayParam><Redirect/></WISPAccessGatewayParam>'
PAGES = {
    "200-html": Answered(200, IS_HTML, HTML),
    "200-file": Answered(200, IS_HTML | DATED | {"etag": '"65a1b2c3-3a"', "server": "nginx"}, HTML),
    "200-weak": Answered(200, IS_HTML | {"etag": f"W/{HTML_ETAG}"}, HTML),
    "200-text": Answered(200, IS_TEXT, b"success\n"),
    "200-json": Answered(200, {"content-type": "application/json"}, b'{"maintenance": true}'),
    "200-xml": Answered(200, {"content-type": "text/xml"}, HOTSPOT),
    "200-empty": Answered(200, {}, b""),
    "204": Answered(204, {}, b""),
    "302": Answered(302, {"location": "/login"}, b""),
    "403-html": Answered(403, IS_HTML, HTML),
    "404-html": Answered(404, IS_HTML, HTML),
    "404-text": Answered(404, IS_TEXT, b"404 page not found\n"),
    "404-empty": Answered(404, {}, b""),
    "511": Answered(511, IS_HTML, HTML),
    "530": Answered(530, IS_TEXT, b"error code: 1033"),
}
# A maintenance page that the proxy gets from a bucket
HOSTED = Answered(200, IS_HTML | DATED | {"etag": HTML_ETAG, "x-amz-request-id": "1"}, HTML)


class Portal(Provider):
    """With `hides_ids`, the target sends no request IDs and no Server header, like Garage."""

    def __init__(self, port, hides_ids=False):
        super().__init__(port)
        self.hidden = ("x-amz-id-2", "x-amz-request-id", "server") if hides_ids else ()
        self.counting = threading.Lock()

    def forward(self, asked):
        """Pass a request on with its own signature, so that a test can move the clock."""
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port)) as connection:
            connection.request(asked.method, asked.target, asked.body, asked.headers)
            response = connection.getresponse()
            headers = {name.lower(): text for name, text in response.getheaders()}
            shown = {name: text for name, text in headers.items() if name not in self.hidden}
            return Answered(response.status, shown, response.read())

    def replace(self, page, applies=lambda _: True):
        """From now on, respond with a page to some requests, and don't forward them."""
        self.answer = lambda asked: page if applies(asked) else self.forward(asked)

    def replace_run(self, page, first, count):
        """Replace `count` responses, after `first` others. `seen` counts the requests."""

        def applies(_):
            with self.counting:
                self.seen += 1
                return first < self.seen <= first + count

        self.seen = 0
        self.replace(page, applies)

    def heal(self):
        self.answer = self.forward
