"""What stops an import, and the words with which the operator accepts it."""

import os
from collections.abc import Iterator, Mapping

import zs3

from ...program.option_values import parse_words, read_lines
from ...program.options import minio_credentials
from ...server.formatting import printable
from ..server.credentials import secret_path
from ..server.variables import OFF_WORDS, take_variable
from ..volume.errors import Loss

ACCEPT = "ZS3_IMPORT_WITHOUT"
# The losses that stop the server unless ACCEPT names them -> their description.
SERIOUS = {
    Loss.OBJECTS: "objects that cannot be read",
    Loss.ACCOUNTS: "users, or some of their permissions",
    Loss.LOCKS: "Object Lock, so locked versions could be deleted",
    Loss.DENY: "bucket policies with a Deny",
    Loss.PROXY: "aws:SourceIp behind a reverse proxy (if you have one, set ZS3_TRUSTED_PROXY to its"
    " address instead)",
    Loss.RESTRICTIONS: "restrictions that zs3 would not enforce",
}
ENCRYPTED = "it is encrypted"  # the reason why an object is not copied
DECRYPTING = (
    "Only the old server can decrypt its objects. To keep them, start that server, and copy from it"
    " with `zs3 restore http://ACCESS_KEY:SECRET_KEY@HOST:PORT --data-dir=NEW-DIRECTORY"
    " --configuration`. That copy is not encrypted, and has no users."
)
CHANGES = "changes"  # in ACCEPT: what MinIO has written since the import
MAX_SHOWN_NAMES = 10
# With these, another server decided who may sign in, or what users may do.
AUTHORITIES = ("MINIO_IDENTITY_LDAP_SERVER_ADDR", "MINIO_POLICY_OPA_URL", "MINIO_POLICY_PLUGIN_URL")
type Losses = dict[Loss, list[str]]  # the names of what is not imported


class TakeoverError(Exception):
    """The reason why the server must not start on a volume, and what to do about it."""


def shown(names: list[str]) -> str:
    """Return the first names of a list, for a message."""
    more = len(names) - MAX_SHOWN_NAMES
    return printable(", ".join(names[:MAX_SHOWN_NAMES])) + (f" and {more} more" if more > 0 else "")


def accepted_losses() -> set[str]:
    """Return the words in the variable ACCEPT. Raises ValueError."""
    known = [*(loss.value for loss in (*SERIOUS, Loss.USERS)), CHANGES]
    words = set(parse_words(zs3.clean_text(take_variable(ACCEPT))))
    if not words.issubset(known):
        raise ValueError(f"{ACCEPT} must be a list of these words: {','.join(known)}")
    return words


def check_losses(losses: Losses, accepted: set[str]) -> None:
    """Raise TakeoverError for serious losses that the operator has not accepted."""
    found = [loss for loss in SERIOUS if losses.get(loss) and loss.value not in accepted]
    if found:
        lines = "".join(f"  {SERIOUS[loss]}: {shown(losses[loss])}\n" for loss in found)
        words = ",".join([*sorted(accepted), *(loss.value for loss in found)])
        objects = losses[Loss.OBJECTS] if Loss.OBJECTS in found else []
        remedy = f"\n{DECRYPTING}" if any(ENCRYPTED in name for name in objects) else ""
        raise TakeoverError(
            f"the import cannot carry over the following; any details are above.\n{lines}"
            f"To start without them, set {ACCEPT}={words}. MinIO's files are unchanged.{remedy}"
        )


def policies_with(key: str, policies: Mapping[str, str]) -> list[str]:
    """Return the names of the policies that mention a condition key."""
    return [name for name, text in policies.items() if key.lower() in text.lower()]


def unenforced_variables(credentials: zs3.Credentials, has_accounts: bool) -> Iterator[str]:
    """Yield the variables because of which MinIO rejected credentials that zs3 would accept."""
    if has_accounts:
        yield from filter(os.environ.get, AUTHORITIES)
    if not set(minio_credentials(warn=str).values()) <= set(credentials.values()):
        return  # --acl has replaced the root user
    if zs3.clean_text(os.environ.get("MINIO_API_ROOT_ACCESS", "")).lower() in OFF_WORDS:
        yield "MINIO_API_ROOT_ACCESS=off"
    for name in ("MINIO_ROOT_USER", "MINIO_ROOT_PASSWORD"):
        path = secret_path(os.environ.get(f"{name}_FILE", ""))
        if path and os.environ.get(name) and read_lines(path) != [os.environ[name]]:
            yield f"{name}_FILE (MinIO prefers it to {name}, so remove that variable)"
