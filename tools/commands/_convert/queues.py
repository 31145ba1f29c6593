"""Find the changes that still wait for the mirror or a webhook. A cluster would never send them."""

import contextlib
import json
import os
from collections.abc import Iterator

from ...server.formatting import plural
from ...server.storage.queues import MESSAGE_NAME

# A directory of queues -> what each entry is, and what it waits for.
QUEUES = {
    ".events": ("event notification", "for a webhook"),
    ".mirror/notes": ("change", "for the mirror"),
    ".mirror/refused": ("change", "that the mirror's target has rejected"),
}


def count_entries(directory: str) -> int:
    """Return the number of entries in all queues below a directory. Raises OSError."""

    def fail(error: OSError) -> None:
        if not isinstance(error, FileNotFoundError):
            raise error

    names = (name for _, _, files in os.walk(directory, onerror=fail) for name in files)
    return sum(1 for name in names if MESSAGE_NAME.fullmatch(name))


def waits_for_resync(root: str) -> bool:
    """Return whether the mirror has left changes to a resync, because its queue was full."""
    # The mirror also ignores a state that is missing or damaged.
    unusable = FileNotFoundError, ValueError, AttributeError
    with contextlib.suppress(*unusable), open(f"{root}/.mirror/notes.state", "rb") as file:
        return bool(json.loads(file.readline()).get("unqueued"))
    return False


def unsent_changes(root: str) -> Iterator[str]:
    """Yield a phrase for each kind of change that has not been sent. Raises OSError."""
    for directory, (noun, purpose) in QUEUES.items():
        if count := count_entries(f"{root}/{directory}"):
            yield f"{plural(count, noun)} {purpose}"
    if waits_for_resync(root):
        yield "the changes that wait for the mirror's next resync"


def check_sent(root: str) -> None:
    """Raise ValueError if the old server has not sent everything. May raise OSError."""
    if unsent := ", and ".join(unsent_changes(root)):
        raise ValueError(
            f"the old server's queues still have {unsent}. A cluster would never send them. Run"
            " the old server with its usual options until `zs3 status` shows empty queues, stop"
            " it, and repeat this command. If the target is gone, add --abandon-queues"
        )
