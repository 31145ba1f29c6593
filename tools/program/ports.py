"""Keep a TCP port for a server that has yet to start, or that restarts."""

import socket


def bind_reservation(has_ipv6: bool = False) -> socket.socket:
    """Return a socket that is bound to a free port. It never listens, so nobody can connect to it.

    While the socket is open, Linux gives the port to nobody who asks for port 0, and to no outgoing
    connection. A server that names the port and sets SO_REUSEADDR, as nearly all servers do, can
    still listen on it. Other systems do not let two sockets share an address in this way.
    """
    reservation = socket.socket(socket.AF_INET6 if has_ipv6 else socket.AF_INET)
    if has_ipv6:
        reservation.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind(("", 0))
    return reservation
