"""Watch the SQL statements of a cluster node."""

import functools
import sqlite3


def watch_connections(monkeypatch, on_execute):
    """Call on_execute(connection, query) before each statement of every new connection."""

    class Watched(sqlite3.Connection):
        def execute(self, query, *values):
            on_execute(self, query)
            return super().execute(query, *values)

    monkeypatch.setattr(sqlite3, "connect", functools.partial(sqlite3.connect, factory=Watched))
