"""The kinds of bucket, the identities and the other clients with which each action is tried."""

import base64
import hashlib
import json
from collections.abc import Callable
from pathlib import Path

import zs3
from support.client import Client
from support.presets import add_key
from support.public_buckets import public_policy, publish_as_1_21
from support.signatures import ADMIN, READER, WRITER
from support.users import Admin, allow, deny, keys_of

# --- Buckets ---

KINDS = (
    "plain", "public", "private files", "versioned", "suspended", "locked", "evicting",
    "another tool", "blocked", "public files", "public policy",
)  # fmt: skip
# In these kinds, a lifecycle rule is due for the deleted file gone, whose only version is null.
EXPIRED = ("expired", "expired and suspended", "past date")
AGE_DAYS = {"expired": 35, "expired and suspended": 35}  # how far the server's clock has moved
THIRTY_DAYS = "<Days>30</Days>"
PAST_DATE = "<Date>2020-01-01T00:00:00Z</Date>"
UNVERSIONED = ("plain", "public", "evicting", "blocked")
EVICT = "docs=1M"
EVICTING_FILE_BYTES = 230_000  # the bucket has room for the four files outside f/, and no more
OWN_RULE = """<Rule><ID>old-versions</ID><Filter/><Status>Enabled</Status>
    <Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>
    <NoncurrentVersionExpiration><NoncurrentDays>2555</NoncurrentDays></NoncurrentVersionExpiration>
    </Rule>"""
EDITED_RULE = OWN_RULE.replace("<Filter/>", "<Filter><Prefix>open/</Prefix></Filter>")
EXPIRING_RULE = """<Rule><ID>short</ID><Filter><Prefix>open/</Prefix></Filter>
    <Status>Enabled</Status><Expiration><Days>3</Days></Expiration></Rule>"""
PUBLIC_STATEMENT = allow("GetObject", "docs/open/*") | {"Principal": "*"}
OTHER_STATEMENTS = [
    each | {"Principal": "*"}
    for each in (
        allow("GetObject PutObject", "docs/${aws:username}/*"),
        allow("ListBucket", "docs", StringLike={"s3:prefix": "${aws:username}/*"}),
        allow("GetObject", "docs/z", IpAddress={"aws:SourceIp": "192.0.2.0/24"}),
        deny("DeleteObject DeleteObjectVersion", "docs/f/2"),
        deny("DeleteBucket", "docs"),
    )
]


def configure(root: Client, setting: str, root_element: str, text: str) -> None:
    body = f"<{root_element}>{text}</{root_element}>".encode()
    root.on_bucket("PUT", setting, body, content_md5(body)).ok()


def content_md5(body: bytes) -> dict[str, str]:
    return {"content-md5": base64.b64encode(hashlib.md5(body).digest()).decode()}


def set_versioning(root: Client, state: str) -> None:
    configure(root, "versioning", "VersioningConfiguration", f"<Status>{state}</Status>")


def set_rules(root: Client, *rules: str) -> None:
    configure(root, "lifecycle", "LifecycleConfiguration", "".join(rules))


def expiry_rule(prefix: str, expiration: str) -> str:
    return f"""<Rule><Filter><Prefix>{prefix}</Prefix></Filter><Status>Enabled</Status>
        <Expiration>{expiration}</Expiration></Rule>"""


def set_policy(root: Client, *statements: dict) -> None:
    policy = {"Version": "2012-10-17", "Statement": statements}
    root.on_bucket("PUT", "policy", json.dumps(policy).encode()).ok()


def publish(root: Client, bucket: str = "docs") -> None:
    """Give a bucket the public ACL of 1.21.0, which its files inherit."""
    publish_as_1_21(json.loads(root.request("GET", "/_zs3/status").body)["data_dir"], bucket)


def padded(content: str, kind: str) -> bytes:
    return content.encode().ljust(EVICTING_FILE_BYTES if kind == "evicting" else 0)


def fill_bucket(root: Client, kind: str, advance: Callable | None) -> None:
    """Store the files a, f/1, f/2, open/x, y and z, and with versioning an older a, and gone."""
    own = {
        "private files": {"x_amz_acl": "private"},
        "public files": {"x_amz_acl": "public-read"},
        "locked": {"x_amz_object_lock_legal_hold": "ON"},
        "another tool": {"x_amz_tagging": "team=a", "cache_control": "max-age=9"},
    }.get(kind, {})

    def put(key: str, content: str, **headers: str) -> None:
        body = content.encode() if key.startswith("f/") else padded(content, kind)
        root.put(key, body, **headers, content_md5=content_md5(body)["content-md5"]).ok()

    if kind == "suspended":
        put("a", "a from before versioning")
    if kind in EXPIRED:
        put("gone", "gone")
    if kind not in UNVERSIONED:
        set_versioning(root, "Enabled")
        older = {"versioned": {"x_amz_acl": "public-read"}, "public files": {}}.get(kind, own)
        put("a", "old a", **older)
    if kind not in UNVERSIONED + EXPIRED:
        put("gone", "gone", **own)
    if kind in AGE_DAYS:
        advance(days=AGE_DAYS[kind])
    for key in ("a", "f/1", "f/2"):
        put(key, key, **own)
    for key in ("open/x", "y", "z"):
        put(key, key)
    root.put("f/", x_amz_meta_color="red").ok()
    if kind == "suspended":
        set_versioning(root, "Suspended")
    if kind not in UNVERSIONED:
        root.delete("gone").ok()
    if kind in ("expired and suspended", "past date"):
        set_versioning(root, "Suspended")


def create_buckets(root: Client, kind: str, advance: Callable | None) -> None:
    """Create the bucket docs, which is of this kind, and the public bucket site."""
    lock = {"x-amz-bucket-object-lock-enabled": "true"} if kind == "locked" else {}
    root.on_bucket("PUT", headers=lock).ok()
    root.on_bucket("PUT", bucket="site").ok()
    publish(root, "site")
    fill_bucket(root, kind, advance)
    if kind in ("public", "private files", "locked"):
        publish(root)
    elif kind == "public policy":
        root.on_bucket("PUT", "policy", public_policy("docs").encode()).ok()
    elif kind == "versioned":
        set_rules(root, OWN_RULE)
    elif kind == "another tool":
        set_rules(root, EDITED_RULE, EXPIRING_RULE)
        set_policy(root, PUBLIC_STATEMENT, *OTHER_STATEMENTS)
    elif kind in AGE_DAYS:
        set_rules(root, expiry_rule("", THIRTY_DAYS))
    elif kind == "past date":
        set_rules(root, expiry_rule("gone", PAST_DATE), expiry_rule("new", PAST_DATE))
    elif kind == "blocked":
        text = "<IgnorePublicAcls>true</IgnorePublicAcls>"
        text += "<RestrictPublicBuckets>true</RestrictPublicBuckets>"
        configure(root, "publicAccessBlock", "PublicAccessBlockConfiguration", text)


# --- Identities ---

ROLES = {"admin": ADMIN, "writer": WRITER, "reader": READER}
PRESETS = ("read-write", "read-only", "append-only", "append-only-object-lock")
EVERYWHERE = "docs docs/* site site/*"
POLICIES = {
    "no-delete": [allow("ListBucket GetObject PutObject GetBucketVersioning", EVERYWHERE)],
    "no-read": [allow("ListBucket PutObject DeleteObject", EVERYWHERE)],
    "half-admin": [
        allow("*"),
        deny("PutLifecycleConfiguration DeleteObject", "docs docs/f/2 fresh"),
    ],
}
IDENTITIES = (*ROLES, *PRESETS, *POLICIES)


def create_identity(root: Client, name: str) -> tuple[str, str, str]:
    """Return an identity's credentials. An append-only key enables versioning."""
    if name in PRESETS:
        return add_key(root, "app", buckets=["docs", "site"], preset=name).credential
    if name in POLICIES:
        Admin(root).add_user(name, *POLICIES[name])
        return keys_of(name)
    return ROLES[name]


# --- Other clients, which act while a list or a dialog is open ---

RIVAL_CONTENT = "written by another client"


def overwrite(root: Client, name: str) -> None:
    if name.startswith("fresh/"):
        root.request("PUT", "/fresh").ok()
    root.request("PUT", f"/{name}", body=RIVAL_CONTENT.encode()).ok()


def roll_back(root: Client, name: str) -> None:
    """Remove a file's latest version or delete marker."""
    version = root.request("HEAD", f"/{name}").headers.get("x-amz-version-id", "null")
    root.request("DELETE", f"/{name}", {"versionId": version})


def reconfigure(root: Client, name: str) -> None:
    set_rules(root, OWN_RULE, EXPIRING_RULE)
    set_policy(root, PUBLIC_STATEMENT, *OTHER_STATEMENTS)


# What another client does to the target of an action -> the kinds of bucket in which it does so.
RIVALS = {
    "overwrites": (overwrite, ("plain", "suspended")),
    "rolls back": (roll_back, ("versioned",)),
    "publishes": (lambda root, name: publish(root), ("versioned",)),
    "suspends": (lambda root, name: set_versioning(root, "Suspended"), ("versioned",)),
    "reconfigures": (reconfigure, ("versioned",)),
}


def copy_in(server: zs3.RunningServer, folder: str, count: int) -> None:
    """Create empty files, named 0000 and so on, in a folder of the bucket docs."""
    path = Path(server.data_dir, "docs", folder)
    path.mkdir(exist_ok=True)
    for number in range(count):
        (path / f"{number:04}").touch()
