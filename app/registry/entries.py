"""The outermost layer of the registry port, which tells our entries in hosts.toml apart by their path prefix."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from app.access.layer import AccessLayer
from app.oci.entry import Entry
from app.registry.tickets import Tickets
from app.wsgi_contract import ADMITTED, ENTRY, ResponseBody


@dataclass(frozen=True, slots=True)
class EntryLayer:
    """Finds each request's `Entry`, responds to containerd's login, and passes all else to `access_layer`."""

    tickets: Tickets
    access_layer: AccessLayer

    def admits(self, environ: Mapping[str, Any]) -> bool:
        """Return whether the request has a valid credential, or needs none (--open).

        When a client has too many connections, the server keeps a new one only if this is true.
        """
        return self.access_layer.admits(environ)

    def __call__(self, environ: dict[str, Any], start_response: Any) -> ResponseBody:
        # `/last/v2/app/…` becomes `Entry.LAST` and `/v2/app/…`, so the inner layers see the same paths for all entries.
        environ[ENTRY], environ["PATH_INFO"] = Entry.of_path(environ["PATH_INFO"])

        # A login comes to get a token, so it can't be required to have one. Its ticket authenticates it instead.
        if self.tickets.is_login(environ):
            environ[ADMITTED] = True  # or a flood could evict the connection while we read the secret
            response = self.tickets.log_in(environ, self.access_layer)
            start_response(response.status, response.headers)
            return response.body

        return self.access_layer(environ, start_response)
