"""What a server should hold, and what clients see of a real server, in the same form."""

from __future__ import annotations

import hashlib
import html
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from nas_check.inside import Site

FILES = ("/plain/file", "/plain/a/b/c")  # these objects are stored at their own paths
PLAIN = (*FILES, "/plain/odd//key")
LOCKED = ("/locked/file", "/locked/a/b")
VERSIONED = (*LOCKED, "/history/file")
PATHS = (*PLAIN, *VERSIONED)
BUCKETS = ("history", "locked", "plain")
USER = ("camera", "the-secret-key-of-the-camera")

View = dict[str, object]  # facts by their descriptions


class Version(NamedTuple):
    """An object's version. A delete marker has only an ID."""

    id: str = "null"
    md5: str = ""
    etag: str = ""
    note: str = ""  # user metadata
    tags: tuple[str, ...] = ()
    is_public: bool = False
    is_held: bool = False
    is_retained: bool = False

    @property
    def is_locked(self) -> bool:
        return self.is_held or self.is_retained


def md5(text: str) -> str:
    return hashlib.md5(text.encode()).hexdigest()


def multipart_etag(etags: Sequence[str]) -> str:
    return f"{hashlib.md5(bytes.fromhex(''.join(etags))).hexdigest()}-{len(etags)}"


def completion(etags: Iterable[str]) -> str:
    """Return the body of CompleteMultipartUpload."""
    parts = "".join(
        f"<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"
        for number, etag in enumerate(etags, 1)
    )
    return f"<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>"


@dataclass
class Model:
    """The state that the acknowledged requests have led to. Versions are listed newest first."""

    versions: dict[str, list[Version]] = field(default_factory=lambda: {p: [] for p in PATHS})
    uploads: dict[str, list[str]] = field(default_factory=dict)  # the parts, by the object's path
    buckets: set[str] = field(default_factory=lambda: set(BUCKETS))
    private_files: set[str] = field(default_factory=set)  # those of FILES with mode 0600
    has_policy: bool = False  # it denies listing a prefix of `history`
    versioning: str = ""  # the status of `history`
    user_has_access: bool = False

    def current(self, path: str) -> Version | None:
        """Return the version that a GET finds."""
        return next((version for version in self.versions[path][:1] if version.etag), None)

    def remove(self, path: str, version_id: str = "null") -> None:
        self.versions[path] = [old for old in self.versions[path] if old.id != version_id]

    def add(self, path: str, version: Version) -> None:
        self.remove(path, version.id)
        self.versions[path].insert(0, version)

    def view(self) -> View:
        """Return what observe() should return."""
        view: View = {
            "buckets": sorted(self.buckets),
            "private files": {path for path in self.private_files if self.current(path)},
            "anonymous listing": 403 if self.has_policy else 200,
            "versioning": self.versioning,
            "user's access": self.user_has_access,
        }
        for path, versions in self.versions.items():
            for age, version in enumerate(versions):
                view[f"{path}, version {age}"] = version
                if version.is_locked:
                    view[f"{path}, deletion of version {age}"] = 403
            if not self.current(path):
                view[f"{path}, GET"] = 404
        for path, parts in self.uploads.items():
            view[f"{path}, parts"] = [*map(md5, parts)]
            if parts:
                view[f"{path}, joined parts"] = md5("".join(parts))
        return view


def unquoted(etag: str) -> str:
    return html.unescape(etag).strip('"')


def list_versions(site: Site, bucket: str) -> dict[str, list[Version]]:
    """Return the IDs and ETags of each object's versions."""
    found: dict[str, list[Version]] = {}
    text = site.request("GET", f"/{bucket}?versions").text
    for _, entry in re.findall(r"<(Version|DeleteMarker)>(.*?)</\1>", text):
        fields = dict(re.findall(r"<(\w+)>([^<]*)</", entry))
        version = Version(fields["VersionId"], etag=unquoted(fields.get("ETag", "")))
        found.setdefault(f"/{bucket}/{fields['Key']}", []).append(version)
    return found


def read_version(site: Site, path: str, listed: Version, is_current: bool) -> Version:
    """Read a version that is not a delete marker. Raises RuntimeError."""
    target = path if is_current else f"{path}?versionId={listed.id}"
    _, headers, text = site.request("GET", target)
    if unquoted(headers["etag"]) != listed.etag:
        raise RuntimeError(f"{target} has the ETag {headers['etag']}, but {listed.etag} is listed")
    tags = []
    if "x-amz-tagging-count" in headers:
        tags = site.request("GET", f"{path}?tagging&versionId={listed.id}").all("Value")
    return listed._replace(
        md5=md5(text),
        note=headers.get("x-amz-meta-note", ""),
        tags=tuple(tags),
        is_public=site.send("HEAD", target, credential=None).status == 200,
        is_held=headers.get("x-amz-object-lock-legal-hold") == "ON",
        is_retained="x-amz-object-lock-mode" in headers,
    )


def observe_object(site: Site, path: str, versions: list[Version]) -> View:
    """Read an object's versions, and try to delete the locked versions."""
    view: View = {}
    for age, listed in enumerate(versions):
        version = read_version(site, path, listed, age == 0) if listed.etag else listed
        view[f"{path}, version {age}"] = version
        if version.is_locked:
            reply = site.send("DELETE", f"{path}?versionId={version.id}")
            view[f"{path}, deletion of version {age}"] = reply.status
    if not (versions and versions[0].etag):
        view[f"{path}, GET"] = site.send("GET", path).status
    return view


def observe_uploads(site: Site, bucket: str) -> View:
    """Complete a bucket's multipart uploads, which is the only way to read their parts."""
    view: View = {}
    uploads = site.request("GET", f"/{bucket}?uploads")
    for key, upload_id in zip(uploads.all("Key"), uploads.all("UploadId"), strict=True):
        path = f"/{bucket}/{key}"
        target = f"{path}?uploadId={upload_id}"
        etags = [*map(unquoted, site.request("GET", target).all("ETag"))]
        view[f"{path}, parts"] = etags
        if etags:
            site.request("POST", target, completion(etags))
            view[f"{path}, joined parts"] = md5(site.request("GET", path).text)
    return view


def is_private(file: Path) -> bool:
    return file.exists() and not file.stat().st_mode & 0o077


def observe(site: Site) -> View:
    """Return what clients see. This completes the uploads. Raises RuntimeError."""
    view: View = {
        "buckets": site.request("GET", "/").all("Name"),
        "private files": {path for path in FILES if is_private(Path(site.data_dir + path))},
        "anonymous listing": site.send("GET", "/history?prefix=secret", credential=None).status,
        "versioning": "".join(site.request("GET", "/history?versioning").all("Status")),
        "user's access": site.send("HEAD", "/plain", credential=USER).status == 200,
    }
    listed: dict[str, list[Version]] = {path: [] for path in PATHS}
    for bucket in BUCKETS:
        listed |= list_versions(site, bucket)
    for path, versions in listed.items():
        view |= observe_object(site, path, versions)
    for bucket in BUCKETS:
        view |= observe_uploads(site, bucket)
    return view


def differences(found: View, allowed: Iterable[View]) -> list[str]:
    """Describe how a view differs from the closest allowed view."""

    def compare(wanted: View) -> list[str]:
        return [
            re.sub(r"\.{4,}", "...", f"{name}: {found.get(name)}, but expected {wanted.get(name)}")
            for name in sorted(found | wanted)
            if found.get(name) != wanted.get(name)
        ]

    return min(map(compare, allowed), key=len)
