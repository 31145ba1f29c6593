"""What the server prints when it starts: its addresses, access keys and warnings."""

import itertools
import re
from collections.abc import Iterator, Sequence

from zs3 import (
    ALL_ADDRESSES,
    BUCKET_RULE,
    DEFAULT_SECRET,
    ST_RDONLY,
    VERSION,
    is_bucket_name,
    is_loopback,
    os,
    other_server,
    server_url,
    variable_of,
    well_known,
)

from ..server.serving.held_log import HELD_LOG
from ..server.serving.refusal_reasons import LOCKED_OUT, locks_users_out, stored_access_keys
from ..server.storage.mounts import READ_ONLY_ADVICE
from ..server.storage.shared_directories import mount_problems
from .arguments import HINTS, Arguments
from .extensions import add_bundle_advice, missing_options, variable_in_use
from .options import CLUSTER_OPTIONS, secret_variable


def variable_without_extension(args: Arguments) -> str:
    """Return an error message if a variable configures an extension that is not loaded, or "".

    Otherwise, an operator would rely on a mirror, a quota or HTTPS that does not exist.
    """
    for extension, option in missing_options(args.api):
        if name := variable_in_use(option):
            return add_bundle_advice(f"{name} is set, but it needs --extension={extension}")
    return ""


# Kubernetes sets variables such as ZS3_SERVICE_HOST and MINIO_PORT_9000_TCP for each Service.
SERVICE_VARIABLE = re.compile(".*_(SERVICE_(HOST|PORT.*)|PORT|PORT_[0-9]+_.*)")


_REPEATABLE = {"--bucket", "--extension"}
MINIO_VARIABLES = ("MINIO_ROOT_USER", "MINIO_ROOT_PASSWORD", "MINIO_DEFAULT_BUCKETS")


def ignored_variables(args: Arguments) -> Iterator[tuple[str, str]]:
    """Yield each ZS3_ or MINIO_ environment variable that has no effect, with the reason."""
    known = {variable_of(option.name) for option in args.api.options} | set(MINIO_VARIABLES)
    if "metrics" in args.api.extensions:
        known.add("MINIO_PROMETHEUS_AUTH_TYPE")
    for_clusters = {variable_of(option.name) for option in CLUSTER_OPTIONS[1:]}
    for name, value in sorted(os.environ.items()):
        plain = name.removesuffix("_FILE")
        if name in HINTS and name not in known:
            yield name, HINTS[name]
        elif not value or not name.startswith(("ZS3_", "MINIO_")):
            continue
        elif plain not in known and not SERVICE_VARIABLE.fullmatch(name):
            yield name, "zs3 has no such setting (see --help)"
        elif name != plain and plain in os.environ:
            yield name, f"{plain} is set too"
        elif plain in for_clusters and not args.distributed:
            yield name, "it needs --distributed"
        elif plain == "ZS3_ACL" and "acl" in args.flags:
            yield name, "--acl overrides it"
        elif plain == "MINIO_DEFAULT_BUCKETS" and "bucket" in args.flags:
            yield name, "--bucket overrides it"


def ignored_flags(argv: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield each command-line option that has no effect, with the reason."""
    names = [word.partition("=")[0] for word in argv if word.startswith("--")]
    for name in sorted({each for each in names if names.count(each) > 1} - _REPEATABLE):
        yield f"the first {name}", "only the last one counts; separate list items with commas"
    if "--no-page" in names and {"--page-port", "--console-address"}.intersection(names):
        yield "--page-port", "--no-page disables the web console"


def _address_lines(args: Arguments) -> Iterator[str]:
    """Yield the lines of the banner that say where the server and its data are."""
    yield f"zs3 {VERSION} at {server_url(args.host, args.port)}"
    scheme = "http"
    if getattr(args, "certificate", None):  # an option of the https extension
        scheme = "https"
        url = server_url(args.host, args.port, scheme)
        yield f"HTTPS at {url}; other machines cannot use plain HTTP"
    if args.page_port:
        yield f"web console at {server_url(args.page_host, args.page_port, scheme)}"
    yield f"data in {args.data_dir}"
    if not (args.page_port or args.no_page):
        yield f"web console: open {server_url(args.host, args.port, scheme)} in a browser"
    names = ", ".join(sorted(args.api.extensions))
    yield f"full server, with the extensions: {names}" if names else "full server, no extensions"


def _access_lines(args: Arguments) -> Iterator[str]:
    """Yield the lines of the banner that say who can connect, and with which credentials."""
    known = ", ".join(well_known(args.credentials))
    if known:
        pair = f"{known} / {DEFAULT_SECRET}"
        yield f"Using the default credentials ({pair}). Set your own with --acl."
    else:
        keys = ", ".join(f"{each.access} ({each.role})" for each in args.credentials.values())
        yield f"access keys: {keys}"
    if locks_users_out(args.api, args.data_dir, args.credentials):
        yield f"WARNING: {LOCKED_OUT}"
    elif "users" in args.api.extensions and (stored := stored_access_keys(args.data_dir)):
        yield f"stored access keys: {len(stored)} (`zs3 users list` shows them)"
    hosts = [host for host in (args.host, args.page_host) if host and not is_loopback(host)]
    if not hosts:
        yield "Only this machine or container can connect. Use --host to allow other machines."
    elif known:
        yield "WARNING: these credentials are public, and other machines can reach this port"
    else:
        place = "all addresses" if hosts[0] in ALL_ADDRESSES else hosts[0]
        yield f"Other machines can connect, because zs3 listens on {place}. See --host."


def _option_warnings(args: Arguments, argv: Sequence[str]) -> Iterator[str]:
    """Yield the lines of the banner about options that may not do what the operator expects."""
    yield from args.warnings
    if "aws" in args.api.extensions:
        yield "WARNING: the aws extension is for tests. It encrypts nothing."
    elif args.cloud_headers:
        yield "With --cloud-headers, zs3 reports AES256 to clients, but nothing is encrypted."
    for name, reason in (*ignored_variables(args), *ignored_flags(argv)):
        yield f"WARNING: {name} is ignored: {reason}"
    try:
        root = secret_variable("MINIO_ROOT_USER").strip("\r\n")
    except ValueError as error:  # with --acl, nothing else has read it
        root = ""
        yield f"WARNING: {error}. It is ignored, because --acl overrides it."
    if root and root not in args.credentials:
        yield (
            f"WARNING: MINIO_ROOT_USER ({root}) has no access, because --acl overrides it."
            f" Add admin:{root}:PASSWORD to --acl."
        )
    if re.search(":(public|upload)", os.environ.get("MINIO_DEFAULT_BUCKETS", "")):
        yield "WARNING: MINIO_DEFAULT_BUCKETS: anonymous writes are not supported"


def _storage_lines(args: Arguments) -> Iterator[str]:
    """Yield the lines of the banner about the data directory."""
    if args.read_only:
        yield "read-only: all writes are rejected"
    elif os.statvfs(args.data_dir).f_flag & ST_RDONLY:
        yield f"WARNING: the data directory is read-only, so uploads fail. {READ_ONLY_ADVICE}."
    elif not args.fsync:
        yield "Flushing is off (--no-fsync), so a power failure can lose recent writes."
    if not (args.distributed or args.read_only):
        for problem in mount_problems(args.data_dir):
            yield f"WARNING: do not share the data directory with another server: {problem}"
    if server := other_server(args.data_dir):
        yield f"WARNING: the data directory also has {server} data, which zs3 cannot read"
    others = sorted(
        entry.name
        for entry in os.scandir(args.data_dir)
        if entry.name != "lost+found"  # created by ext4
        and entry.name[0] != "."
        and not (is_bucket_name(entry.name) and not os.path.isfile(entry))
    )
    if others:
        shown = ", ".join(ascii(name) for name in others[:3])
        if len(others) > 3:
            shown += ", ..."
        yield f"WARNING: ignoring {shown}: a bucket is a directory whose name has {BUCKET_RULE}"


def print_banner(args: Arguments, argv: Sequence[str] = ()) -> None:
    """Print the address, data directory, access keys and warnings to standard error."""
    lines = itertools.chain(
        _address_lines(args),
        _access_lines(args),
        _option_warnings(args, argv),
        _storage_lines(args),
        args.notices,
    )
    HELD_LOG.write("".join(f"{add_bundle_advice(line)}\n" for line in lines))
