"""The lone file's guards for slow uploads, missing disks and the default credentials."""

import os
import struct
import time

import pytest

import zs3
from support.checksums import md5_hex
from support.servers import ACL, Server, lone_server, wait_until
from support.writes import LARGE_PART, LOCKABLE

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


def test_only_a_page_from_cors_origin_may_read_a_response(data, closing):
    with lone_server(ACL, "--bucket=photos", "--cors-origin=http://a.test", data=data) as server:
        s3 = closing(server.client("photos"))
        for origin, status, allowed in ("http://a.test", 200, True), ("http://b.test", 403, False):
            headers = {"origin": origin, "access-control-request-method": "PUT"}
            preflight = s3.unsigned("OPTIONS", "/photos/k", headers)
            assert preflight.status == status
            for answer in preflight, s3.put("k", origin=origin).ok():
                shown = answer.headers.get("access-control-allow-origin")
                assert shown == (origin if allowed else None)


def test_a_part_that_only_the_full_server_can_read_is_never_taken_for_an_empty_part(data, closing):
    with Server(ACL, "--bucket=photos", data=data) as full:
        s3 = closing(full.client("photos"))
        s3.put("k", b"old").ok()
        upload = s3.create_upload("k")
        s3.put_part("k", upload, 1, LARGE_PART).ok()
    with lone_server(ACL, data=data) as lone:
        s3 = closing(lone.client("photos"))
        assert s3.get("k", {"uploadId": upload}).ok().texts("Part/ETag") == []
        assert s3.complete("k", upload, [(1, md5_hex(b""))]).error == "InvalidPart"
        s3.complete("k", upload, [(1, s3.put_part("k", upload, 1, LARGE_PART).ok().etag)]).ok()
        assert s3.get("k").body == LARGE_PART


def test_a_bucket_whose_disk_is_not_mounted_is_refused(data, monkeypatch):
    (data / "photos").mkdir(parents=True)
    (data.parent / "fstab").write_text(f"/dev/sdb1 {data}/photos ext4 defaults 0 0\n")
    monkeypatch.setattr(zs3, "FSTAB", str(data.parent / "fstab"))
    with pytest.raises(OSError, match="a disk of its own"):
        zs3.open_lone_store(zs3.read_lone_options([f"--data-dir={data}"]))


def test_a_locked_directory_is_refused_after_its_name_has_been_given_away(data, run, closing):
    with Server(ACL, "--extension=object-lock", data=data) as full:
        s3 = closing(full.client("locked"))
        s3.on_bucket("PUT", headers=LOCKABLE).ok()
        (data / "locked").rename(data / "other")
        s3.on_bucket("PUT").ok()
    assert "The bucket other has Object Lock" in run().stderr


def acl_for(user):
    """Return a POSIX ACL that lets another user read; see acl(5)."""
    entries = (1, 7, -1), (2, 5, user), (4, 5, -1), (16, 5, -1), (32, 0, -1)
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *each) for each in entries)


def test_an_overwrite_does_not_open_a_private_file_through_an_inherited_acl(data, closing):
    data.mkdir()
    os.setxattr(data, zs3.DEFAULT_ACL, acl_for(4321))
    with lone_server(ACL, "--bucket=photos", data=data) as server:
        s3 = closing(server.client("photos"))
        s3.put("k").ok()
        os.removexattr(data / "photos/k", zs3.ACCESS_ACL)
        os.chmod(data / "photos/k", 0o640)
        s3.put("k", b"new").ok()
    assert (data / "photos/k").stat().st_mode & 0o777 == 0o600


def test_an_empty_credentials_variable_does_not_replace_minios_with_the_defaults(run):
    done = run(ZS3_ACL_FILE="", MINIO_ROOT_USER="owner", MINIO_ROOT_PASSWORD="long secret")
    assert done.returncode == 2 and "MINIO_ROOT_" in done.stderr


def test_a_bucket_with_its_own_default_acl_is_refused(data, run):
    (data / "photos").mkdir(parents=True)
    os.setxattr(data / "photos", zs3.DEFAULT_ACL, acl_for(1000))
    assert "default ACL" in run().stderr
    os.setxattr(data, zs3.DEFAULT_ACL, acl_for(4321))
    assert "default ACL" in run().stderr
    os.setxattr(data, zs3.DEFAULT_ACL, acl_for(1000))  # now temporary files get it too
    with lone_server(data=data) as server:
        assert server.healthy()


def test_an_overwrite_keeps_a_files_group_readers_and_its_owner(data, closing):
    owner = (4321, 4321) if os.geteuid() == 0 else (os.geteuid(), os.getegid())
    with lone_server(ACL, "--bucket=photos", data=data) as server:
        s3 = closing(server.client("photos"))
        s3.put("k").ok()
        os.chmod(data / "photos/k", 0o640)
        os.chown(data / "photos/k", *owner)
        s3.put("k", b"new").ok()
    status = (data / "photos/k").stat()
    assert (status.st_mode & 0o777, status.st_uid, status.st_gid) == (0o640, *owner)


def test_what_asks_for_nothing_stops_nothing(data):
    data.mkdir()
    (data / "app.log").symlink_to(__file__)
    variables = {"ZS3_WORKERS": "1", "ZS3_READ_ONLY": "false", "MINIO_ROOT_USER": "unused"}
    with lone_server(ACL, "--workers=1", "--no-page", data=data, environment=variables) as server:
        assert server.healthy()


@pytest.mark.parametrize("word", ["name=", "port=tcp://10.0.0.1"])
def test_a_stray_argument_is_not_taken_for_an_empty_variable(word):
    with pytest.raises(ValueError, match="does not support such an argument"):
        zs3.read_lone_options([word])


def test_a_second_server_on_a_network_file_system_is_refused(data, monkeypatch):
    monkeypatch.setattr(zs3, "is_on_network", lambda root: True)
    with lone_server(data=data), pytest.raises(OSError, match="another server"):
        zs3.open_lone_store(zs3.read_lone_options([f"--data-dir={data}"]))


def test_a_path_with_an_option_in_one_argument_creates_nothing(run, data):
    done = run(f"--data-dir={data} --bucket=photos")
    assert done.returncode == 2 and "separate arguments" in done.stderr
    assert os.listdir(data.parent) == ["app"]
