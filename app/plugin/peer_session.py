"""Lets a command ask a registry port by TLS with the cluster's key: as a mirror does, or as containerd does."""

from collections.abc import Sequence
from http.client import HTTP_PORT, HTTPS_PORT
from ssl import SSLContext, SSLEOFError
from typing import Any
from urllib.parse import urlsplit

import requests
from requests.adapters import HTTPAdapter
from urllib3 import HTTPSConnectionPool

from app.access.access import server_name
from app.access.client_tls import client_context, trusted_certificates
from app.access.tls import context_for
from app.net.http_client import root_cause


class KeyRefused(OSError):
    """The handshake has failed."""


def connect_as_peer(session: requests.Session, base_url: str, keys: Sequence[bytes]) -> str:
    """Prepare the session for the mirror at this URL, and return the URL to use. Without keys, nothing changes.

    The session's requests to that URL may raise `KeyRefused`.
    """
    if not keys:
        return base_url
    address = urlsplit(base_url).netloc
    return _mount(session, base_url, context_for(keys[0], is_server=False), server_name(keys[0], address))


def connect_as_client(session: requests.Session, base_url: str, keys: Sequence[bytes]) -> str:
    """Like `connect_as_peer`, but for requests with the token, which only a mirror may see.

    A session can be prepared for only one of the two.
    """
    if not keys:
        return base_url
    return _mount(session, base_url, client_context(trusted_certificates(keys)), name=None)


def _mount(session: requests.Session, base_url: str, context: SSLContext, name: str | None) -> str:
    url = f"https://{urlsplit(base_url).netloc}"
    session.mount(f"{url}/", _TlsAdapter(base_url, context, name))
    return url


class _TlsAdapter(HTTPAdapter):
    """Has a pool of its own, since `requests` would add the public CAs to our context, and so trust any website."""

    def __init__(self, base_url: str, context: SSLContext, name: str | None) -> None:
        super().__init__()
        parts = urlsplit(base_url)
        self._pool = HTTPSConnectionPool(
            str(parts.hostname),
            parts.port or (HTTP_PORT if parts.scheme == "http" else HTTPS_PORT),
            ssl_context=context,
            server_hostname=name,
            assert_hostname=False,
        )

    def get_connection_with_tls_context(self, *_arguments: Any, **_options: Any) -> HTTPSConnectionPool:
        return self._pool

    def cert_verify(self, *_arguments: Any, **_options: Any) -> None:
        """Leave the pool as it is. Its context verifies the certificate."""

    def send(self, *arguments: Any, **options: Any) -> requests.Response:
        try:
            return super().send(*arguments, **options)
        except requests.exceptions.SSLError as error:
            if isinstance(root_cause(error), SSLEOFError):  # the connection has merely ended, as when a mirror stops
                raise
            raise KeyRefused from error

    def close(self) -> None:
        self._pool.close()
