"""The outermost layer of the registry port. It finds a request's `Entry`, and responds to those that need no token.

containerd sends a host's headers on to the target of a redirect. So the requests that are redirected have no token:
those of the first entry, and those of containerd's checks (`app/upstream/check.py`). They get no content. Nor has
containerd's login a token, since it comes to get one (`tickets.py`).
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from app.access.access import FORWARDED_BY, AccessLayer, variable
from app.oci.entry import Entry
from app.oci.key import is_check_registry
from app.oci.media_types import OCI_MANIFEST
from app.registry.containerd import major_version
from app.registry.content import ContentHandler
from app.registry.oci import OciResponse, redirect_or_404
from app.registry.tickets import Tickets, split_token
from app.source import ENTRY, ResponseBody
from app.upstream.check import RESOLVED, RegistryCheck

_FORWARDED_BY = variable(FORWARDED_BY)
_RESOLVED = OciResponse("200 OK", [("Content-Type", OCI_MANIFEST), ("Content-Length", "2")])


@dataclass(frozen=True, slots=True)
class EntryLayer:
    """Leaves all other requests to `access_layer`.

    It marks no request as `ADMITTED`, or anybody could keep all connections of the port busy.
    """

    check: RegistryCheck
    content: ContentHandler
    tickets: Tickets
    access_layer: AccessLayer

    def admits(self, environ: Mapping[str, Any]) -> bool:
        """See `AccessLayer.admits`."""
        entry, _ = Entry.of_path(environ["PATH_INFO"])
        needs_no_token = entry.redirects or self.check.is_running(environ)
        return needs_no_token or self.access_layer.admits({**environ, **split_token(environ)})

    def __call__(self, environ: dict[str, Any], start_response: Any) -> ResponseBody:
        entry, environ["PATH_INFO"] = Entry.of_path(environ["PATH_INFO"])
        environ[ENTRY] = entry
        if is_check_registry(environ.get("QUERY_STRING", "").removeprefix("ns=")):
            target = self.check.redirect(environ, entry, major_version(environ.get("HTTP_USER_AGENT", "")))
            response = _RESOLVED if target == RESOLVED else redirect_or_404(target)
            # containerd would leave the connection open, where it counts against the limit of its address.
            start_response(response.status, [*response.headers, ("Connection", "close")])
        elif entry.redirects:
            environ.pop(_FORWARDED_BY, None)
            response = self.content.respond_first(environ)
            start_response(response.status, response.headers)
        elif self.tickets.is_login(environ):
            response = self.tickets.log_in(environ)
            start_response(response.status, response.headers)
        else:
            environ.update(split_token(environ))
            return self.access_layer(environ, start_response)
        return response.body
