"""Find the root user where MinIO would, and put it into the variables that the server reads."""

from __future__ import annotations

import os
import re

import zs3

from .variables import warn

# The variables of MinIO's releases before 2021 -> their successors, which the server reads.
OLD_CREDENTIALS = {"MINIO_ACCESS_KEY": "MINIO_ROOT_USER", "MINIO_SECRET_KEY": "MINIO_ROOT_PASSWORD"}
SECRETS = "/run/secrets"
# MinIO's image reads these Docker secrets even if no variable names them.
DEFAULT_SECRETS = {
    "MINIO_ROOT_USER": f"{SECRETS}/access_key",
    "MINIO_ROOT_PASSWORD": f"{SECRETS}/secret_key",
}
ASSIGNMENT = re.compile(r"(?:export\s+)?(\w+)\s*=\s*(.*)")


def read_environment_file() -> None:
    """Set the variables in MINIO_CONFIG_ENV_FILE, which override the others. Raises ValueError."""
    if not (path := os.environ.pop("MINIO_CONFIG_ENV_FILE", "")):
        return
    try:
        lines = zs3.read_numbered_lines(path)
    except OSError as error:  # to go on could leave the default password in place
        raise ValueError(f"MINIO_CONFIG_ENV_FILE cannot be read: {error.strerror}") from None
    for number, line in lines.items():
        if found := ASSIGNMENT.fullmatch(line):
            os.environ[found[1]] = zs3.unquoted(found[2])
        elif not line.startswith("#"):
            raise ValueError(f"MINIO_CONFIG_ENV_FILE: line {number} is not NAME=VALUE")


def use_default_secrets() -> None:
    """Take from the Docker secrets what no variable sets, if that gives a user and a password.

    Raises ValueError if unreadable secrets would leave the default password on an open port."""
    if zs3.environment("ZS3_ACL"):
        return
    present = {name for name, path in DEFAULT_SECRETS.items() if os.path.exists(path)}
    unset = {
        new
        for old, new in OLD_CREDENTIALS.items()
        if not (zs3.environment(new) or zs3.environment(old))
    }
    is_hidden = os.path.isdir(SECRETS) and not os.access(SECRETS, os.X_OK)
    if is_hidden and unset and os.environ.get("ZS3_HOST") == "0.0.0.0":
        raise ValueError(f"this user cannot read {SECRETS}: fix that, or set the credentials")
    for name in sorted(present):
        path = DEFAULT_SECRETS[name]
        if name in unset and unset <= present:
            os.environ[f"{name}_FILE"] = path
        elif name in unset:  # it may belong to another program in this container
            warn(f"{path} is ignored: set both of the secrets access_key and secret_key")
        elif os.environ.get(name):
            warn(f"{path} is ignored: {name} overrides it")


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
    names = (*OLD_CREDENTIALS, *OLD_CREDENTIALS.values())
    given = [name for name in names if zs3.environment(name)]
    has_new = any(name in given for name in OLD_CREDENTIALS.values())
    password = "MINIO_ROOT_PASSWORD" if has_new else "MINIO_SECRET_KEY"
    if given and password not in given:
        raise ValueError(f"{password} must be set too, not only {' and '.join(given)}")


def server_credentials(acl: str | None = None) -> zs3.Credentials:
    """Return the users that the server will have, given the text of --acl. Raises ValueError."""
    own: zs3.Credentials = zs3.read_option("acl", acl, warn=str)  # the server prints the warnings
    return own or zs3.minio_credentials(warn=str)


def find_credentials() -> zs3.Credentials:
    """Set the root user's variables, and return the server's users. Raises ValueError."""
    read_environment_file()
    use_default_secrets()
    check_credentials()
    rename_old_credentials()
    return server_credentials()
