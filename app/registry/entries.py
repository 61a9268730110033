"""The outermost layer of the registry port. It finds a request's `Entry`, and responds to containerd's login.

That login is the only request that needs no token, since it comes to get one (`tickets.py`).
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from app.access.access import AccessLayer
from app.oci.entry import Entry
from app.registry.tickets import Tickets
from app.source import ENTRY, ResponseBody


@dataclass(frozen=True, slots=True)
class EntryLayer:
    """Leaves all other requests to `access_layer`."""

    tickets: Tickets
    access_layer: AccessLayer

    def admits(self, environ: Mapping[str, Any]) -> bool:
        """See `AccessLayer.admits`."""
        return self.access_layer.admits(environ)

    def __call__(self, environ: dict[str, Any], start_response: Any) -> ResponseBody:
        environ[ENTRY], environ["PATH_INFO"] = Entry.of_path(environ["PATH_INFO"])
        if self.tickets.is_login(environ):
            response = self.tickets.log_in(environ, self.access_layer)
            start_response(response.status, response.headers)
            return response.body
        return self.access_layer(environ, start_response)
