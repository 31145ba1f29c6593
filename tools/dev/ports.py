"""Reserve a TCP port for a server that cannot choose a port, or must keep it after a restart.

Prefer `--port=0` where you can read the port from the server. Never bind a port, close the socket
and pass the number on: another process can take the port in between.
"""

from __future__ import annotations

import socket
import sys

reservations: list[socket.socket] = []  # they stay open until this process exits


def reserve_port() -> int:
    """Return a port that refuses connections until you start a server on it.

    The port stays bound by a socket that does not listen. Linux therefore gives it to nobody who
    asks for port 0, and to no outgoing connection. A server that names the port and sets
    SO_REUSEADDR, as nearly all servers do, can still listen on it.

    Other systems do not let two sockets share an address in this way, so they get a port that was
    free a moment ago.
    """
    has_ipv6 = socket.has_dualstack_ipv6()
    reservation = socket.socket(socket.AF_INET6 if has_ipv6 else socket.AF_INET)
    if has_ipv6:
        reservation.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind(("", 0))
    port = int(reservation.getsockname()[1])
    if sys.platform == "linux":
        reservations.append(reservation)
    else:
        reservation.close()
    return port
