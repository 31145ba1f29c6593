"""The forecast of GET ?zs3-usage is what the server then frees, day by day."""

import contextlib
import datetime
import random
import time
from pathlib import Path

import pytest

import zs3
from support.boto import raw_client
from support.checksums import md5_base64
from support.servers import ACL, Server
from support.usage import figures, folder_usage, noncurrent_days, set_rules
from support.versions import set_versioning

KEYS = "logs/a", "logs/b", "kept/c", "d"
RULES = (
    "<Filter><Prefix>logs/</Prefix></Filter><Expiration><Days>3</Days></Expiration>",
    f"<Filter><Prefix>logs/</Prefix></Filter>{noncurrent_days(2, newer=1)}",
    f"<Filter><ObjectSizeGreaterThan>700</ObjectSizeGreaterThan></Filter>{noncurrent_days(1)}",
    f"<Filter><Tag><Key>old</Key><Value>yes</Value></Tag></Filter>{noncurrent_days(4)}",
    "<Filter><Prefix>logs/</Prefix></Filter><AbortIncompleteMultipartUpload>"
    "<DaysAfterInitiation>2</DaysAfterInitiation></AbortIncompleteMultipartUpload>",
)
HISTORY_DAYS = 3
FORECAST_DAYS = 10


def change(s3, dice, now, kind):
    key = dice.choice(KEYS)
    body = bytes(dice.randrange(1, 1000))
    headers = {"x-amz-tagging": "old=yes"} if dice.random() < 0.3 else {}
    action = dice.choices(["put", "delete", "upload", "retain", "hold"], [8, 2, 1, 2, 1])[0]
    if action == "delete":
        s3.delete(key).ok()
        return
    if action == "upload":
        s3.put_part(key, s3.create_upload(key), 1, body).ok()
        return
    if kind == "locked" and action == "retain":
        # It ends after the time of day at which advance() adds a sweep of its own.
        until = now + datetime.timedelta(days=dice.randint(1, 8), hours=12)
        headers["x-amz-object-lock-mode"] = "COMPLIANCE"
        headers["x-amz-object-lock-retain-until-date"] = f"{until:%Y-%m-%dT%H:%M:%SZ}"
    if kind == "locked" and action == "hold":
        headers["x-amz-object-lock-legal-hold"] = "ON"
    s3.on_key("PUT", key, "", body, headers | {"content-md5": md5_base64(body)}).ok()


@pytest.mark.slow
@pytest.mark.heavy
def test_the_server_frees_on_each_day_what_it_has_forecast():
    dice = random.Random(1)
    with (
        zs3.start(extension="object-lock", upload_expiry="5d") as server,
        contextlib.ExitStack() as stack,
    ):
        now = server.advance(days=1, seconds=6 * 3600 - time.time() % 86400)  # far from midnight
        buckets = {}
        for kind in ("plain", "versioned", "suspended", "locked") * 5:
            s3 = stack.enter_context(contextlib.closing(raw_client(server, f"b-{len(buckets)}")))
            lock = {"x-amz-bucket-object-lock-enabled": "true"} if kind == "locked" else {}
            s3.on_bucket("PUT", headers=lock).ok()
            if kind != "plain":
                set_versioning(s3, "Enabled")
            set_rules(s3, *RULES[dice.randrange(2) :])
            Path(server.data_dir, s3.bucket, "logs").mkdir()
            Path(server.data_dir, s3.bucket, "logs/copied").write_bytes(bytes(11))
            buckets[s3] = kind
        for day in range(HISTORY_DAYS):
            now = server.advance(days=1)
            for s3, kind in buckets.items():
                if kind == "suspended" and day == HISTORY_DAYS - 1:
                    set_versioning(s3, "Suspended")
                for _ in range(8):
                    change(s3, dice, now, kind)
        before = {s3: folder_usage(s3, forecast="true") for s3 in buckets}
        for _ in range(FORECAST_DAYS):
            today = f"{server.advance(days=1, minutes=1):%Y-%m-%d}"
            for s3, usage in before.items():
                days = usage["forecast"]["days"]
                freed = sum(day["bytes"] for day in days if day["date"] <= today)
                left = folder_usage(s3)["total"]["bytes"]
                assert left == usage["total"]["bytes"] - freed, (s3.bucket, buckets[s3], today)
        for s3, usage in before.items():
            assert folder_usage(s3)["total"]["bytes"] == usage["forecast"]["kept"]["bytes"]


def test_a_copied_file_ages_from_the_sweep_that_will_find_it(disk):
    (disk.folder / "old").write_bytes(b"12345")
    set_rules(disk, "<Filter/><Expiration><Days>3</Days></Expiration>")
    earliest = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=5)
    [day] = folder_usage(disk, forecast="true")["forecast"]["days"]
    latest = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=5)
    assert day.pop("date") in (f"{earliest:%Y-%m-%d}", f"{latest:%Y-%m-%d}")
    assert day == figures([5])


@pytest.mark.parametrize(
    ("condition", "covers_all"),
    [
        ("<Prefix>logs/</Prefix>", True),
        ("<Prefix>logs/old/</Prefix>", False),
        ("<Tag><Key>old</Key><Value>yes</Value></Tag>", False),
        ("<ObjectSizeGreaterThan>700</ObjectSizeGreaterThan>", False),
    ],
)
def test_a_rule_for_some_versions_does_not_cover_a_folder(disk, condition, covers_all):
    set_rules(disk, f"<Filter>{condition}</Filter>{noncurrent_days(4)}")
    forecast = folder_usage(disk, "logs/", forecast="true")["forecast"]
    assert forecast["noncurrent_rule"] == covers_all


@pytest.mark.slow
def test_a_read_only_server_frees_nothing(tmp_path):
    with (
        Server(ACL, "--bucket=photos", data=tmp_path / "data") as server,
        contextlib.closing(server.client("photos")) as s3,
    ):
        set_rules(s3, "<Filter/><Expiration><Days>3</Days></Expiration>")
        s3.put("a", b"123").ok()
        s3.put_part("b", s3.create_upload("b"), 1, b"12").ok()
    with (
        Server(ACL, "--read-only", data=tmp_path / "data") as server,
        contextlib.closing(server.client("photos")) as s3,
    ):
        forecast = folder_usage(s3, forecast="true")["forecast"]
    assert (forecast["days"], forecast["kept"]) == ([], figures([3], uploads=[2]))
