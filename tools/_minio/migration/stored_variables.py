"""Keep the settings of `mc admin config set` as defaults for variables.

The import writes them to a file of NAME=VALUE lines, which the operator may edit."""

import contextlib
import json
import os
import re
from collections.abc import Iterator
from pathlib import Path

import zs3

from ..server.credentials import read_assignments
from ..server.variables import say
from ..volume.errors import NotCopied
from ..volume.volume import Volume

VARIABLES_FILE = ".minio.env"
QUOTA = "ZS3_QUOTA"  # up to 2.0.0, the import wrote the quotas to the file too
# MinIO's subsystem -> its settings that matter to zs3, with their defaults.
CONFIGURATION = {
    "api": {"cors_allow_origin": "*", "root_access": "on"},
    "identity_ldap": {"server_addr": ""},
    "notify_webhook": {"enable": "off", "endpoint": "", "auth_token": ""},
    "policy_opa": {"url": ""},
    "policy_plugin": {"url": ""},
}


def changed_settings(volume: Volume) -> Iterator[tuple[str, str]]:
    """Yield MinIO's variable and the value for each setting that is not the default."""
    stored = json.loads(volume.read("config/config.json") or "{}")
    for subsystem, defaults in CONFIGURATION.items():
        for target, rows in stored.get(subsystem, {}).items():
            values = {row["key"]: row["value"] for row in rows or ()}
            suffix = "" if target == "_" else f"_{target}"
            for key, default in defaults.items():
                value = values.get(key) or default
                if value != default and value.isprintable() and re.fullmatch(r"[\w.-]*", suffix):
                    yield f"MINIO_{subsystem}_{key}".upper() + suffix, value


def configured_variables(volume: Volume) -> dict[str, str] | None:
    """Return the variables for MinIO's stored configuration, or None if it is unreadable."""
    try:
        return dict(changed_settings(volume))
    except NotCopied, OSError, AttributeError, LookupError, TypeError, ValueError:
        return None


def write_variables(data_dir: Path, variables: dict[str, str]) -> None:
    """Write the file, which only its owner can read, because webhooks have secrets."""
    path = data_dir / VARIABLES_FILE
    path.touch(0o600)
    path.write_text("".join(f"{name}={value}\n" for name, value in variables.items()), "utf-8")
    zs3.sync(path, data_dir)


def use_as_defaults(variables: dict[str, str]) -> None:
    """Set the variables that the operator has not set. Quotas are combined, bucket by bucket."""
    for name, value in variables.items():
        own = zs3.environment(name)
        if name == QUOTA and own:
            os.environ[name] = f"{value},{zs3.clean_text(own)}"
            os.environ.pop(f"{name}_FILE", None)
        elif not own:
            os.environ[name] = value


def use_stored_variables(data_dir: Path) -> None:
    """Apply the file of an imported data directory. Raises OSError or ValueError."""
    path = str(data_dir / VARIABLES_FILE)
    with contextlib.suppress(FileNotFoundError):  # MinIO had no such settings
        variables = read_assignments(path, path)
        use_as_defaults(variables)
        say(f"{path} has the defaults for {', '.join(variables) or 'no variables'}")
