"""Find the root user where MinIO would, and put it into the variables that the server reads."""

import os

import zs3

from ...program.env_files import read_env_file
from ...program.options import minio_credentials, read_option, secret_variable
from .startup_files import note_startup_file
from .variables import warn

# The variables of MinIO's releases before 2021 -> their successors, which the server reads.
OLD_CREDENTIALS = {"MINIO_ACCESS_KEY": "MINIO_ROOT_USER", "MINIO_SECRET_KEY": "MINIO_ROOT_PASSWORD"}
SECRETS = "/run/secrets"
# MinIO's image reads these Docker secrets even if no variable names them.
DEFAULT_SECRETS = {
    "MINIO_ROOT_USER": f"{SECRETS}/access_key",
    "MINIO_ROOT_PASSWORD": f"{SECRETS}/secret_key",
}
# MinIO's images set these variables, and tools such as Portainer keep them for the next image.
IMAGE_DEFAULTS = {
    "MINIO_ACCESS_KEY_FILE": "access_key",
    "MINIO_SECRET_KEY_FILE": "secret_key",
    "MINIO_ROOT_USER_FILE": "access_key",
    "MINIO_ROOT_PASSWORD_FILE": "secret_key",
    "MINIO_KMS_MASTER_KEY_FILE": "kms_master_key",
    "MINIO_KMS_SECRET_KEY_FILE": "kms_master_key",
    "MINIO_SSE_MASTER_KEY_FILE": "sse_master_key",
    "MINIO_CONFIG_ENV_FILE": "config.env",
}


def secret_path(name: str) -> str:
    """Return the path of the file that a _FILE variable names, or "" if there is none."""
    return next(filter(os.path.isfile, (name, os.path.join(SECRETS, name))), "")


def drop_image_defaults() -> None:
    """Remove the variables of MinIO's image whose files do not exist.

    An operator may have set a few of them, and must not get the default password instead."""
    os.environ.pop("MINIO_UPDATE_MINISIGN_PUBKEY", None)
    found = [name for name, file in IMAGE_DEFAULTS.items() if os.environ.get(name) == file]
    passwords = {"MINIO_ROOT_PASSWORD", "MINIO_SECRET_KEY", "ZS3_ACL"}
    passwords |= {f"{name}_FILE" for name in passwords}.difference(found)
    is_inherited = len(found) >= 4  # as many as the images of 2019 have
    if is_inherited or any(map(os.environ.get, passwords)):
        for name in found:
            if not secret_path(IMAGE_DEFAULTS[name]):
                del os.environ[name]


def read_assignments(path: str, source: str) -> dict[str, str]:
    """Return the variables in a file, which errors call `source`. Raises OSError or ValueError."""
    note_startup_file(path)
    try:
        found = read_env_file(path)
    except ValueError as error:
        raise ValueError(f"{source}: {error}") from None
    if found.other_lines:
        raise ValueError(f"{source}: line {found.other_lines[0]} is not NAME=VALUE")
    return {name: zs3.unquoted(value) for name, value in found.values.items()}


def read_environment_file() -> None:
    """Set the variables in MINIO_CONFIG_ENV_FILE, which override the others. Raises ValueError."""
    if not (path := os.environ.pop("MINIO_CONFIG_ENV_FILE", "")):
        return
    try:
        os.environ.update(read_assignments(path, "MINIO_CONFIG_ENV_FILE"))
    except OSError as error:  # to go on could leave the default password in place
        raise ValueError(f"MINIO_CONFIG_ENV_FILE cannot be read: {error.strerror}") from None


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
    user, password = map(secret_variable, OLD_CREDENTIALS.values())
    if user or password:
        return
    for old, new in OLD_CREDENTIALS.items():
        for suffix in ("", "_FILE"):
            os.environ.pop(new + suffix, None)  # it is empty
            if value := os.environ.pop(old + suffix, ""):
                os.environ[new + suffix] = value
        try:
            secret_variable(new)
        except ValueError as error:
            raise ValueError(str(error).replace(new, old)) from None


def check_credentials(has_acl: bool) -> None:
    """Raise ValueError if the user has set credentials, but the default password would apply."""
    names = (*OLD_CREDENTIALS, *OLD_CREDENTIALS.values())
    given = [name for name in names if zs3.environment(name)]
    has_new = any(name in given for name in OLD_CREDENTIALS.values())
    password = "MINIO_ROOT_PASSWORD" if has_new else "MINIO_SECRET_KEY"
    if given and password not in given:
        raise ValueError(f"{password} must be set too, not only {' and '.join(given)}")
    if not (given or has_acl):
        zs3.check_default_is_meant(("ZS3_ACL", *names))


def server_credentials(acl: str | None = None) -> zs3.Credentials:
    """Return the users that the server will have, given the text of --acl. Raises ValueError."""
    own: zs3.Credentials = read_option("acl", acl, warn=str)  # the server prints the warnings
    return own or minio_credentials(warn=str)


def find_credentials(acl: str | None = None) -> zs3.Credentials:
    """Set the root user's variables, and return the server's users. Raises ValueError."""
    drop_image_defaults()
    read_environment_file()
    if acl is None:
        use_default_secrets()
    check_credentials(has_acl=bool(acl or zs3.environment("ZS3_ACL")))
    rename_old_credentials()
    return server_credentials(acl)
