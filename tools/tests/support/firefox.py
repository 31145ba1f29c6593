"""Drive headless Firefox through WebDriver BiDi (https://w3c.github.io/webdriver-bidi/)."""

import contextlib
import json
import os
import shutil
import socket
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from ports import reserve_port
from support.browser import COUNT_HASH_CHANGES, COUNT_REQUESTS, Page
from support.servers import running_program, wait_until

FIREFOX = shutil.which("firefox-esr") or shutil.which("firefox")
PREFERENCES = {
    "network.dns.disabled": True,  # tests use 127.0.0.1, and nothing else may be reached
    "network.proxy.type": 0,
    "browser.download.folderList": 2,  # use browser.download.dir
    "browser.download.alwaysOpenPanel": False,
    "dom.ipc.processPrelaunch.enabled": False,  # spare processes only take CPU time
}
TEXT_FRAME = 0x81
MASKED = 0x80
MASK_BYTE = 1  # Firefox rejects a mask of zeros


class WebSocket:
    """Just enough of RFC 6455 for Firefox, which sends each message as one frame."""

    def __init__(self, port: int, path: str) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), timeout=60)
        self._file = self._socket.makefile("rb")
        self._socket.sendall(
            f"GET {path} HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\n"
            "Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\n"
            f"Sec-WebSocket-Key: {'A' * 22}==\r\n\r\n".encode()
        )
        status, *_headers = iter(self._file.readline, b"\r\n")
        assert b" 101 " in status, status

    def send(self, text: str) -> None:
        payload = text.encode()
        if len(payload) < 126:
            head = struct.pack(">BB", TEXT_FRAME, MASKED | len(payload))
        else:
            head = struct.pack(">BBH", TEXT_FRAME, MASKED | 126, len(payload))
        masked = bytes(byte ^ MASK_BYTE for byte in payload)
        self._socket.sendall(head + bytes([MASK_BYTE] * 4) + masked)

    def receive(self) -> str:
        kind, length = self._file.read(2)
        assert kind == TEXT_FRAME, "Firefox has closed the connection"
        if length_bytes := {126: 2, 127: 8}.get(length):
            length = int.from_bytes(self._file.read(length_bytes))
        return self._file.read(length).decode()

    def close(self) -> None:
        self._file.close()
        self._socket.close()


class Firefox:
    """A session of Firefox, which saves files in `downloads`. `events` has logs and downloads."""

    def __init__(self, connection: WebSocket, downloads: Path) -> None:
        self.downloads = downloads
        self.events: list[dict[str, Any]] = []
        self._connection = connection
        self._number = 0
        self.call("session.new", capabilities={})
        self.call("session.subscribe", events=["log.entryAdded", "browsingContext.downloadEnd"])
        counters = f"() => {{ {COUNT_HASH_CHANGES} {COUNT_REQUESTS} }}"
        self.call("script.addPreloadScript", functionDeclaration=counters)

    def received(self, method: str) -> list[dict[str, Any]]:
        """Return the parameters of all events of one kind."""
        self.call("session.status")  # receives events, too
        return [event["params"] for event in self.events if event["method"] == method]

    def call(self, method: str, **parameters: Any) -> Any:
        """Send a command and return its result."""
        self._number += 1
        command = {"id": self._number, "method": method, "params": parameters}
        self._connection.send(json.dumps(command))
        while (message := json.loads(self._connection.receive())).get("id") != self._number:
            self.events.append(message)
        assert message["type"] == "success", message
        return message["result"]


def plain_value(remote: dict[str, Any]) -> Any:
    """Return the Python value for one of BiDi's remote values."""
    match remote["type"]:
        case "array":
            return [plain_value(each) for each in remote["value"]]
        case "object":
            return {name: plain_value(each) for name, each in remote.get("value", ())}
        case _:
            return remote.get("value")


class FirefoxTab(Page):
    def __init__(self, firefox: Firefox, url: str) -> None:
        self._firefox = firefox
        self._context = firefox.call("browsingContext.create", type="tab")["context"]
        self.open(url)

    def call(self, method: str, **parameters: Any) -> Any:
        return self._firefox.call(method, context=self._context, **parameters)

    def open(self, url: str) -> None:
        self.call("browsingContext.navigate", url=url, wait="complete")

    def evaluate(self, script: str) -> Any:
        """Like run(), but return BiDi's remote value, which can refer to an element."""
        answer = self._firefox.call(
            "script.evaluate",
            expression=script,
            target={"context": self._context},
            awaitPromise=True,
            userActivation=True,
        )
        assert answer["type"] == "success", answer["exceptionDetails"]["text"]
        return answer["result"]

    def run(self, script: str) -> Any:
        return plain_value(self.evaluate(script))

    def press_at(self, place: dict[str, float], modifiers: int = 0, count: int = 1) -> None:
        assert not modifiers, "only Chromium's tests use modifiers"
        click = [{"type": kind, "button": 0} for kind in ("pointerDown", "pointerUp")]
        self._perform("pointer", [{"type": "pointerMove", **place}, *click * count])

    def type(self, text: str) -> None:
        kinds = ("keyDown", "keyUp")
        self._perform("key", [{"type": kind, "value": key} for key in text for kind in kinds])

    def _perform(self, device: str, actions: list[dict[str, Any]]) -> None:
        source = {"type": device, "id": device, "actions": actions}
        self.call("input.performActions", actions=[source])

    def choose_files(self, field: str, *files: Path) -> None:
        """Fill in a file input, as the browser's file picker does."""
        element = {"sharedId": self.evaluate(field)["sharedId"]}
        self.call("input.setFiles", element=element, files=[str(file) for file in files])

    @contextlib.contextmanager
    def loading(self) -> Iterator[None]:
        """After the block, wait until a new page has loaded."""
        load = "browsingContext.load"
        wanted = {"events": [load], "contexts": [self._context]}
        subscription = self._firefox.call("session.subscribe", **wanted)["subscription"]
        before = len(self._firefox.received(load))
        yield
        wait_until(lambda: len(self._firefox.received(load)) > before)
        self._firefox.call("session.unsubscribe", subscriptions=[subscription])


@contextlib.contextmanager
def running_firefox(profile: Path) -> Iterator[Firefox]:
    """Run Firefox with an empty profile directory, or skip the test if it is not installed."""
    if FIREFOX is None:
        pytest.skip("Firefox is not installed")
    downloads = profile / "downloads"
    downloads.mkdir()
    preferences = PREFERENCES | {"browser.download.dir": str(downloads)}
    lines = [f'user_pref("{name}", {json.dumps(value)});\n' for name, value in preferences.items()]
    (profile / "user.js").write_text("".join(lines))
    port = reserve_port()
    command = [FIREFOX, "--headless", "--profile", profile, f"--remote-debugging-port={port}"]
    folders = dict.fromkeys(("HOME", "TMPDIR", "XDG_CONFIG_HOME", "XDG_CACHE_HOME"), str(profile))
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    with running_program(command, env=os.environ | folders, **quiet):
        wait_until((profile / "WebDriverBiDiServer.json").exists, seconds=90)
        with contextlib.closing(WebSocket(port, "/session")) as connection:
            yield Firefox(connection, downloads)
