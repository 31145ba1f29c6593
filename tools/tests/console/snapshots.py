"""What a server stores, and what an anonymous client can read of it."""

import json
import math
import re
import xml.etree.ElementTree as ET
from dataclasses import dataclass, field
from email.utils import parsedate_to_datetime

from support.client import Client

SETTINGS = ("versioning", "lifecycle", "policy", "acl", "publicAccessBlock", "object-lock")


@dataclass(frozen=True)
class Version:
    """A version of a file. Every upload in a scenario has a content of its own."""

    content: str  # "" for a delete marker
    id: str
    is_public: bool = field(default=False, compare=False)
    metadata: frozenset = frozenset()  # including its headers and the number of its tags
    is_locked: bool = False
    expiry: float = field(default=math.inf, compare=False)


@dataclass
class Snapshot:
    histories: dict[str, list[Version]]  # by BUCKET/KEY, newest first
    settings: dict[tuple[str, str], str]  # by bucket and sub-resource
    listable: set[str]  # the buckets that an anonymous client can list

    def buckets(self) -> set[str]:
        return {bucket for bucket, _ in self.settings}

    def current(self, name: str) -> Version | None:
        latest = self.histories.get(name, [None])[0]
        return latest if latest and latest.content else None

    def content(self, name: str) -> str | None:
        return version.content if (version := self.current(name)) else None

    def versions(self) -> list[Version]:
        return [each for history in self.histories.values() for each in history if each.content]

    def contents(self) -> set[str]:
        return {version.content for version in self.versions()}

    def public_contents(self) -> set[str]:
        return {version.content for version in self.versions() if version.is_public}

    def current_versions(self) -> dict[str, Version]:
        return {name: version for name in self.histories if (version := self.current(name))}

    def statements(self, bucket: str) -> list[dict]:
        return json.loads(self.settings.get((bucket, "policy")) or "{}").get("Statement", [])

    def rules(self, bucket: str) -> list[str]:
        return re.findall("<Rule>.*?</Rule>", self.settings.get((bucket, "lifecycle"), ""), re.S)


def read_version(root: Client, name: str, version_id: str, is_latest: bool) -> Version:
    query = "" if is_latest else f"versionId={version_id}"
    response = root.request("GET", f"/{name}", query).ok()
    headers = response.headers
    kept = ("x-amz-meta-", "x-amz-tagging-count", "cache-control")
    date = re.search('expiry-date="(.*?)"', headers.get("x-amz-expiration", ""))
    return Version(
        content=response.body.decode().strip() or f"the folder {name}",
        id=version_id,
        is_public=root.unsigned("HEAD", f"/{name}?{query}".rstrip("?")).status == 200,
        metadata=frozenset(item for item in headers.items() if item[0].startswith(kept)),
        is_locked=headers.get("x-amz-object-lock-legal-hold") == "ON",
        expiry=parsedate_to_datetime(date[1]).timestamp() if date else math.inf,
    )


def take_snapshot(root: Client) -> Snapshot:
    snapshot = Snapshot({}, {}, set())
    for bucket in [node.text for node in ET.fromstring(root.service().body).iterfind(".//{*}Name")]:
        for name in SETTINGS:
            response = root.request("GET", f"/{bucket}", {name: ""})
            snapshot.settings[bucket, name] = response.body.decode() * (response.status == 200)
        if root.unsigned("GET", f"/{bucket}").status == 200:
            snapshot.listable.add(bucket)
        listing = ET.fromstring(root.request("GET", f"/{bucket}", {"versions": ""}).ok().body)
        for node in listing.iterfind("*[{*}Key]"):
            name = f"{bucket}/{node.findtext('{*}Key')}"
            version = Version("", node.findtext("{*}VersionId"))
            if node.tag.endswith("Version"):
                version = read_version(
                    root, name, version.id, node.findtext("{*}IsLatest") == "true"
                )
            snapshot.histories.setdefault(name, []).append(version)
    return snapshot
