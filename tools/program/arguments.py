"""Reads the whole command line, checks that its options fit together, and makes the Settings."""

import argparse
import os
import re
import sys
from collections.abc import Callable, Sequence
from typing import Any

from zs3 import (
    CREDENTIAL_VARIABLES,
    ENCRYPTION,
    PLUS_MARK,
    PORT,
    VERSION,
    Credentials,
    DirectoryGuard,
    Settings,
    add_option,
    as_sent,
    check_core_options,
    check_default_is_meant,
    environment,
    has_preset,
    is_directory_argument,
    is_loopback,
    parse_flags,
    print_usage,
    wants_flushes,
    well_known,
)

from ..server.api import ServerApi
from ..server.assembly import API
from ..server.serving.json_log import log_json
from ..server.stages import USER_LISTED
from .commands import BUNDLED_COMMANDS, command_summaries
from .current import configuring
from .extensions import (
    BUNDLED_EXTENSIONS,
    add_bundle_advice,
    load_extensions,
    load_for_bucket,
    load_if_installed,
    unload_extensions,
)
from .options import ALIASES, CLUSTER_OPTIONS, read_minio_variables, read_option

INTRODUCTION = """\
S3-compatible object storage on plain files.

examples:
  zs3 --bucket=photos                                serve ./data to this machine, on port 9000
  zs3 ./files --extension=users,object-lock          serve ./files, with two more features
  zs3 server ./files                                 a shortcut with MinIO's defaults and options
  zs3 --data-dir=/srv/s3 --acl=admin:alice:SECRET    serve other machines, with your credentials
  zs3 run -- npm test                                run your tests against a temporary server
"""
EPILOG = """\
Defaults are in parentheses. You can also set each option with an environment variable: ZS3_DATA_DIR
for --data-dir, ZS3_QUIET=1 for --quiet. To read a value from a file, add _FILE to the variable's
name, as in ZS3_ACL_FILE. Without --acl, MINIO_ROOT_USER and MINIO_ROOT_PASSWORD set the admin's
credentials. Without --bucket, MINIO_DEFAULT_BUCKETS is used. A duration is a number of seconds, or
a number with the unit s, m, h or d: 45s, 30m, 12h, 7d.

Roles: a reader can get and list objects, a writer can also put and delete objects, and an admin can
also create and delete buckets. To limit a role to certain buckets, write writer@photos+videos. The
role anyone has only what bucket policies grant. Changes to ZS3_ACL_FILE need no restart.
For an application's key, use a preset as the role: read-only, read-write, append-only or
append-only-object-lock, with buckets and optionally a folder, as in append-only@backups/laptop/.
For health checks, use GET /_zs3/health or MinIO's health check paths.
"""
# An argument or environment variable that zs3 does not recognize -> a hint about what to use
# instead.
HINTS = {
    "MINIO_VOLUMES": "set the data directory with --data-dir",
    **dict.fromkeys(("--address", "MINIO_ADDRESS"), "set the address with --host and --port"),
    **dict.fromkeys(
        ("--access-key", "--secret-key", "--user", "--password"),
        "set the credentials with --acl=admin:ACCESS_KEY:SECRET_KEY",
    ),
    "MINIO_API_CORS_ALLOW_ORIGIN": "set the origins with --cors-origin",
    "MINIO_API_PORT_NUMBER": "set the port with --port",
    **dict.fromkeys(("MINIO_CONSOLE_ADDRESS", "MINIO_CONSOLE_PORT_NUMBER"), "set --page-port"),
    "MINIO_PROMETHEUS_AUTH_TYPE": "it needs --extension=metrics",
    "MINIO_DOMAIN": "set the domain with --domain",
    **dict.fromkeys(
        ("MINIO_ACCESS_KEY", "MINIO_SECRET_KEY", "RUSTFS_ACCESS_KEY", "RUSTFS_SECRET_KEY"),
        "set the credentials with MINIO_ROOT_USER and MINIO_ROOT_PASSWORD, or with --acl",
    ),
}


class OptionParser(argparse.ArgumentParser):
    """The parser of the server's options. Its help also lists the extensions and commands."""

    def format_help(self, *args: Any, **kwargs: Any) -> str:  # Python 3.15 passes a formatter
        lines = [INTRODUCTION, "commands (zs3 COMMAND --help shows a command's options):"]
        lines += [f"  {name:22}{summary}" for name, summary in command_summaries().items()]
        self.description = "\n".join(lines)
        lines = ["extensions (--extension=NAME --help shows an extension's options):"]
        for name, (text, options) in BUNDLED_EXTENSIONS.items():
            lines.append(f"  {name:22}{text}")
            if options:
                lines.append(f"{'':24}loaded by {', '.join(f'--{option}' for option in options)}")
        return super().format_help(*args, **kwargs) + "\n" + "\n".join(lines) + "\n"


def read_flags(api: ServerApi, argv: Sequence[str] | None) -> dict[str, str]:
    """Return the text of each option on the command line, or "1" for a flag. Raises ValueError."""
    parser = OptionParser(
        "zs3",
        "%(prog)s [DIRECTORY] [OPTION]...\n       %(prog)s COMMAND [OPTION]...",
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
        argument_default=argparse.SUPPRESS,
        exit_on_error=False,
    )
    parser.add_argument("--version", action="version", version=f"zs3 {VERSION} (full server)")
    server, cluster = map(parser.add_argument_group, ("server", "distributed mode"))
    for option in api.options:
        group = cluster if option in CLUSTER_OPTIONS else server
        add_option(group, option, *ALIASES.get(option.name, ()))
    flags, unknown = parse_flags(parser, argv)
    word = unknown[0] if unknown else ""
    is_late_command = word in BUNDLED_COMMANDS and argv and argv[0] != word
    if "data-dir" not in flags and is_directory_argument(word) and not is_late_command:
        flags["data-dir"] = unknown.pop(0)
    if unknown:
        hints = {_hint_for(api, each.partition("=")[0]) for each in unknown} - {""}
        if not (hints or unknown[0].startswith("-") or "data-dir" in flags):
            hints = {"write a port as --port=9001, and a new data directory as a path: ./data"}
        message = f"unrecognized arguments: {shown_arguments(unknown)}"
        raise ValueError("; ".join([message, *sorted(hints)]))
    return flags


def _hint_for(api: ServerApi, word: str) -> str:
    """Return what the user may have meant by an unrecognized argument, or ""."""
    import difflib  # noqa: PLC0415 - a server that starts does not need this module

    if word in HINTS:
        return HINTS[word]
    known = [*BUNDLED_COMMANDS, "--help", "--version", *(f"--{each.name}" for each in api.options)]
    if word in known:
        return "a command must be the first argument"
    if word.startswith("--") and " " in word:
        return "an option and its value must be separate arguments"
    if is_directory_argument(word):
        return "name only one data directory, as an argument or with --data-dir"
    similar = difflib.get_close_matches(word, known, 1, cutoff=0.75)
    return f"did you mean `zs3 {similar[0]}`?" if similar else ""


def shown_arguments(arguments: Sequence[str]) -> str:
    """Join unrecognized arguments for an error message, without values that could be secrets."""
    shown: list[str] = []
    for argument in arguments:
        if argument.startswith("-"):
            shown.append(re.sub(r"(?s)(?<=[=:\s]).*|(?<=^-[^-]).+", "...", argument, count=1))
        else:  # a word at the start is a mistyped command; anything else may be an option's value
            is_command = not shown and re.fullmatch("[a-z-]+", argument)
            shown.append(argument if is_command else "...")
    return " ".join(shown)


class Arguments(argparse.Namespace):
    """The value of each option, as in `args.data_dir`, and the following facts about the server."""

    api: ServerApi  # with this server's extensions
    flags: set[str]  # the options that were given on the command line
    credentials: Credentials  # from --acl or from MinIO's variables
    own_public_read: list[str]  # --public-read, without the buckets of MINIO_DEFAULT_BUCKETS
    warnings: list[str]  # about doubtful values, to show once the server has started
    waiting_reason = ""  # why the last reload has left out the new declared keys
    notices: tuple[str, ...] = ()  # the lines that extensions add to the banner
    page_host = ""  # the address of --page-port, set by open_listeners
    data_directory: DirectoryGuard | None = None  # set by prepare_folder
    knows_time = True  # whether an earlier server has recorded the time; set by prepare_folder
    core: Sequence[int] = ()  # the core for a worker's small writes, if any; set by serve_workers
    is_for_tests = False  # set by start()
    any_credentials = False  # set by start()
    unfinished = ""  # why stopping the server now is a failure; set by a node that is leaving
    stop_server: Callable[[], None] | None = None  # for a node that has left; set by serve()


def read_arguments(argv: Sequence[str] | None, api: ServerApi | None = None) -> Arguments:
    """Load the extensions, and parse the command line and environment. Raises ValueError.

    The extensions go into `api`, by default a copy of API. The result has it as `args.api`.
    """
    is_command = api is API  # a server in a test must not pick up a real mirror, for example
    api = api or API.copy()
    with configuring(api):
        try:
            load_extensions(api, argv, reads_variables=is_command)
            args = read_options(api, argv)
            if is_command and not (args.acl or environment("MINIO_ROOT_PASSWORD")):
                check_default_is_meant(CREDENTIAL_VARIABLES)
            return args
        except ValueError:
            unload_extensions(api)
            raise


def read_options(api: ServerApi, argv: Sequence[str] | None) -> Arguments:
    """Parse each option from its flag, its variable or its default. Raises ValueError."""
    flags = read_flags(api, argv)
    args = Arguments(api=api, flags=set(flags), warnings=[])
    for option in api.options:
        value = read_option(option, flags.get(option.name), args.warnings.append)
        setattr(args, option.name.replace("-", "_"), value)
    check_combination(args)
    args.fsync = wants_flushes(args, by_default=True)
    args.workers = 1 if args.distributed else args.workers
    if not args.data_dir:  # nodes started in the same place get separate data directories
        args.data_dir = f"data-{args.port}" if args.distributed and args.port != PORT else "data"
    args.page_port = "" if args.no_page else args.page_port
    args.has_json_log = args.log_format is log_json  # for extensions, which log despite --quiet
    args.log_format = None if args.quiet else args.log_format
    args.own_public_read = [*args.public_read]
    read_minio_variables(args, args.warnings.append)
    if any(each.role.startswith("append-only-object-lock@") for each in args.credentials.values()):
        load_if_installed(api, "object-lock")
    if any(map(has_preset, args.credentials.values())):
        load_if_installed(api, "users")
    check_enforced(args)
    if args.cloud_headers:
        api.returned_names.add(ENCRYPTION)
    api.add_advice = add_bundle_advice
    api.load_needed = load_for_bucket
    return args


def check_combination(args: Arguments) -> None:
    """Raise ValueError for options that contradict each other or this system."""
    check_core_options(args)
    for option in CLUSTER_OPTIONS:
        if option.name in args.flags and not args.distributed:
            raise ValueError(f"--{option.name} needs --distributed")
    names_workers = "workers" in args.flags or environment("ZS3_WORKERS")
    if args.distributed and args.workers > 1 and names_workers:
        raise ValueError("--workers cannot be used with --distributed: start more nodes instead")
    for name in ("distributed", "mirror", "events"):  # these keep their state on disk
        if args.read_only and getattr(args, name, None):
            raise ValueError(f"--{name} cannot be used with --read-only")
    if sys.platform == "win32" and (args.distributed or args.workers > 1):
        raise ValueError("--distributed and --workers need a Unix system such as Linux")


def check_enforced(args: Arguments) -> None:
    """Raise ValueError for an option that this server would accept but not enforce."""
    if declared := list(filter(has_preset, args.credentials.values())):
        if not (check := args.api.enforcers.get("--acl with presets")):
            raise ValueError(
                f"the role {declared[0].role} needs the extension users. Restart zs3 with"
                " --extension=users"
            )
        check(args, declared)
    if apply_eviction := args.api.enforcers.get("--evict"):
        apply_eviction(args)


def parse_arguments(argv: Sequence[str] | None = None, api: ServerApi | None = None) -> Arguments:
    """Like read_arguments, but on an error, print it to standard error and exit."""
    try:
        return read_arguments(argv, api)
    except ValueError as error:
        sys.exit(print_usage(error))


def served_credentials(args: Arguments) -> Credentials:
    """Return the value of Settings.credentials, in which declared keys have their meaning."""
    credentials = as_sent(args.credentials)
    for interpret in args.api.steps_of(USER_LISTED):
        credentials = {access: interpret(entry) for access, entry in credentials.items()}
    return credentials


def make_settings(args: Arguments) -> Settings:
    """Return the Settings for the parsed options."""
    is_open = bool(well_known(args.credentials)) or args.any_credentials
    return Settings(
        credentials=served_credentials(args),
        public_read=frozenset(args.public_read),
        cors_origins=tuple(args.cors_origin),
        domain=args.domain,
        only_local=is_loopback(args.host) and is_open,
        has_known_secret=is_open,
        min_part_bytes=args.min_part_size,
        cloud_headers=args.cloud_headers,
        page=not (args.no_page or args.page_port),
        signed_hosts=tuple(args.signed_host),
        options=vars(args),
        lists_plus=os.path.exists(f"{args.data_dir}/{PLUS_MARK}"),
        api=args.api,
        is_for_tests=args.is_for_tests,
        any_credentials=args.any_credentials,
        guard=args.data_directory.check if args.data_directory else Settings.guard,
        read_only=args.read_only,
    )
