"""Reserve a TCP port for a server that cannot choose a port, or must keep it after a restart.

Prefer `--port=0` where you can read the port from the server. Never bind a port, close the socket
and pass the number on: another process can take the port in between.
"""

import socket
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))

from tools.program.ports import bind_reservation

reservations: list[socket.socket] = []  # they stay open until this process exits


def reserve_port() -> int:
    """Return a port that refuses connections until you start a server on it.

    Only Linux can keep the port. Other systems get a port that was free a moment ago.
    """
    reservation = bind_reservation(socket.has_dualstack_ipv6())
    port = int(reservation.getsockname()[1])
    if sys.platform == "linux":
        reservations.append(reservation)
    else:
        reservation.close()
    return port
