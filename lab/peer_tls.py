"""Lets a test connect to a registry port as a mirror does, or as containerd does."""

from socket import socket
from ssl import SSLSocket

from app.access.access import server_name
from app.access.client_tls import client_context
from app.access.tls import context_for


def as_peer(connected: socket, key: bytes, address: str) -> socket:
    """Shake hands with this HTTP key, for the mirror at `host:port`. Raises `OSError`, and then closes the socket."""
    return context_for(key, is_server=False).wrap_socket(connected, server_hostname=server_name(key, address))


def as_client(connected: socket, trusted: str, host: str = "127.0.0.1") -> SSLSocket:
    """Shake hands with a mirror whose certificate must name this host. `trusted` is the text of a `ca` file."""
    context = client_context(trusted)
    context.check_hostname = True
    wrapped: SSLSocket = context.wrap_socket(connected, server_hostname=host)
    return wrapped
