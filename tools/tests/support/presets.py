"""Creates access keys through the route of `zs3 users` and the web console."""

import json

from support.client import Answer, Client

USERS_PATH = "/_zs3/users"


def request_key(admin: Client, name: object, **fields: object) -> Answer:
    """Ask for a key, which by default may read and write the bucket photos."""
    body = {"access_key": name, "buckets": ["photos"], "preset": "read-write"} | fields
    return admin.request("POST", USERS_PATH, body=json.dumps(body).encode())


def add_key(admin: Client, name: str, **fields: object) -> Client:
    """Create a key, and return its client for the bucket photos."""
    secret = json.loads(request_key(admin, name, **fields).ok().body)["secret_key"]
    return Client(admin.ports, "photos", ("user", name, secret))


def stored_keys(admin: Client) -> dict[str, dict]:
    """Return the description of each stored access key."""
    keys = json.loads(admin.request("GET", USERS_PATH).ok().body)["keys"]
    return {key["access_key"]: key for key in keys}
