"""Helpers for tests that call a permission check or a guard directly, without a server."""

from urllib.parse import parse_qsl

import zs3


def request_by(role, query="", **fields):
    """Return a request for the bucket by a role or, for "", by an anonymous client."""
    usual = {
        "method": "GET",
        "path": "/",
        "headers": {},
        "settings": zs3.Settings({}, zs3.API),
        "bucket": "bucket",
    }
    request = zs3.Request(raw_query=query, query=dict(parse_qsl(query)), **usual | fields)
    request.credential = zs3.Credential(role, "KEY", "secret") if role else zs3.ANYONE
    return request


def denying(action):
    """Return the steps of a request that may do anything else."""
    return {zs3.DECIDED: [lambda _store, _request, asked: asked != action]}
