"""A user's visit to the bucket docs, for tests of single rules."""

import json
from pathlib import Path
from typing import Any

from support.browser import Tab
from support.client import Client
from tools.tests.console import situations
from tools.tests.console.actions import User
from tools.tests.console.pages import open_console, settle


class Visit(User):
    """A user who has opened a place of the console."""

    def __init__(
        self, tab: Tab, root: Client, place: str, identity: str = "admin", proxy: str = ""
    ) -> None:
        self.said: list[str] = []
        super().__init__(tab, Path(), self.said.append)
        _, access, secret = situations.create_identity(root, identity)
        open_console(tab, f"http://{proxy or root.host}/#/{place}", access, secret)

    def upload(self, *names: str) -> None:
        self.tab.run(
            f"void upload({json.dumps(names)}.map(name => [name, new File(['new'], name)]))"
        )
        settle(self.tab)

    def rename(self, label: str, name: str) -> None:
        self.act_on(label, "Rename")
        self.type(name)
        self.click("Rename")

    def dialog(self) -> str:
        return self.tab.run("document.querySelector('dialog')?.innerText ?? ''")

    def dock(self) -> str:
        return self.tab.run("$('messages').innerText")

    def before_request(self, method: str, act: Any) -> None:
        """Have another client act after the checks, just before the first request of a method."""
        self.tab.run(f"""void (fetch = (fetch => async (target, options) => {{
            if (options.method === "{method}" && !window.goOn) {{
                await new Promise(resolve => window.goOn = resolve);
            }}
            return fetch(target, options);
        }})(fetch))""")
        self.tab.run("document.querySelector('dialog .row button').click()")
        self.tab.wait("Boolean(window.goOn)")
        act()
        self.tab.run("goOn()")
        settle(self.tab)


def is_public(root: Client, key: str) -> bool:
    return root.unsigned("GET", f"/docs/{key}").status == 200
