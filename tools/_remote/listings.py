"""What the mirror and `zs3 restore` both need to read the listings of a target."""

import heapq
import itertools
from collections.abc import Iterator

from ..server.storage.versions import Version

COMPLETE_LISTERS = ("AmazonS3", "zs3")  # the Server headers of targets that list every key
HISTORY_PAGE_ITEMS = 50  # the newest versions of a key are usually enough


def join(
    local: Iterator[Version], remote: Iterator[Version]
) -> Iterator[tuple[str, list[Version], list[Version]]]:
    """Yield each key of two sorted listings, with its versions in the first and in the second."""
    labelled = heapq.merge(
        ((version, True) for version in local),
        ((version, False) for version in remote),
        key=lambda pair: pair[0].key,
    )
    for key, group in itertools.groupby(labelled, lambda pair: pair[0].key):
        pairs = list(group)
        yield (
            key,
            [version for version, is_local in pairs if is_local],
            [version for version, is_local in pairs if not is_local],
        )
