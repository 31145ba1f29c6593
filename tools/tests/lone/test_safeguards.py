"""The lone file's guards for slow uploads, missing disks and the default credentials."""

import os
import time

from support.servers import ACL, lone_server, wait_until

LOGGED_CLEANUPS = """
zs3.CLEANUP_SECONDS = 0.05
sweep = zs3.delete_idle_uploads
zs3.delete_idle_uploads = lambda *given: (sweep(*given), zs3.LOG.info("swept"))[0]
"""


def test_an_upload_that_began_long_ago_is_kept_while_its_last_part_is_recent(data, closing):
    options = ACL, "--bucket=photos", "--upload-expiry=1h"
    with lone_server(*options, data=data, change=LOGGED_CLEANUPS) as server:
        s3 = closing(server.client("photos"))
        upload = s3.create_upload("k")
        etag = s3.put_part("k", upload, 1, b"x").ok().etag
        os.utime(data / ".uploads/photos" / upload / "00000", (time.time() - 7200,) * 2)
        sweeps = server.log.count("swept")
        wait_until(lambda: server.log.count("swept") > sweeps + 3)
        s3.complete("k", upload, [(1, etag)]).ok()


def test_the_mount_point_of_a_buckets_missing_disk_is_not_served_as_an_empty_bucket(data, run):
    (data / "photos").mkdir(parents=True)
    (data / ".disks").mkdir()
    (data / ".disks/photos").write_text(f'{{"mount_point":"{data}/photos"}}')
    done = run()
    assert done.returncode == 1 and "photos has a link or a disk of its own" in done.stderr


def test_the_default_credentials_on_a_public_address_serve_no_web_page(data, closing):
    public = "zs3.is_loopback = lambda address: False"  # as with --host=0.0.0.0
    with lone_server("--bucket=photos", data=data, change=public) as server:
        s3 = closing(server.client("photos", ("admin", "minioadmin", "minioadmin")))
        s3.host = "rebound.example.com"
        s3.put("k").ok()  # an application may use any host name
        assert s3.delete("k", origin="http://rebound.example.com").error == "AccessDenied"
