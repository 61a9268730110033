"""The addresses of this machine."""

import errno
import socket
from collections.abc import Callable
from contextlib import suppress
from ipaddress import ip_address

# Addresses reserved for documentation (RFC 5737, RFC 3849). Connecting a datagram socket sends nothing: the kernel only
# chooses a route, and with it the address that packets would leave from.
_ELSEWHERE = ((socket.AF_INET, "192.0.2.1"), (socket.AF_INET6, "2001:db8::1"))
_ANY_PORT = 9


def default_route_address(
    open_socket: Callable[..., socket.socket] = socket.socket, *, like: str | None = None
) -> str | None:
    """Return this machine's address on the default route: IPv4 if possible, or of the same family as `like`."""
    for family, elsewhere in _ELSEWHERE:
        if like is not None and (":" in like) != (":" in elsewhere):
            continue
        with suppress(OSError), open_socket(family, socket.SOCK_DGRAM) as udp:  # there may be no route or no IPv6
            udp.connect((elsewhere, _ANY_PORT))
            return str(udp.getsockname()[0])
    return None


def is_own_address(address: str, open_socket: Callable[..., socket.socket] = socket.socket) -> bool:
    """Return whether an interface of this machine has the address now."""
    try:
        with open_socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as udp:
            # With `ip_nonlocal_bind`, any address can be bound. With IPv4, the connect then fails. With IPv6 it does
            # not, but the kernel chooses each of its addresses as the source for packets to that same address.
            udp.bind(("::" if ":" in address else address, 0))
            udp.connect((address, _ANY_PORT))
            return ip_address(udp.getsockname()[0]) == ip_address(address)
    except OSError as error:
        return error.errno not in (errno.EADDRNOTAVAIL, errno.ENETUNREACH)  # others don't mean that it is missing
