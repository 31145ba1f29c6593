"""Three real nodes that run only Part 1 of zs3_dist.py."""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Iterator
from pathlib import Path

from ports import reserve_port
from support.servers import CHANGED, FLAGS, Server, wait_until

PART_1 = """
import pathlib, types
source, _ = pathlib.Path(sys.path[0], "zs3_dist.py").read_text().split("\\n# Part 2")
module = sys.modules["zs3_dist"] = types.ModuleType("zs3_dist")
exec(compile(source, "zs3_dist.py", "exec"), vars(module))
vars(module).update(open_store=module.open_fixed_store)  # Part 2 would define this name
module.KEY_ROUNDS = 1
"""


@contextlib.contextmanager
def fixed_cluster(folder: Path, *flags: str) -> Iterator[list[Server]]:
    ports = [reserve_port() for _ in range(3)]
    bootstrap = ",".join(f"127.0.0.1:{port}" for port in ports)
    common = *FLAGS, *flags, "--distributed", "--host=127.0.0.1", f"--bootstrap={bootstrap}"
    with contextlib.ExitStack() as stack:
        servers = []
        for port in ports:
            own = f"--port={port}", f"--advertise=127.0.0.1:{port}"
            server = Server(
                *common, *own, data=folder / str(port), prelude=CHANGED.format(PART_1), ready=False
            )
            servers.append(stack.enter_context(server))
        for server in servers:
            wait_until(lambda server=server: has_caught_up(server))
        yield servers


def has_caught_up(server: Server) -> bool:
    with contextlib.closing(sqlite3.connect(server.data / ".index" / "records.db")) as db:
        return not db.execute("SELECT 1 FROM meta WHERE name = 'lost'").fetchall()
