"""Find out whether the old server had MinIO's rules, and name what a cluster does differently."""

import os
import shlex
from collections.abc import Iterator
from pathlib import Path

from ..._minio.migration.losses import TakeoverError
from ..._minio.migration.stored_variables import VARIABLES_FILE
from ..._minio.migration.takeover import check_unchanged
from ..._minio.volume.volume import IMPORTED, systems_in
from ...server.storage.minio_marks import (
    AMAZON_MARK,
    MINIO_MARK,
    MINIO_RECORD,
    amazon_command,
    import_mark,
)


def imported_volume(root: str) -> str:
    """Return the MinIO volume from which `zs3 server` has imported a data directory, or ""."""
    for path in (root, os.path.realpath(root)):  # either may be a link
        if os.path.basename(path) == IMPORTED:
            return os.path.dirname(path)
    return ""


def has_minio_rules(root: str) -> bool:
    """Return whether the cluster needs MinIO's rules. Up to 1.17.0, a server left no mark."""
    mark = import_mark(root)
    return mark == MINIO_MARK or (mark != AMAZON_MARK and bool(imported_volume(root)))


def check_imported(root: str) -> None:
    """Raise ValueError if an import's volume is unknown, or has changed. May raise OSError."""
    mark = import_mark(root)
    if mark == AMAZON_MARK:  # its server no longer uses the volume
        return
    volume = imported_volume(root)
    if not volume and mark == MINIO_RECORD:
        raise ValueError(  # either guess could let clients read more than before
            f"{root} was imported from MinIO, and its policies have MinIO's meaning only in its"
            " volume. If you start `zs3 server` with that volume, give this command the volume too."
            f" If you start the server with {root}, run `{amazon_command(root)}` to keep"
            " Amazon's rules, and repeat this command"
        )
    if not (volume and systems_in(volume)):
        return
    try:
        check_unchanged(Path(volume), accepted=set(), read_only=True)
    except TakeoverError:
        raise ValueError(
            f"MinIO has written to {volume} since the import, and the cluster would lack those"
            f" changes. Run `zs3 server {shlex.quote(volume)}`, which says how to keep or ignore"
            " them. Then stop it, and repeat this command"
        ) from None


def minio_lines(root: str) -> Iterator[str]:
    """Name what the owner of an import has to do or to check."""
    if not has_minio_rules(root):
        return
    if import_mark(root) != MINIO_MARK:
        yield (
            "Check: the cluster gives imported policies MinIO's meaning. If your server was given"
            f" {root} instead of the volume, they can allow more than before. In that case, run"
            f" `{amazon_command(root)}`, and convert again."
        )
    if os.path.exists(variables := f"{root}/{VARIABLES_FILE}"):
        yield f"Not copied: MinIO's settings in {variables}. Give each node those that you need."
