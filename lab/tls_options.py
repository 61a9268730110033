"""The options by which a server of gevent serves TLS in a test."""

import ssl
from typing import Any


def tls_options(context: ssl.SSLContext) -> dict[str, Any]:
    """Return the keyword arguments for a `WSGIServer` with this context."""
    # The handshake is left to the first read. Otherwise a server that stops during a handshake would leak that socket,
    # which fails the test, and each client that refuses the certificate would print a traceback.
    return {"ssl_context": context, "do_handshake_on_connect": False}
