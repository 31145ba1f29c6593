"""Start a server with MinIO's command line.

    zs3 server --address :9000 --console-address :9001 /data

This starts an ordinary server, as `zs3 --data-dir=/data` does. A link to zs3 that is named `minio`
runs this command too. The credentials come from MINIO_ROOT_USER and MINIO_ROOT_PASSWORD, or from
MINIO_ACCESS_KEY and MINIO_SECRET_KEY. Set zs3's other options with their ZS3_ variables.

With the default credentials, only this machine can connect, unless --address or ZS3_HOST names an
address such as 0.0.0.0."""

from __future__ import annotations

import argparse
import os
import re
import sys
from pathlib import Path

import zs3

# The variables of MinIO's releases before 2021 -> their successors, which the server reads.
OLD_CREDENTIALS = {"MINIO_ACCESS_KEY": "MINIO_ROOT_USER", "MINIO_SECRET_KEY": "MINIO_ROOT_PASSWORD"}
DEFAULT_CERTS_DIR = "~/.minio/certs"
CERTIFICATE_FILES = ("public.crt", "private.key")
ADDRESS = re.compile(r"(?:\[([^\[\]]+)\]|([^:/\[\]]*)):([0-9]+)")
SEVERAL_DRIVES = re.compile(r"\{\w+\.\.\.\w+\}|^https?://")  # /disk{1...4}, or another node's drive


def is_named_minio() -> bool:
    """Return whether a link named minio was run. The arguments then include `server`."""
    return Path(sys.argv[0]).name in ("minio", "minio.exe")


def make_parser() -> argparse.ArgumentParser:
    """Return the parser of MinIO's options. As in Go, each also works with a single hyphen."""
    parser = argparse.ArgumentParser(
        "minio server" if is_named_minio() else "zs3 server",
        "%(prog)s [OPTION]... DIRECTORY",
        __doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    add = parser.add_argument
    add("--address", "-address", metavar="[HOST]:PORT", help="address to listen on (:9000)")
    add("--console-address", "-console-address", metavar="[HOST]:PORT", help="of the web console")
    add(
        "--certs-dir",
        "-certs-dir",
        "-S",
        metavar="PATH",
        help=f"directory with public.crt and private.key, for HTTPS ({DEFAULT_CERTS_DIR})",
    )
    add("--quiet", "-quiet", action="store_true", help="do not log requests")
    add("--json", "-json", action="store_true", help="log requests as JSON")
    # It asks for MD5 ETags, which zs3 always computes.
    add("--compat", "-compat", action="store_true", help=argparse.SUPPRESS)
    add("--version", "-v", action="version", version=f"zs3 {zs3.VERSION}")
    add("words", nargs="*", help=argparse.SUPPRESS)
    return parser


def take_variable(name: str) -> str:
    """Read a variable as the server does, and remove it, or the server would warn about it."""
    value = zs3.environment(name)
    os.environ.pop(name, None)
    os.environ.pop(f"{name}_FILE", None)
    return value or ""


def rename_old_credentials() -> None:
    """Give the old credential variables their new names, unless a new variable is set."""
    if any(zs3.environment(name) for name in OLD_CREDENTIALS.values()):
        return
    for old, new in OLD_CREDENTIALS.items():
        for suffix in ("", "_FILE"):
            os.environ.pop(new + suffix, None)  # it is empty
            if value := os.environ.pop(old + suffix, ""):
                os.environ[new + suffix] = value
        try:
            zs3.environment(new)
        except ValueError as error:
            raise ValueError(str(error).replace(new, old)) from None


def check_credentials() -> None:
    """Raise ValueError if the user has set credentials, but the default password would apply."""
    if os.environ.get("MINIO_CONFIG_ENV_FILE"):
        raise ValueError("MINIO_CONFIG_ENV_FILE is not supported: set its variables directly")
    names = (*OLD_CREDENTIALS, *OLD_CREDENTIALS.values())
    given = [name for name in names if zs3.environment(name)]
    has_new = any(name in given for name in OLD_CREDENTIALS.values())
    password = "MINIO_ROOT_PASSWORD" if has_new else "MINIO_SECRET_KEY"
    if given and password not in given:
        raise ValueError(f"{password} must be set too, not only {' and '.join(given)}")


def data_directory(words: list[str]) -> str:
    """Return the only drive on the command line or in MINIO_VOLUMES. Raises ValueError."""
    if is_named_minio():
        if words[:1] != ["server"]:
            raise ValueError("only the command `minio server` is supported")
        words = words[1:]
    drives = words or take_variable("MINIO_VOLUMES").split()
    if not any(drives):
        raise ValueError("the data directory is missing")
    if len(drives) > 1 or SEVERAL_DRIVES.search(drives[0]):
        shown = zs3.without_secrets(" ".join(drives))
        raise ValueError(
            f"several drives are not supported: {shown}. Name one local directory. For redundancy,"
            " use RAID or a cluster (docs/guides/cluster.md)"
        )
    return drives[0]


def split_address(text: str, option: str) -> tuple[str, str]:
    """Return the host, which may be empty, and the port of an address. Raises ValueError."""
    if not (found := ADDRESS.fullmatch(text)):
        raise ValueError(f"{option} must be HOST:PORT or :PORT, such as :9000")
    return found[1] or found[2], found[3]


def address_flags(options: argparse.Namespace) -> list[str]:
    """Return zs3's options for --address and --console-address. Raises ValueError."""
    flags = []
    if address := options.address or take_variable("MINIO_ADDRESS"):
        host, port = split_address(address, "--address")
        flags.append(f"--port={port}")
        if host:  # otherwise, the credentials decide whether other machines can connect
            flags.append(f"--host={host}")
    if address := options.console_address or take_variable("MINIO_CONSOLE_ADDRESS"):
        split_address(address, "--console-address")
        flags.append(f"--page-port={address}")
    return flags


def certificate_flags(certs_dir: str | None) -> list[str]:
    """Return zs3's options for HTTPS, if the directory has a certificate. Raises ValueError."""
    directory = Path(certs_dir or os.path.expanduser(DEFAULT_CERTS_DIR))
    if certs_dir and os.path.exists(directory) and not os.access(f"{directory}/", os.X_OK):
        raise ValueError(f"--certs-dir: {directory} is not a directory that zs3 can read")
    paths = [directory / name for name in CERTIFICATE_FILES]
    if os.access(directory, os.R_OK):
        for other in directory.glob("*/public.crt"):
            if other.parent.name != "CAs" and not other.parent.name.startswith(".."):  # Kubernetes
                raise ValueError(f"--certs-dir: several certificates are not supported: {other}")
    if not any(map(os.path.lexists, paths)):
        if certs_dir:  # MinIO starts without HTTPS too
            print(f"WARNING: there is no HTTPS, because {paths[0]} is missing", file=sys.stderr)
        return []
    return ["--extension=https", f"--certificate={','.join(map(str, paths))}"]


def server_flags(parser: argparse.ArgumentParser, arguments: list[str]) -> list[str]:
    """Translate MinIO's arguments and variables to zs3's. Raises ValueError."""
    options, unknown = parser.parse_known_intermixed_args(arguments)
    if unknown:
        name = unknown[0].partition("=")[0]  # its value may be a secret
        raise ValueError(f"the option {name} is not supported")
    check_credentials()
    rename_old_credentials()
    return [
        f"--data-dir={data_directory(options.words)}",
        *address_flags(options),
        *certificate_flags(options.certs_dir),
        *(["--quiet"] if options.quiet else []),
        *(["--log-format=json"] if options.json else []),
    ]


def announce_api() -> None:
    """Log `API:` once the server is ready. Some harnesses wait for this line of MinIO's."""
    token, writer = os.pipe()  # every worker runs the step, and only the first gets the byte
    os.write(writer, b"1")
    os.close(writer)

    @zs3.API.step(zs3.STARTED)
    def announce(service: zs3.Service) -> None:
        if os.read(token, 1):
            zs3.LOG.info("API: ready on port %s", service.settings.options["port"])


def main(arguments: list[str]) -> int:
    """Run `zs3 server`, and return its exit status."""
    parser = make_parser()
    try:
        flags = server_flags(parser, arguments)
    except ValueError as error:
        parser.error(str(error))
    announce_api()
    return zs3.main(flags)
