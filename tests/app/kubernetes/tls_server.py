"""Serves a WSGI application in the place of the Kubernetes API server."""

import ssl
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from gevent.pywsgi import WSGIServer

from app.kubernetes.api import KubernetesApi
from lab.tls_options import tls_options


@contextmanager
def serve_over_tls(application: Callable[..., Any], account: Path) -> Iterator[KubernetesApi]:
    """Serve with the certificate that `write_account` has last put into `account`. Yield a client of that account."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(account / "server.crt", account / "server.key")
    server = WSGIServer(("127.0.0.1", 0), application, log=None, **tls_options(context))
    server.start()
    try:
        yield KubernetesApi(f"https://127.0.0.1:{server.server_port}", account)
    finally:
        server.stop()
