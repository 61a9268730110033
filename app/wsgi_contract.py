"""What the HTTP server (`app/server`) and the registry port's app agree on, beyond plain WSGI (PEP 3333)."""

from collections.abc import Callable, Iterable
from typing import Any

from app.source import Body

#: Instead of bytes, the app may return a `Body`. The server then hands it the client's socket to write to.
type ResponseBody = Iterable[bytes] | Body
type WsgiApp = Callable[[dict[str, Any], Any], ResponseBody]

# -- keys in a request's WSGI environment --

#: The app sets it to True if the request has a valid credential, or needs none.
ADMITTED = "rykte.admitted"
#: The app's outermost layer sets it to the request's `Entry` (`app/oci/entry.py`), and removes that from the path.
ENTRY = "rykte.entry"
#: The server sets it to the HTTP key that a peer has proved in its TLS handshake. A client's connection has none.
PEER_KEY = "rykte.peer_key"
#: The server sets it to a function that returns whether the client has closed the connection.
CLIENT_LEFT = "rykte.client_left"

# -- paths --

#: The start of the path at which containerd logs in to the mirror (`app/registry/tickets.py`).
LOGIN_PATH = "/login/"
