"""Responds to the requests of containerd's checks; see `app/upstream/check.py`."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from app.access.access import AccessLayer
from app.oci.key import is_check_registry
from app.source import ResponseBody
from app.upstream.check import RegistryCheck


@dataclass(frozen=True, slots=True)
class RedirectLayer:
    """Comes before `AccessLayer`, since a check has no token: that would follow the redirect. It serves no content."""

    check: RegistryCheck
    access_layer: AccessLayer

    def admits(self, environ: Mapping[str, Any]) -> bool:
        """See `AccessLayer.admits`."""
        return self.check.is_running(environ) or self.access_layer.admits(environ)

    def __call__(self, environ: dict[str, Any], start_response: Any) -> ResponseBody:
        if not is_check_registry(environ.get("QUERY_STRING", "").removeprefix("ns=")):
            return self.access_layer(environ, start_response)
        # No request is marked as `ADMITTED`, or whoever knows the digest could keep all connections of the port busy.
        # containerd would leave the connection open, where it counts against the limit of its address.
        headers = [("Content-Length", "0"), ("Connection", "close")]
        if (target := self.check.redirect(environ)) is None:
            start_response("404 Not Found", headers)
        else:
            start_response("307 Temporary Redirect", [*headers, ("Location", target)])
        return ()
