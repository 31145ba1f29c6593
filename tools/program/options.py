"""The table of the full server's options, and how each gets its value."""

import argparse
import os
import re
import sys
from typing import Any

from zs3 import (
    CORE_OPTIONS,
    DEFAULT_SECRET,
    LOG,
    QUOTES,
    Credential,
    Credentials,
    MiB,
    Option,
    bounded,
    check_no_secret,
    checked,
    clean_text,
    environment,
    one_of,
    option_text,
    parse_buckets,
    parse_duration,
    parse_value,
    source_variable,
)

from ..server.memory import memory_limit_bytes
from ..server.serving.json_log import LOG_FORMATS
from .option_values import (
    Warn,
    is_page_port,
    parse_hosts,
    parse_networks,
    parse_secret,
    parse_words,
    read_value,
)

# A Python process runs one thread at a time, so more cores need more processes. Only Linux can stop
# the workers when their parent dies.
WORKERS = 1
WORKER_BYTES = 30 * MiB  # the memory that each worker needs under load
if sys.platform == "linux":
    WORKERS = min(4, len(os.sched_getaffinity(0)))
    WORKERS = max(1, int(min(WORKERS, memory_limit_bytes() / WORKER_BYTES)))
SERVER_OPTIONS = (
    CORE_OPTIONS["port"],
    CORE_OPTIONS["host"],
    CORE_OPTIONS["data-dir"],
    CORE_OPTIONS["acl"],
    Option("public-read", "buckets that allow anonymous reads", "BUCKET,...", parse_buckets),
    CORE_OPTIONS["bucket"],
    CORE_OPTIONS["cors-origin"],
    CORE_OPTIONS["domain"],
    Option(
        "signed-host",
        "also accept presigned URLs that were signed for these hosts, such as minio:9000",
        "HOST:PORT,...",
        parse_hosts,
    ),
    Option(
        "trusted-proxy",
        "reverse proxies whose X-Forwarded- headers count in policies",
        "ADDRESS|CIDR,...",
        parse_networks,
    ),
    Option("workers", "number of server processes", "N", bounded(1, 64), str(WORKERS)),
    CORE_OPTIONS["fsync"],
    CORE_OPTIONS["no-fsync"],
    Option("read-only", "reject all writes, and change nothing in the data directory"),
    CORE_OPTIONS["min-part-size"],
    Option(
        "cloud-headers",
        "accept and return S3's encryption and storage class headers; they have no effect, and"
        " nothing is encrypted",
    ),
    Option("no-page", "disable the web console"),
    Option(
        "page-port",
        "serve the web console on a separate port; stored HTML is then no longer sandboxed",
        "[ADDRESS:]PORT",
        checked(is_page_port, "is not a port such as 9001"),
    ),
    Option(
        "extension",
        "extensions to enable: names from the list below, or paths of your own files",
        "NAME|PATH,...",
        parse_words,
    ),
    CORE_OPTIONS["upload-expiry"],
    Option("log-format", "format of the request log", "text|json", one_of(LOG_FORMATS), "text"),
    CORE_OPTIONS["quiet"],
    Option("check", "check a running server; exit with 0 if it is healthy, otherwise 1"),
)
# A value of --cluster-encryption -> its meaning. YAML turns an unquoted off into false.
ENCRYPTION = {"required": "required", "optional": "optional", "off": "off", "false": "off"}
ZONE_NAME = re.compile(r"[A-Za-z0-9._-]{0,63}")
CLUSTER_OPTIONS = (
    Option(
        "distributed",
        "run as a cluster node (requires blake3); on other ports than 9000, the data directory"
        " defaults to data-PORT",
    ),
    Option(
        "bootstrap",
        "nodes of the cluster to join; omit it for the first node of a new cluster",
        "HOST:PORT,...",
        parse_words,
    ),
    Option("discover", "find nodes by multicast on the local network"),
    Option("advertise", "address at which other nodes reach this node", "HOST:PORT", clean_text),
    Option(
        "cluster-secret",
        "secret that all nodes share (derived from the admin's secret key)",
        "SECRET",
        parse_secret,
    ),
    Option(
        "cluster-encryption",
        "off sends clear text between nodes; optional is for adding or removing certificates",
        "required|optional|off",
        checked(
            ENCRYPTION.__contains__, "is not required, optional or off", ENCRYPTION.__getitem__
        ),
        "required",
    ),
    Option(
        "zone",
        "the machine, rack or site of this node; copies and voters are spread over the zones",
        "NAME",
        checked(
            ZONE_NAME.fullmatch,
            "is not a name of up to 63 letters, digits, dots, hyphens and underscores",
        ),
    ),
    # An even number would not tolerate more failures.
    Option(
        "replicas",
        "number of nodes that store each block; must be odd",
        "N",
        one_of({str(n): n for n in range(1, 20, 2)}),
        "3",
    ),
    Option(
        "gossip-interval-ms",
        "interval of background work in milliseconds",
        "N",
        bounded(50, 10**9),
        "30000",
    ),
    Option(
        "gc-grace",
        "age at which an unreferenced block is deleted",
        "DURATION",
        parse_duration,
        "10m",
    ),
    Option(
        "tombstone-grace",
        "time after which an unresponsive node is removed",
        "DURATION",
        parse_duration,
        "24h",
    ),
    Option(
        "scrub-interval",
        "how often each node reads all its blocks to find corrupted ones",
        "DURATION",
        parse_duration,
        "30d",
    ),
    Option(
        "forget",
        "remove lost nodes even without a quorum (see zs3 nodes)",
        "NODE_ID,...",
        clean_text,
    ),
)
BUILT_IN_OPTIONS = {option.name: option for option in (*SERVER_OPTIONS, *CLUSTER_OPTIONS)}
ALIASES = {"distributed": ["-d"], "page-port": ["--console-address"]}  # the second is MinIO's name


def secret_variable(name: str) -> str:
    """Return the value of a variable with a secret, or "" if it is not set.

    Raises ValueError for the quotes or the carriage return that an environment file can leave in
    the value, because no parser would notice them.
    """
    given = os.environ.get(name)
    if given and (given[-1] == "\r" or given[0] + given[-1] in QUOTES):
        raise ValueError(f"{name} is enclosed in quotes or ends with a carriage return")
    return environment(name) or ""


def read_option(option: Option | str, given: str | None = None, warn: Warn = LOG.warning) -> Any:
    """Return an option's value: from the text `given` as an argument, its variable or its default.

    A command can pass the name of a server option, such as "data-dir". Raises ValueError.
    """
    if isinstance(option, str):
        option = BUILT_IN_OPTIONS[option]
    text, source = option_text(option, given)
    if source == "ZS3_CLUSTER_SECRET":
        secret_variable(source)  # only to check it
    check_no_secret(option.name, text, source, takes_urls=option.name not in BUILT_IN_OPTIONS)
    return read_value(option.kind, text, source, warn)


def minio_credentials(warn: Warn = LOG.warning) -> Credentials:
    """Return the admin of MinIO's environment variables, or else the default credentials."""
    user = secret_variable("MINIO_ROOT_USER").strip("\r\n")  # no header can have a line break
    password = secret_variable("MINIO_ROOT_PASSWORD")
    access = read_value(parse_secret, user, source_variable("MINIO_ROOT_USER"), warn)
    secret = read_value(parse_secret, password, source_variable("MINIO_ROOT_PASSWORD"), warn)
    access = access or "minioadmin"
    secret = secret or DEFAULT_SECRET
    if "," in access:
        # A comma would end the access key in an Authorization header.
        raise ValueError("MINIO_ROOT_USER must not contain a comma")
    return {access: Credential("admin", access, secret)}


def read_minio_variables(args: argparse.Namespace, warn: Warn = LOG.warning) -> None:
    """Set `args.credentials` and the buckets, falling back to MinIO's environment variables.

    MINIO_DEFAULT_BUCKETS looks like `photos:download,uploads`.
    """
    args.credentials = args.acl or minio_credentials(warn)
    if not args.bucket:
        source = "MINIO_DEFAULT_BUCKETS"
        text = clean_text(environment(source) or "")
        entries = [entry.partition(":") for entry in re.split(r"[,;\s]+", text)]
        args.bucket = parse_value(parse_buckets, ",".join(entry[0] for entry in entries), source)
        args.public_read += [entry[0] for entry in entries if entry[2] in ("download", "public")]
