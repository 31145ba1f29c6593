"""The command line of the small build. `tools/trim.py --small` appends it, from its banner on."""

from __future__ import annotations

import argparse
import contextlib
import os
import signal
import socket
import sys

from zs3 import BACKLOG, ROLES, VERSION, Credential, FileStore, HttpServer, Service, Settings

# ===== Small command line =====
# Four options of the full zs3.py, which can serve the same data directory later. This build needs
# Linux and extended attributes, and does not delete what a crash or an abandoned upload leaves.

SMALL_OPTIONS = {
    "port": "9000",
    "host": "127.0.0.1",
    "data-dir": "data",
    "acl": "admin:minioadmin:minioadmin",
}
HARMLESS_VARIABLES = {"ZS3_FSYNC", "ZS3_QUIET", "ZS3_WORKERS"}  # it is safe to ignore these
exit_with = sys.exit


def read_options() -> argparse.Namespace:
    """Parse the command line, and the variables that stand for its options."""
    parser = argparse.ArgumentParser("zs3", description="The small build.", allow_abbrev=False)
    known = set(HARMLESS_VARIABLES)
    for name, default in SMALL_OPTIONS.items():
        variable = f"ZS3_{name.upper().replace('-', '_')}"
        known.add(variable)
        text = f"or set {variable} (default: {default})"
        parser.add_argument(f"--{name}", default=os.environ.get(variable, default), help=text)
    options, others = parser.parse_known_args()
    # Ignoring a setting, such as ZS3_READ_ONLY, could open access.
    others += [name for name in os.environ.keys() - known if name.startswith(("ZS3_", "MINIO_"))]
    if others:
        parser.error(f"{others[0].partition('=')[0]} needs the full zs3.py")
    return options


def small_settings(acl: str, host: str) -> Settings:
    """Return the settings for the credentials in --acl. Raises ValueError."""
    rows = [entry.split(":", 2) for entry in acl.split(",")]
    if not all(len(row) == 3 and all(row) and row[0] in ROLES for row in rows):
        raise ValueError("--acl must be ROLE:ACCESS:SECRET,... with admin, writer or reader")
    has_known_secret = any(secret == "minioadmin" for _, _, secret in rows)
    if has_known_secret and host not in ("127.0.0.1", "localhost", "::1"):
        raise ValueError("--host needs your own credentials in --acl")
    return Settings({row[1]: Credential(*row) for row in rows}, only_local=has_known_secret)


def main() -> int:
    """Serve a data directory until the process is stopped. Returns the exit status."""
    options = read_options()
    family = socket.AF_INET6 if ":" in options.host else socket.AF_INET
    if not hasattr(os, "setxattr"):  # on macOS and Windows, and with musl before Python 3.12
        sys.exit("zs3: this Python has no extended attributes, so you need the full zs3.py")
    try:
        settings = small_settings(options.acl, options.host)
        directory = os.path.expanduser(options.data_dir)
        for name in (".node_id", ".minio.sys", ".disks"):  # a cluster node, MinIO, other disks
            if os.path.exists(f"{directory}/{name}"):
                raise ValueError(f"a data directory with {name} needs the full zs3.py")
        address = options.host, int(options.port)
        listener = socket.create_server(address, family=family, backlog=BACKLOG)
        store = FileStore(directory, fsync=True)
    except (OSError, OverflowError, ValueError) as error:
        sys.exit(f"zs3: {error}")
    host = f"[{options.host}]" if family == socket.AF_INET6 else options.host
    print(f"zs3 {VERSION} (small) at http://{host}:{listener.getsockname()[1]}", file=sys.stderr)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with contextlib.closing(store), contextlib.suppress(KeyboardInterrupt):
        HttpServer(listener, Service(store, settings)).serve_forever()
    return 0
