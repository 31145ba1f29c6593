"""Turn a database in memory into bytes, and back. Python 3.10's sqlite3 needs a file for that."""

from __future__ import annotations

import contextlib
import sqlite3
import tempfile
from collections.abc import Iterator
from pathlib import Path

CAN_SERIALIZE = hasattr(sqlite3.Connection, "serialize")


@contextlib.contextmanager
def scratch_database(image: bytes = b"") -> Iterator[tuple[sqlite3.Connection, Path]]:
    with tempfile.NamedTemporaryFile() as file:
        path = Path(file.name)
        path.write_bytes(image)
        with contextlib.closing(sqlite3.connect(path)) as database:
            database.executescript("PRAGMA synchronous=OFF; PRAGMA journal_mode=OFF")
            yield database, path


def image_of(connection: sqlite3.Connection) -> bytes:
    if CAN_SERIALIZE:
        return connection.serialize()
    with scratch_database() as (copy, path):
        connection.backup(copy)
        return path.read_bytes()


def load_image(connection: sqlite3.Connection, image: bytes) -> None:
    if CAN_SERIALIZE:
        connection.deserialize(image)
        return
    with scratch_database(image) as (source, _):
        source.backup(connection)
