"""The client of the Kubernetes API server for `rykte untaint`, which runs on asyncio and needs watches.

It is lightkube's own client, with the address and credentials of a `KubernetesApi`. Its errors are not translated.
"""

import ssl
from collections.abc import Callable

import httpx2
import msgspec
from lightkube import ApiError, AsyncClient

from app.kubernetes.api import KubernetesApi, KubernetesError

#: Time limit for connecting, and for each read or write. Only a watch may be silent for longer.
_IO_TIMEOUT_S = 10.0
#: What `async_client` and its requests may raise. `HTTPError` includes lightkube's `ApiError`. A response that is not
#: JSON can come from a proxy in front of the API server.
ASYNC_CLIENT_ERRORS = (httpx2.HTTPError, OSError, msgspec.DecodeError, KubernetesError)


def async_client(api: KubernetesApi, on_success: Callable[[], None] = lambda: None) -> AsyncClient:
    """Return a client for one list, watch or change. The caller closes it.

    `on_success` is called for each response with a status of success. Without it, the caller could not tell a watch
    that has no changes to report from one that the API server has never accepted.
    """
    config = api.read_config(namespace=None)
    transport = _SuccessReportingTransport(api.read_tls_context(), on_success)
    return AsyncClient(config, timeout=httpx2.Timeout(_IO_TIMEOUT_S), trust_env=False, transport=transport)


class _SuccessReportingTransport(httpx2.AsyncHTTPTransport):
    """Calls `on_success` as soon as the headers of a successful response arrive, which lightkube does not show."""

    def __init__(self, tls_context: ssl.SSLContext, on_success: Callable[[], None]) -> None:
        super().__init__(verify=tls_context)
        self._on_success = on_success

    async def handle_async_request(self, request: httpx2.Request) -> httpx2.Response:
        response = await super().handle_async_request(request)
        if response.is_success:
            self._on_success()
        return response


def http_status_of(error: Exception) -> int | None:
    """Return the status with which the API server has refused a request, or None for any other error."""
    if isinstance(error, ApiError):  # it has no `response` if it arrives inside a running watch
        return error.status.code
    if isinstance(error, httpx2.HTTPStatusError):  # lightkube makes no `ApiError` for a watch that is refused at once
        return error.response.status_code
    return None


def summary_of(error: Exception) -> str:
    """Return the first line of the error's text, or its class if it has no text."""
    first_line = str(error).partition("\n")[0]
    return first_line or type(error).__name__
