"""A client for MinIO's admin API, and policies for the tests of the extension users."""

import json

from support.client import Answer, Client
from zs3_tools.extensions._users.admin import ADMIN_PATH, ROUTES
from zs3_tools.extensions._users.encryption import PBKDF2_AES, decrypt, encrypt

MC_HEADERS = {"user-agent": "MinIO (linux; amd64) madmin-go/3.0.70"}


def statement(effect: str, actions: str, resources: str = "*", **condition: dict) -> dict:
    """Return a statement. Spaces separate the actions and the resources, and `!` negates them."""
    names = [name if ":" in name else f"s3:{name}" for name in actions.lstrip("!").split()]
    arns = [f"arn:aws:s3:::{name}" for name in resources.lstrip("!").split()]
    return {
        "Effect": effect,
        "NotAction" if actions[0] == "!" else "Action": names,
        "NotResource" if resources[0] == "!" else "Resource": arns,
        **({"Condition": condition} if condition else {}),
    }


def allow(*patterns: str, **condition: dict) -> dict:
    return statement("Allow", *patterns, **condition)


def deny(*patterns: str, **condition: dict) -> dict:
    return statement("Deny", *patterns, **condition)


def policy(*statements: dict) -> dict:
    return {"Version": "2012-10-17", "Statement": list(statements)}


HOME_FOLDER = (
    allow("GetBucketLocation", "photos"),
    allow("ListBucket", "photos", StringLike={"s3:prefix": ["", "${aws:username}/*"]}),
    allow("GetObject PutObject DeleteObject", "photos/${aws:username}/*"),
)


def keys_of(name: str) -> tuple[str, str, str]:
    """Return the credentials that Admin gives a user or a service account."""
    return "user", name, f"{name}-secret-key"


def admin_body(path: str, data: bytes, secret: str) -> bytes:
    """Encrypt the body of a request, if its path needs that. PBKDF2 is the quickest."""
    route = ROUTES.get(path.removeprefix(ADMIN_PATH))
    return encrypt(secret, data, PBKDF2_AES) if data and route and route.is_encrypted else data


class Admin:
    """Sends the requests of `mc admin` to zs3 or MinIO, much faster than mc does."""

    def __init__(self, s3: Client) -> None:
        self.s3 = s3

    def call(self, route: str, body: object = b"", /, **query: str) -> Answer:
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        data = admin_body(route, data, self.s3.credential[2])
        return self.s3.request(ROUTES[route].method, ADMIN_PATH + route, query, data, MC_HEADERS)

    def read(self, route: str, /, **query: str):
        body = self.call(route, **query).ok().body
        is_encrypted = ROUTES[route].is_encrypted
        return json.loads(decrypt(self.s3.credential[2], body) if is_encrypted else body)

    def attach(self, name: str, **holder: str) -> None:
        [(kind, holder_name)] = holder.items()
        query = {"userOrGroup": holder_name, "isGroup": str(kind == "group").lower()}
        self.call("set-user-or-group-policy", policyName=name, **query).ok()

    def add_user(self, name: str, *statements: dict, built_in: str = "") -> Client:
        """Create a user with a policy of the same name, and return the user's client."""
        fields = {"secretKey": keys_of(name)[2], "status": "enabled"}
        self.call("add-user", fields, accessKey=name).ok()
        if statements:
            self.call("add-canned-policy", policy(*statements), name=name).ok()
        if statements or built_in:
            self.attach(built_in or name, user=name)
        return self.s3.using(keys_of(name))

    def add_service_account(self, name: str, parent: str = "", **fields: object) -> Client:
        keys = {"accessKey": name, "secretKey": keys_of(name)[2], "targetUser": parent}
        self.call("add-service-account", keys | fields).ok()
        return self.s3.using(keys_of(name))
