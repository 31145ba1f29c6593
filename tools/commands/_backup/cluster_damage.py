"""Find the blocks that a cluster's backup lacks."""

from collections.abc import Callable

from .._copying.cluster_files import block_name, database, for_each_block, read_block
from .._integrity.tally import Tally
from . import damage
from .catalog import METADATA


def block_damage(backup: str, tally: Tally, keep: Callable[[str, bytes], object]) -> str:
    """Pass each intact block of a backup to keep(). Say what is missing, or return "".

    The backup's database must have been checked. Raises Outage after all other blocks were read.
    """
    unreadable = ""

    def handle(block: str) -> bytes | None:
        nonlocal unreadable
        try:
            data = read_block(backup, block)
        except OSError:
            unreadable = f"{backup}/{block_name(block)}"
            return None
        if data is not None:
            keep(block, data)
        return data

    with database(f"{backup}/{METADATA}", "immutable=1") as db:  # it needs no locks, as on NFS
        lost = for_each_block(db, handle, tally)
    if unreadable:
        raise damage.Outage(unreadable)
    if lost:
        damage.check_reachable(backup)
    return lost and f"The backup lacks the content of {lost}."
