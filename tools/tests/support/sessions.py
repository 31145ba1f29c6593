"""Temporary credentials for the tests' own client."""

import contextlib
import json

from fuzz.messages import sts_call
from fuzz.rounds import Sender, session_of
from support.client import Answer, Client


def request_session(port: int, credential: tuple[str, str, str], policy: dict | None) -> Answer:
    """Call AssumeRole on zs3 or MinIO."""
    fields = {"Action": "AssumeRole", "Version": "2011-06-15"}
    if policy:
        fields["Policy"] = json.dumps(policy)
    with contextlib.closing(Sender(port)) as sender:
        return sender.send(sts_call(fields, credential).to_message())


class SessionClient(Client):
    """A client whose credential has a session token in place of the role."""

    def signed_head(self, method, path, query="", headers=None, *more, **named):
        headers = {**(headers or {}), "x-amz-security-token": self.credential[0]}
        return super().signed_head(method, path, query, headers, *more, **named)


def assume_role(s3: Client, policy: dict | None = None) -> SessionClient:
    """Return a client with temporary credentials of the user of `s3`."""
    answer = request_session(s3.ports[0], s3.credential, policy).ok()
    return SessionClient(s3.ports, s3.bucket, session_of(answer))
