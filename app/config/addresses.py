"""Asks the kernel for the IP addresses of this machine.

Python's standard library can list neither routes nor the addresses of interfaces. So both functions connect a UDP
socket. That sends no packet: the kernel only chooses a route, and with it the source address, which we then read.
"""

import errno
import socket
from collections.abc import Callable
from contextlib import suppress
from ipaddress import ip_address

#: Destinations that normally only the default route covers, since they are reserved for documentation (RFC 5737,
#: RFC 3849).
_REMOTE_IPV4 = "192.0.2.1"
_REMOTE_IPV6 = "2001:db8::1"
#: `connect` needs a port, although nothing is sent to it.
_DISCARD_PORT = 9


def default_route_address(
    open_socket: Callable[..., socket.socket] = socket.socket, *, same_family_as: str | None = None
) -> str | None:
    """Return this machine's source address on the default route, or None if there is no such route.

    IPv4 is preferred. If `same_family_as` is an address, only its family is tried.
    """
    for destination in (_REMOTE_IPV4, _REMOTE_IPV6):
        family = _address_family(destination)
        if same_family_as is not None and _address_family(same_family_as) != family:
            continue

        # The machine may have no route of this family, or no IPv6 at all.
        with suppress(OSError), open_socket(family, socket.SOCK_DGRAM) as udp:
            return _connect_and_get_source(udp, destination)
    return None


def is_own_address(address: str, open_socket: Callable[..., socket.socket] = socket.socket) -> bool:
    """Return whether an interface of this machine has the address now. If the kernel can't tell us, assume that it has.

    A successful `bind` is no proof, because the sysctl `ip_nonlocal_bind` lets a socket bind any address.
    """
    family = _address_family(address)
    try:
        with open_socket(family, socket.SOCK_DGRAM) as udp:
            if family == socket.AF_INET:
                # If the address is not ours, this fails, or with that sysctl the `connect` below does.
                udp.bind((address, 0))
            else:
                # With IPv6, even `connect` could succeed, so we let the kernel choose the source. For packets to one
                # of its own addresses, it chooses that same address.
                udp.bind(("::", 0))
            source = _connect_and_get_source(udp, address)
    except OSError as error:
        # Other errors, such as a lack of file descriptors, say nothing about the address.
        is_missing = error.errno in (errno.EADDRNOTAVAIL, errno.ENETUNREACH)
        return not is_missing
    return ip_address(source) == ip_address(address)


def _address_family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def _connect_and_get_source(udp: socket.socket, destination: str) -> str:
    udp.connect((destination, _DISCARD_PORT))
    return str(udp.getsockname()[0])
