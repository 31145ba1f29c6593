"""What the owner can do if the source is behind its target. It depends on the kind of source."""

from __future__ import annotations

from zs3 import Store

FOR_STANDALONE = {
    "get_back": "stop this server, run `zs3 restore` into a new directory, and switch to it",
    "overwrite": "start this server once with --mirror-overwrite",
}
# A node cannot use the directory that `zs3 restore` fills, and each node has its own receipts.
# Without --update, rclone would also replace the objects that are newer in the cluster.
FOR_CLUSTER = {
    "get_back": "run `rclone copy --update --metadata --exclude '/.zs3-mirror/**'` from the target,"
    " and then start each node once with --mirror-overwrite",
    "overwrite": "start each node once with --mirror-overwrite",
}


def advice_for(store: Store) -> dict[str, str]:
    """Return the phrases for the fields {get_back} and {overwrite} of a message."""
    return FOR_STANDALONE if store.local_files else FOR_CLUSTER
