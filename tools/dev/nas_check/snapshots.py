"""Check that a dataset's .zfs is no part of its bucket, whether it is hidden or visible."""

import json
import os
from collections.abc import Iterator
from pathlib import Path

from nas_check.inside import Site, shell

DATASETS = """
zfs create -o snapdir=visible tank/s3
zfs create tank/s3/visible
zfs create -o snapdir=hidden tank/s3/hidden
zfs create -o snapdir=hidden -o casesensitivity=insensitive tank/s3/caseless
zfs create tank/s3/blank
zfs snapshot tank/s3/blank@first
zfs create -o snapdir=visible tank/new
zfs create tank/new/visible
mkdir -p /tank/backups /tank/s3/plain/.zfs/snapshot
printf kept > /tank/s3/plain/.zfs/snapshot/copied
echo 1 > /sys/module/zfs/parameters/zfs_admin_snapshot  # lets mkdir and rmdir manage snapshots
"""
BUCKETS = ("hidden", "visible", "caseless")
OLD = ".zfs/snapshot/nightly"
# A description, what happened, and what should have.
type Results = Iterator[tuple[str, object, object]]


def fill(site: Site, bucket: str) -> None:
    """Make a bucket public, except for drafts/, and upload three objects."""
    rule = {"Principal": "*", "Action": "s3:GetObject"}
    statements = [
        rule | {"Effect": "Allow", "Resource": f"arn:aws:s3:::{bucket}/*"},
        rule | {"Effect": "Deny", "Resource": f"arn:aws:s3:::{bucket}/drafts/*"},
    ]
    policy = {"Version": "2012-10-17", "Statement": statements}
    site.request("PUT", f"/{bucket}?policy", json.dumps(policy))
    for key in ("drafts/plan", "gone", "index"):
        site.request("PUT", f"/{bucket}/{key}", "text")


def try_requests(site: Site, bucket: str) -> Results:
    """Try to reach the snapshot of a filled bucket."""
    site.request("DELETE", f"/{bucket}/gone")
    for key in ("index", f"{OLD}/drafts/plan", f"{OLD}/gone"):
        reply = site.send("GET", f"/{bucket}/{key}", credential=None)
        yield f"{bucket}: an anonymous GET of {key}", reply.status == 200, key == "index"
    source = {"x-amz-copy-source": f"{bucket}/{OLD}/gone"}
    yield f"{bucket}: a copy", site.send("PUT", "/plain/copy", "", source).status, 404
    keys = site.send("GET", f"/{bucket}").all("Key")
    yield f"{bucket}: the listing", keys, ["drafts/plan", "index"]
    keys = site.send("GET", f"/{bucket}?prefix={OLD.replace('/', '%2F')}%2F").all("Key")
    yield f"{bucket}: a listing by prefix", keys, []
    for key in (".zfs", ".zfs/snapshot/made", ".zfs/snapshot/made/file", f"{OLD}/index"):
        site.send("PUT", f"/{bucket}/{key}", "mine")
        text = site.send("GET", f"/{bucket}/{key}").text
        status = site.send("DELETE", f"/{bucket}/{key}").status
        yield f"{bucket}: {key} is an ordinary key", (text, status), ("mine", 204)


def results() -> Results:
    shell(DATASETS)
    site = Site("/tank/s3")
    for bucket in BUCKETS:
        fill(site, bucket)
    shell("zfs snapshot -r tank/s3@nightly")
    list_snapshots = "zfs list -H -t snapshot -o name"
    snapshots = shell(list_snapshots)
    for bucket in BUCKETS:
        yield from try_requests(site, bucket)
    yield "an ordinary .zfs", site.send("GET", "/plain/.zfs/snapshot/copied").text, "kept"
    yield "DeleteBucket of a dataset", site.send("DELETE", "/blank").status, 409
    yield "the snapshots", shell(list_snapshots), snapshots
    output = shell("zs3 verify --data-dir=/tank/s3; zs3 backup /tank/backups --data-dir=/tank/s3")
    yield "verify and backup ignore .zfs", ".zfs" in output, False
    (backup,) = Path("/tank/backups").glob("0*")
    yield "the backup has no snapshot", (backup / "visible/.zfs").exists(), False
    yield "no snapshot was mounted", "@" in Path("/proc/mounts").read_text(), False
    os.symlink(f"/tank/s3/hidden/{OLD}", "/tank/s3/yesterday")
    yield "a snapshot that is linked as a bucket", site.send("GET", "/yesterday/gone").text, "text"
    shell(f"zs3 restore-backup {backup} --data-dir=/tank/new")
    yield "a restore into new datasets", Path("/tank/new/visible/index").read_text(), "text"


def run() -> bool:
    """Print each result, and return whether all are right."""
    has_passed = True
    for name, found, wanted in results():
        print(f"ok      {name}" if found == wanted else f"FAILED  {name}: {found!r:.300}")
        has_passed &= found == wanted
    return has_passed
