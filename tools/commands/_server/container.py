"""The programs zs3 and minio of the container image, which tools/image/bin/zs3 starts."""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import zs3

from ..._minio.accounts import accounts_path
from ..._minio.migration.locks import OBJECT_LOCK
from ..._minio.migration.losses import TakeoverError
from ..._minio.migration.stored_variables import QUOTA
from ..._minio.migration.takeover import take_over
from ..._minio.server.credentials import (
    drop_image_defaults,
    find_credentials,
    server_credentials,
    use_default_secrets,
)
from ..._minio.server.default_buckets import stored_settings
from ..._minio.server.options import early_options
from ..._minio.server.steps import once_started
from ..._minio.server.variables import extension_flags, take_variable, warn
from ..._minio.volume.volume import IMPORTED

# The server's host, port and data directory, a line each, for the health check and for commands.
# It is empty until the server is ready. Every user can write to /dev/shm, even on a read-only root.
SERVER_FILE = Path("/dev/shm/zs3-server")
DEFAULT_VOLUME = "/data"  # as in the Dockerfile
BITNAMI_VOLUME = "/bitnami/minio/data"
DIRECTORY_VARIABLES = ("MINIO_DATA_DIR", "MINIO_VOLUMES", "ZS3_DATA_DIR")
ANONYMOUS_VOLUME = re.compile(r".*/[0-9a-f]{64}(/_data)?")  # of Docker, Podman and containerd
QUESTIONS = {"--check", "--help", "-h", "--version", "-v"}  # with these, no server starts


def mount_of(directory: str) -> tuple[str, str, str]:
    """Return the mount point, the source directory and the file system type of a directory."""
    path = Path(directory).resolve()
    found = ("/", "", "")
    for line in os.fsdecode(Path("/proc/self/mountinfo").read_bytes()).splitlines():
        fields = line.split(" ")  # see proc_pid_mountinfo(5)
        point = re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), fields[4])
        if path.is_relative_to(point) and len(point) >= len(found[0]):
            found = (point, fields[3], fields[fields.index("-") + 1])
    return found


def warn_without_volume(directory: str) -> None:
    """Warn if the objects in a directory would not outlast the container."""
    point, source, kind = mount_of(directory)
    if point == "/" or kind == "tmpfs" or ANONYMOUS_VOLUME.fullmatch(source):
        warn(
            f"{directory} is not on a named volume or a directory of the host, so its objects"
            " can be lost when the container is removed. Mount a volume there."
        )


def write_server_file(text: str) -> None:
    """Write SERVER_FILE. The server also works without it."""
    try:
        SERVER_FILE.write_text(text)
    except OSError as error:
        warn(f"the image's health check needs {SERVER_FILE}: {error.strerror}")


def publish_server(service: zs3.Service) -> None:
    """Tell the container's other processes where the server is."""
    options = service.settings.options
    directory = os.path.abspath(options["data_dir"])
    warn_without_volume(directory.removesuffix(f"/{IMPORTED}"))
    host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(options["host"], options["host"])
    write_server_file(f"{host}\n{options['port']}\n{directory}\n")


def find_server() -> None:
    """Point commands such as `zs3 status` and `zs3 verify` at this container's server or volume."""
    try:
        _, port, directory = SERVER_FILE.read_text().splitlines()
        os.environ.setdefault("ZS3_PORT", port)
    except (OSError, ValueError):  # no server is ready
        directory = default_volume()
        if os.path.isdir(f"{directory}/{IMPORTED}"):
            directory += f"/{IMPORTED}"
    if os.environ.get("ZS3_DATA_DIR") == DEFAULT_VOLUME:
        os.environ["ZS3_DATA_DIR"] = directory


def has_data(directory: str) -> bool:
    """Return whether a directory has any files. If it is unreadable, the server will say so."""
    try:
        return bool(set(os.listdir(directory)) - {"lost+found"})
    except OSError as error:
        return not isinstance(error, FileNotFoundError)


def is_bitnami_mounted() -> bool:
    """Return whether Bitnami's directory is on a volume that the operator has mounted."""
    point, source, _ = mount_of(BITNAMI_VOLUME)
    return point != "/" and not ANONYMOUS_VOLUME.fullmatch(source)


def check_not_hidden() -> None:
    """Raise ValueError if the image's empty volume covers a part of the operator's volume."""
    above = mount_of(os.path.dirname(BITNAMI_VOLUME))[0]
    if above != "/" and not is_bitnami_mounted() and not has_data(BITNAMI_VOLUME):
        raise ValueError(
            f"an anonymous volume at {BITNAMI_VOLUME} hides that directory of your volume at"
            f" {above}. Mount your volume at /mnt instead, and set"
            f" MINIO_DATA_DIR=/mnt{BITNAMI_VOLUME.removeprefix(above)}, or use that path wherever"
            " you name the data directory"
        )


def uses_bitnami_volume() -> bool:
    """Return whether Bitnami's volume has data, or the operator has mounted it for new data.

    The image declares that volume, so every other container has an empty, anonymous one."""
    if has_data(BITNAMI_VOLUME):
        if has_data(DEFAULT_VOLUME):
            warn(f"using {BITNAMI_VOLUME}, although {DEFAULT_VOLUME} has files: see MINIO_DATA_DIR")
        return True
    check_not_hidden()
    return is_bitnami_mounted() and not has_data(DEFAULT_VOLUME)


def default_volume() -> str:
    """Return the directory for a container whose arguments name none."""
    own = os.environ.get("ZS3_DATA_DIR") or DEFAULT_VOLUME
    if named := take_variable("MINIO_DATA_DIR"):
        return named
    return BITNAMI_VOLUME if own == DEFAULT_VOLUME and uses_bitnami_volume() else own


def add_local_alias(service: zs3.Service) -> None:
    """Give mc's alias `local` the root user's credentials, as Bitnami's image does."""
    (root,) = zs3.minio_credentials().values()
    url = f"http://localhost:{service.settings.options['port']}"
    alias = {"url": url, "accessKey": root.access, "secretKey": root.secret}
    text = json.dumps(alias | {"api": "s3v4", "path": "auto"})
    command = ["mc", "alias", "import", "local"]
    if subprocess.run(command, input=text, text=True, capture_output=True, check=False).returncode:
        warn("mc's alias `local` has no credentials: run `mc alias set`")


def bitnami_arguments() -> list[str]:
    """Return MinIO's arguments for a container without any, from Bitnami's variables."""
    if zs3.clean_text(take_variable("MINIO_DISTRIBUTED_MODE_ENABLED")).lower() in ("yes", "true"):
        raise ValueError("MINIO_DISTRIBUTED_MODE_ENABLED is not supported: use a zs3 cluster")
    os.environ.setdefault("MINIO_VOLUMES", default_volume())
    if port := take_variable("MINIO_API_PORT_NUMBER"):
        os.environ.setdefault("MINIO_ADDRESS", f":{port}")
    console = take_variable("MINIO_CONSOLE_PORT_NUMBER") or "9001"
    if "ZS3_PAGE_PORT" not in os.environ and console != (port or os.environ.get("ZS3_PORT")):
        os.environ.setdefault("MINIO_CONSOLE_ADDRESS", f":{console}")
    if take_variable("MINIO_SCHEME") == "https":
        return ["server", f"--certs-dir={take_variable('MINIO_CERTS_DIR') or '/certs'}"]
    return ["server"]


def needed_extensions(data_dir: str) -> Iterator[str]:
    """Yield the extensions for the users, locks and quotas of an imported data directory."""
    if os.path.exists(accounts_path(data_dir)):
        yield "users"
    if any(OBJECT_LOCK in stored_settings(data_dir, name) for name in os.listdir(data_dir)):
        yield OBJECT_LOCK
    if QUOTA in os.environ:
        yield "usage"


def with_volume(arguments: list[str]) -> list[str]:
    """Return zs3's own options, with the data directory that `zs3 server` would serve."""
    parser = argparse.ArgumentParser("zs3", add_help=False, allow_abbrev=False)
    parser.add_argument("--data-dir")
    options, others = parser.parse_known_args(arguments)
    parser.add_argument("--acl")
    acl = parser.parse_known_args(others)[0].acl
    drop_image_defaults()
    if acl is None:
        use_default_secrets()
    volume = default_volume() if options.data_dir is None else options.data_dir
    directory = take_over(volume, early_options(others, server_credentials(acl)))
    if directory != volume:
        others += extension_flags(list(needed_extensions(directory)))
    return [*others, f"--data-dir={directory}"]


def begins_with_directory(arguments: list[str]) -> bool:
    """Return whether zs3.main would take the first argument for the data directory."""
    if not arguments or any(word.startswith("--data-dir") for word in arguments):
        return False
    return zs3._is_directory_argument(arguments[0]) and arguments[0] not in zs3.command_files()


def prepare(program: str, arguments: list[str]) -> list[str]:
    """Prepare to run zs3 or minio, and return its arguments. Raises TakeoverError or ValueError."""
    is_minio = program == "minio" or arguments[:1] == ["server"]
    if not is_minio and begins_with_directory(arguments):
        arguments = [f"--data-dir={arguments[0]}", *arguments[1:]]
    is_command = bool(arguments) and not arguments[0].startswith("-") and not is_minio
    if is_command or QUESTIONS.intersection(arguments):
        find_server()
        if arguments[0] == "status":
            find_credentials()
        return arguments
    if not SERVER_FILE.exists():  # a second server that fails must not make the first unhealthy
        write_server_file("")
    variables = (os.environ.get(name, "") for name in DIRECTORY_VARIABLES)
    if any(each.split("=")[-1].startswith(BITNAMI_VOLUME) for each in (*arguments, *variables)):
        check_not_hidden()
    is_bitnami = is_minio and not arguments

    def finish(service: zs3.Service) -> None:
        if is_bitnami:
            add_local_alias(service)
        publish_server(service)

    once_started(finish)
    if is_bitnami:
        return bitnami_arguments()
    return arguments if is_minio else with_volume(arguments)


def main() -> None:
    """Run the program that sys.argv names, and exit."""
    try:
        sys.argv[1:] = prepare(Path(sys.argv[0]).name, sys.argv[1:])
    except (TakeoverError, ValueError) as error:
        print(f"zs3: {error}", file=sys.stderr)
        sys.exit(1 if isinstance(error, TakeoverError) else 2)
    zs3.exit_with(zs3.main())
