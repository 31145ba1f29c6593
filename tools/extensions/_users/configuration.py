"""The admin requests for the server's configuration, and for quotas.

zs3's configuration is in variables, but setup scripts send their requests even if nothing changes.
So a request succeeds if the server already does what it asks for, or else names the variable.
"""

import math
import re

from zs3 import LOG, Response, S3Error, Settings, parse_names, unquoted

from ..._minio.server.variables import OFF_WORDS, ON_WORDS, WEBHOOK, webhook_url
from ..._remote.event_rules import entry_for
from ...server.accounts import Accounts
from ...server.serving.status_report import status_report
from .._usage.quota import option_quota, quota_of
from .._usage.stored_quotas import store_quota
from .operations import Call, Json, check

SETTING = re.compile(r"""(\w+)=("[^"]*"|'[^']*'|\S*)""")
SUBSYSTEM = re.compile(r"(\w{1,40})(?::([\w.-]{1,80}))?((?:\s.*)?)", re.ASCII)
# Events always wait in the data directory, so it does not matter where MinIO would queue them.
WEBHOOK_SETTINGS = {"enable", "endpoint", "auth_token", "queue_dir", "queue_limit"}
REGION_SETTINGS = {"region": "name", "site": "region"}  # by subsystem
ABSENT_FEATURES = re.compile(r"(audit|identity|lambda|logger|notify)_\w+|callhome|compression")


def not_in_effect(advice: str) -> S3Error:
    """Return the error for a request that the server does not satisfy yet."""
    return S3Error("NotImplemented", f"zs3 cannot change this while it runs. {advice}")


# --- mc admin service ---


def restart_service(accounts: Accounts, call: Call) -> Json | None:
    """Succeed if a restart would change nothing. Credentials and certificates reload themselves."""
    if call.parameter("action") != "restart":
        raise S3Error("NotImplemented", "Of `mc admin service`, zs3 supports only restart.")
    if paths := status_report(call.service).get("startup_files", {}).get("changed"):
        raise not_in_effect(f"To apply {', '.join(paths)}, restart its process or container.")
    LOG.info("mc admin service restart: no restart is needed, since no setting is pending")
    if call.request.query.get("type") != "2":  # the earlier form of the request
        return None
    is_dry_run = call.request.query.get("dry-run") == "true"
    results = [{"host": call.request.header("host")}]
    return {"action": "restart", "dryRun": is_dry_run, "results": results}


# --- mc admin config set ---


def check_webhook(settings: Settings, name: str, values: dict[str, str]) -> None:
    """Raise NotImplemented unless a webhook has these values. Errors never show its URL."""
    urls = settings.options.get("events") or {}
    url = urls.get(entry_for(f"arn:minio:sqs::{name or '_'}:webhook", urls), "")
    suffix = f"_{name}" if name else ""
    if values.get("enable", "on").lower() in OFF_WORDS:
        if url:
            raise not_in_effect(f"Set {WEBHOOK}_ENABLE{suffix}=off, or edit ZS3_EVENTS.")
        return
    endpoint = values.get("endpoint", url.partition("#authorization=")[0])
    if "auth_token" in values:
        is_same = url == webhook_url(endpoint, values["auth_token"])
    else:  # MinIO keeps the settings that a request leaves out
        is_same = url.partition("#authorization=")[0] == webhook_url(endpoint, "")
    if not (url and is_same):
        raise not_in_effect(
            f"Start `zs3 server` with {WEBHOOK}_ENABLE{suffix}=on, {WEBHOOK}_ENDPOINT{suffix} and,"
            f" for a token, {WEBHOOK}_AUTH_TOKEN{suffix}. If you use ZS3_EVENTS, edit that instead."
        )


def check_setting(settings: Settings, subsystem: str, key: str, value: str) -> None:
    """Raise NotImplemented unless one setting, other than a webhook's, is in effect."""
    if REGION_SETTINGS.get(subsystem) == key:
        LOG.info("mc admin config set: zs3 accepts requests for every region")
    elif (subsystem, key) == ("api", "cors_allow_origin"):
        if set(parse_names(value or "*")) != set(settings.cors_origins):
            raise not_in_effect("Start `zs3 server` with MINIO_API_CORS_ALLOW_ORIGIN.")
    elif (subsystem, key) != ("api", "root_access") or value.lower() not in ON_WORDS:
        raise S3Error("NotImplemented", f"zs3 has no setting like {key[:40]} of {subsystem}.")


def check_line(settings: Settings, line: str) -> None:
    """Raise an error unless a line such as `region name=us-east-1` is in effect."""
    found = SUBSYSTEM.fullmatch(line)
    if not found or not found[3].strip() or SETTING.sub("", found[3]).strip():
        raise S3Error("InvalidArgument", "A setting must be SUBSYSTEM[:NAME] KEY=VALUE...")
    subsystem, name, rest = found.groups("")
    values = {key: unquoted(value) for key, value in SETTING.findall(rest) if key != "comment"}
    if subsystem == "notify_webhook":
        for key in values.keys() - WEBHOOK_SETTINGS:
            if values[key]:  # scripts list every key, with empty values
                check_setting(settings, subsystem, key, values[key])
        check_webhook(settings, name, values)
    elif not (ABSENT_FEATURES.fullmatch(subsystem) and values.get("enable") in OFF_WORDS):
        for key, value in values.items():
            check_setting(settings, subsystem, key, value)


def set_configuration(accounts: Accounts, call: Call) -> Response:
    """Succeed if all settings in the request are in effect."""
    lines = [line.strip() for line in call.field("text", "").splitlines()]
    lines = [line for line in lines if line and not line.startswith("#")]
    check(lines, "The request has no settings.")
    for line in lines:
        check_line(call.request.settings, line)
    return Response(200, {"x-minio-config-applied": "true"})  # or mc asks for a restart


# --- mc quota ---


def get_quota(accounts: Accounts, call: Call) -> Json:
    """Return a bucket's quota. Earlier clients read `quota`, and later clients read `size`."""
    bucket = call.service.store.stat_bucket(call.parameter("bucket"))
    if (size := quota_of(call.request.settings, bucket)) == math.inf:
        return {"quota": 0, "size": 0, "rate": 0, "requests": 0}
    return {"quota": size, "size": size, "rate": 0, "requests": 0, "quotatype": "hard"}


def set_quota(accounts: Accounts, call: Call) -> None:
    """Store a bucket's quota. The size 0 means no quota."""
    size = call.field("size", 0) or call.field("quota", 0)
    check(size >= 0, "A quota cannot be negative.")
    if (
        call.field("rate", 0)
        or call.field("requests", 0)
        or call.text("quotatype", "hard") != "hard"
    ):
        raise S3Error("NotImplemented", "zs3 supports only hard quotas on a bucket's size.")
    bucket = call.parameter("bucket")
    if not size and option_quota(call.request.settings, bucket) < math.inf:
        call.service.store.stat_bucket(bucket)
        raise not_in_effect(
            f"Remove the entry for {bucket} from ZS3_QUOTA, which the file .minio.env in an"
            " imported data directory can also set, and restart zs3. Or set a larger quota."
        )
    store_quota(call.service, call.request, bucket, size or None)
