"""Gives the log the likely mistake behind a wrong signature or an unknown access key."""

import functools
import json
from collections.abc import Mapping

from zs3 import ERRORS, Credential, Request, S3Error, file_state, open, os

from ..api import ServerApi, api_of

SWAP_CHECKS = 100  # the secret keys that an unknown access key is compared with, for the log


# The extension users owns this file. Without it, the server only says who is locked out.
_ACCOUNTS_FILE = ".users/accounts.json"
LOCKED_OUT = (
    "The stored users cannot sign in, because the extension users is not loaded."
    " Restart zs3 with --extension=users, or add users to ZS3_EXTENSION."
)


@functools.lru_cache(maxsize=1)
def _read_stored_keys(path: str, *_state: int) -> frozenset[str]:
    """Return the access keys in an _ACCOUNTS_FILE. Any client can cause a call, so it is cached."""
    with open(path, "rb") as file:
        accounts = json.load(file)["accounts"]
    return frozenset([*accounts["users"], *accounts["service_accounts"]])


def stored_access_keys(data_dir: str | None) -> frozenset[str] | None:
    """Return the access keys of the extension users, or None if their file is unreadable."""
    path = f"{data_dir}/{_ACCOUNTS_FILE}"
    if not (data_dir and os.path.exists(path)):
        return frozenset()
    try:
        return _read_stored_keys(path, *file_state(os.stat(path)))
    except OSError, ValueError, KeyError, TypeError, RecursionError:
        return None


def locks_users_out(
    api: ServerApi, data_dir: str | None, credentials: Mapping[str, Credential]
) -> bool:
    """Return whether any stored access key is unknown, because its extension is not loaded."""
    if "users" in api.extensions:
        return False
    if api.shared_accounts:
        return bool(api.shared_accounts.stamp())
    keys = stored_access_keys(data_dir)
    return keys is None or not all(access in credentials for access in keys)


def explain_credentials(request: Request, error: S3Error) -> None:
    """Give the log the likely mistake behind a wrong signature or an unknown access key."""
    access = str(error.details.get("AWSAccessKeyId", ""))
    if error.code == "SignatureDoesNotMatch":
        error.reason = f"The signature of {access} does not match. "
        if error.message != ERRORS[error.code][1]:
            error.reason += error.message
        elif request.auth:
            error.reason += "The secret key is right, but a chunk of the body has changed."
        else:
            error.reason += (
                "Either the client has the wrong secret key, or it signed another request. Check"
                " the method (caches turn HEAD into GET), the Content-Type, signed headers such as"
                " Accept-Encoding, and that the endpoint does not include the bucket. Also check"
                " whether a proxy has changed the path or the Host header, which arrived as"
                f" {request.header('host')}."
            )
    elif error.code == "InvalidAccessKeyId":
        credentials = list(request.settings.credentials.values())  # SIGHUP can change them
        few = credentials[:SWAP_CHECKS]
        swapped = [each.access for each in few if each.accepts(access, each.secret)]
        has_users = "users" in api_of(request.settings).extensions
        data_dir = request.settings.options.get("data_dir")
        if access and swapped:
            error.reason = f"The access key is the secret key of {swapped[0]}. Swap the two keys."
        elif not has_users and access in (stored_access_keys(data_dir) or ()):
            error.reason = f"{access} is a stored user. {LOCKED_OUT}"
        elif access.startswith("ASIA"):
            error.reason = (
                "Temporary credentials need their session token (AWS_SESSION_TOKEN), and a server"
                " with --extension=temporary-keys."
            )
        elif error.message == ERRORS[error.code][1]:
            error.reason = "The access key is unknown. It may be mistyped, or be the secret key."
