"""Cut the power just after acknowledged changes, and compare what clients see before and after.

Each change has its own dataset, because a later flush would save the earlier changes too.
"""

import contextlib
import json
import os
from collections.abc import Callable
from pathlib import Path

import zs3
from nas_check.inside import LOCKING, VERSIONING, Site, shell

EXPECTED = Path("/tank/notes/expected")
# ZFS saves a whole pool every 5 seconds, or once enough has been written. Postpone that.
POSTPONE = """
cd /sys/module/zfs/parameters
echo 3600 > zfs_txg_timeout
echo 1000000000 > zfs_dirty_data_max
"""
HEADERS = ("etag", "content-type", "x-amz-meta-owner", "x-amz-object-lock-legal-hold")
TAGS = "<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>"
METADATA = {"content-type": "text/csv", "x-amz-meta-owner": "accounts", "x-amz-acl": "private"}
HOLD = {"x-amz-object-lock-legal-hold": "ON"}


def upload_part(site: Site) -> None:
    upload_id = site.request("GET", "/plain?uploads").all("UploadId")[0]
    site.request("PUT", f"/plain/parts?partNumber=1&uploadId={upload_id}", "p" * 5 * 2**20)


CHANGES: dict[str, Callable[[Site], object]] = {
    "upload": lambda site: site.request("PUT", "/plain/key", "new", METADATA),
    "held-upload": lambda site: site.request("PUT", "/locked/key", "new", METADATA | HOLD),
    "acl": lambda site: site.request("PUT", "/plain/key?acl", "", {"x-amz-acl": "private"}),
    "legal-hold": lambda site: site.request(
        "PUT", "/locked/key?legal-hold", "<LegalHold><Status>ON</Status></LegalHold>"
    ),
    "tags": lambda site: site.request("PUT", "/plain/key?tagging", TAGS),
    "part": upload_part,
    "delete-marker": lambda site: site.request("DELETE", "/locked/copied-in"),
}


def create_settings() -> dict[str, bool]:
    """Create a dataset for each setting. Return their names, and whether they must lose nothing."""
    logs_sa = "zilsaxattr" in shell("zpool get all tank")  # since OpenZFS 2.2
    shell("zfs create tank/default")
    for value in ("dir", "sa", "off"):
        shell(f"zfs create -o xattr={value} tank/{value}")
    for name in ("dir-in-time", "dir-too-late"):  # before or after the first objects are stored
        shell(f"zfs create -o xattr=sa tank/{name}")
    settings = dict.fromkeys(["tank/default", "tank/dir", "tank/off", "tank/dir-in-time"], True)
    settings |= dict.fromkeys(["tank/sa", "tank/dir-too-late"], logs_sa)
    if logs_sa:
        for pool, partition in (("old-pool", 2), ("upgraded-pool", 3)):
            shell(f"zpool create -o feature@zilsaxattr=disabled {pool} /dev/vda{partition}")
            shell(f"zfs create -o xattr=sa {pool}/sa")
        settings |= {"old-pool/sa": False, "upgraded-pool/sa": True}
    return settings


def prepare(dataset: str) -> Site:
    """Create a dataset with two buckets of public objects, and return its server."""
    shell(f"zfs create {dataset}")
    site = Site(f"/{dataset}")
    if "dir-in-time" in dataset:
        shell(f"zfs set xattr=dir {dataset}")
    for bucket in ("plain", "locked"):
        site.request("PUT", f"/{bucket}")
    site.request("PUT", "/locked?versioning", VERSIONING)
    site.request("PUT", "/locked?object-lock", LOCKING)
    for bucket in ("plain", "locked"):
        site.request("PUT", f"/{bucket}/key", "old", {"x-amz-acl": "public-read"})
    site.request("POST", "/plain/parts?uploads")
    if "dir-too-late" in dataset:
        shell(f"zfs set xattr=dir {dataset}")
    Path(f"/{dataset}/locked/copied-in").write_text("another program's file")
    return site


def observe(site: Site) -> list[object]:
    """Return what clients see of everything that CHANGES affect, and the versions' metadata."""
    seen: list[object] = []
    for path in ("/plain/key", "/locked/key", "/locked/copied-in?versionId=null"):
        reply = site.send("GET", path)
        seen += [reply.status, reply.status == 200 and reply.text, *map(reply.headers.get, HEADERS)]
        seen.append(site.send("GET", path, credential=None).status)
    seen.append(site.send("GET", "/plain/key?tagging").all("Value"))
    seen.append(site.send("GET", "/locked?versions").all("VersionId"))
    for upload_id in site.send("GET", "/plain?uploads").all("UploadId"):
        seen.append(site.send("GET", f"/plain/parts?uploadId={upload_id}").all("ETag"))
    for saved in sorted(Path(site.data_dir).glob(".versions/**/*")):
        with contextlib.suppress(OSError):  # a directory, a delete marker, or xattr=off
            seen.append(os.getxattr(saved, zs3.XATTR).decode())
    return seen


def open_transactions() -> list[str]:
    """Return the number of each pool's newest transaction group."""
    tables = sorted(Path("/proc/spl/kstat/zfs").glob("*/txgs"))
    return [table.read_text().splitlines()[-1].split()[0] for table in tables]


def change_and_cut() -> None:
    """Make the changes, record what clients see, and cut the power."""
    shell(POSTPONE)
    shell("zfs create tank/notes")
    settings = create_settings()
    sites = {(name, change): prepare(f"{name}/{change}") for name in settings for change in CHANGES}
    if "upgraded-pool/sa" in settings:
        shell("zpool set feature@zilsaxattr=enabled upgraded-pool")
    # The first flush of a dataset with new settings saves the whole pool.
    for directory in [EXPECTED.parent, *(site.data_dir for site in sites.values())]:
        zs3.save(f"{directory}/.first", "", zs3.sync)
    before = {place: observe(site) for place, site in sites.items()}
    shell("zpool sync")
    transactions = open_transactions()
    expected = {}
    for (name, change), site in sites.items():
        CHANGES[change](site)
        expected[site.data_dir] = observe(site)
        if expected[site.data_dir] == before[name, change]:
            raise RuntimeError(f"{change} has changed nothing in {name}")
        if open_transactions() != transactions:
            raise RuntimeError(f"ZFS has saved a whole pool during {change} in {name}")
    zs3.save(str(EXPECTED), json.dumps([settings, expected]), zs3.sync)
    if open_transactions() != transactions:
        raise RuntimeError("ZFS has saved a whole pool, so a power cut would prove nothing")
    shell("power-cut")


def run() -> bool:
    """Print what each setting has lost. Return whether the safe settings have lost nothing."""
    if os.environ["BOOT"] == "1":
        change_and_cut()
    settings, expected = json.loads(EXPECTED.read_text())
    has_passed = True
    for name, is_safe in settings.items():
        paths = {change: f"/{name}/{change}" for change in CHANGES}
        lost = [change for change, path in paths.items() if observe(Site(path)) != expected[path]]
        verdict = "ok" if not lost else "FAILED" if is_safe else "known limit"
        print(f"{verdict:12}{name:18}lost: {', '.join(lost) or 'nothing'}")
        has_passed &= verdict != "FAILED"
    return has_passed
