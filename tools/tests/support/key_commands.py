"""Runs `zs3 users` in the test's process, and signs in with the keys that it hands out."""

import contextlib
import io
import json
from pathlib import Path
from typing import NamedTuple

import zs3
from support.client import Client


class Result(NamedTuple):
    status: int
    output: str
    messages: str

    def ok(self) -> Result:
        assert self.status == 0, self.messages
        return self

    def json(self) -> dict:
        return json.loads(self.ok().output)


def users(port: int, *arguments: object) -> Result:
    """Run `zs3 users` with the default credentials."""
    output = io.StringIO()
    messages = io.StringIO()
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(messages):
        try:
            status = zs3.main(["users", *map(str, arguments), f"--port={port}"])
        except SystemExit as error:
            status = error.code
    return Result(status, output.getvalue(), messages.getvalue())


def listed(port: int) -> dict[str, dict]:
    """Return what `zs3 users list --json` says about each key."""
    return {key["access_key"]: key for key in users(port, "list", "--json").json()["keys"]}


def new_key(port: int, name: str, *options: str) -> tuple[str, str, str]:
    """Add a key, by default for the bucket photos, and return its credentials."""
    added = users(port, "add", name, *(options or ["--bucket=photos"]), "--json")
    return "user", name, added.json()["secret_key"]


def rotated(port: int, name: str) -> tuple[str, str, str]:
    """Rotate a key, and return its new credentials."""
    return "user", name, users(port, "rotate", name, "--json").json()["secret_key"]


def key_in(path: Path) -> tuple[str, str, str]:
    """Return the credentials in a plain env file."""
    variables = dict(line.split("=", 1) for line in path.read_text().splitlines())
    return "user", variables["AWS_ACCESS_KEY_ID"], variables["AWS_SECRET_ACCESS_KEY"]


def outcome(port: int, credential: tuple, bucket: str = "photos", key: str = "") -> str:
    """List a bucket, or upload a key. Return "ok", or the error's code."""
    with contextlib.closing(Client([port], bucket, credential)) as s3:
        answer = s3.put(key) if key else s3.on_bucket("GET")
    return "ok" if answer.status == 200 else answer.error
