"""A receiver of event notifications."""

import contextlib
import http.server
import json
import threading


@contextlib.contextmanager
def webhook(context=None, gate=None):
    """Yield a URL, and the list of the JSON documents that are posted to it.

    If `gate` is a threading.Event, each response waits for it."""
    documents = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            if body := self.rfile.read(int(self.headers.get("Content-Length", 0))):
                documents.append(json.loads(body))
            if gate:
                gate.wait(30)
            self.send_response_only(200)
            self.end_headers()

        do_HEAD = do_POST

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as receiver:
        if context:
            receiver.socket = context.wrap_socket(receiver.socket, server_side=True)
        threading.Thread(target=receiver.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield f"http{'s' if context else ''}://127.0.0.1:{receiver.server_port}/hook", documents
        finally:
            receiver.shutdown()
