"""Lets one decision about a tag span several HTTP requests of containerd. A random *ticket* connects them.

There are two reasons to send containerd away, and have it come back:

- **The decision needs the pod's pull secret.** The mirror responds 401, and names itself as the token service.
  containerd posts the secret there, or sends a GET if the pod has none. It then repeats its request with the login
  token that it has received, which names the ticket. A Basic challenge would not do, since the pod's password would
  replace containerd's token for the rest of the pull.
- **The decision takes long.** From 2.3 on, containerd waits only 30 s for a response. So the mirror redirects the
  request to the same entry, with the ticket in the query. That is the only redirect that containerd follows.

A tenant can read the URL of a failed request in their pod's events, and their own registry can send containerd to any
URL for a login. So a ticket's ID opens nothing, and the login also needs a password. Go hides that password if the
request fails without a status, but containerd prints it after an error status. So a mirror that has no room for a login
closes the connection instead (`app/server/listener.py`).

Sources: the token authentication of the distribution project, and containerd's `remotes/docker/authorizer.go`.
"""

import base64
import hmac
import json
import secrets
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import parse_qsl, urlencode

import gevent
from gevent import Greenlet
from gevent.pool import Group
from gevent.queue import Empty, Queue

from app.access.access import AccessLayer, ticket_of
from app.content.values import PullSecret
from app.registry.oci import OciResponse
from app.source import LOGIN_PATH, Query

#: Time between two redirects of a waiting request. Go follows ten redirects, which covers `MAX_WAIT_S`.
REDIRECT_INTERVAL_S = 20.0
#: containerd comes back within milliseconds. After this time its pull is over, and the mirror drops the secret.
RETURN_TIMEOUT_S = 5.0
#: Maximum size of a posted secret. The longest usual ones, of ECR and Google, have about 3,000 bytes. A longer one
#: counts as none: a proxy may respond 502 to a header above 8 KB, and a tenant could fake an outage with that.
MAX_SECRET_BYTES = 6000
_PROXY_HEADERS = ("HTTP_VIA", "HTTP_FORWARDED", "HTTP_X_FORWARDED_FOR")


@dataclass(eq=False)
class Ticket:
    """One request whose decision is running. It is the `SecretSource` of `app/upstream/rule.py`."""

    id: str
    query: Query
    client: str  # containerd's address
    authorization: str = field(repr=False)  # of the request
    mirror_address: str  # see `SecretSource`
    awaits_login: bool = False
    _user_info: str = field(default_factory=lambda: f"rykte:{secrets.token_hex(16)}", repr=False)
    responses: "Queue[OciResponse]" = field(default_factory=Queue)
    logins: "Queue[PullSecret]" = field(default_factory=Queue)

    def ask_for_secret(self) -> PullSecret:
        # Go sends a URL's password as Basic authentication, and prints `***` for it if the request fails.
        realm = f"http://{self._user_info}@{self.mirror_address}{LOGIN_PATH}{self.id}"
        challenge = f'Bearer realm="{realm}",service="rykte"'
        self.awaits_login = True
        self.responses.put(OciResponse("401 Unauthorized", [("WWW-Authenticate", challenge), ("Content-Length", "0")]))
        return self.logins.get()

    def accepts_login(self, client: str, authorization: str) -> bool:
        """Return whether a login comes from the pull that was challenged.

        Newer containerds send the headers of hosts.toml to the token service too, and so send their token instead of
        the password.
        """
        basic = f"Basic {base64.b64encode(self._user_info.encode()).decode()}"
        is_known = any(hmac.compare_digest(authorization.encode(), it.encode()) for it in (basic, self.authorization))
        return self.awaits_login and client == self.client and bool(authorization) and is_known


class Tickets:
    """The running decisions. Each has an open request or has just had one, which limits their number."""

    def __init__(
        self, redirect_interval_s: float = REDIRECT_INTERVAL_S, return_timeout_s: float = RETURN_TIMEOUT_S
    ) -> None:
        self._redirect_interval_s = redirect_interval_s
        self._return_timeout_s = return_timeout_s
        #: The tickets whose client is to come back, each with its decision, and the timer that ends the wait.
        self._away: dict[str, tuple[Ticket, Greenlet[..., None], Greenlet[..., None]]] = {}
        self._greenlets = Group()
        #: The key of `PullSecret.id`, which differs in each process.
        self._id_key = secrets.token_bytes(32)

    def stop(self) -> None:
        """End all decisions. Idempotent."""
        self._greenlets.kill()

    def respond(self, query: Query, environ: Mapping[str, Any], decide: Callable[[Ticket], OciResponse]) -> OciResponse:
        """Return the result of `decide`, or a response after which containerd repeats this HEAD request.

        `decide` runs once, in a greenlet of its own, and must raise no `Exception`.
        """
        ticket, decision = self._resume(query, environ) or self._begin(query, environ, decide)
        try:
            response = ticket.responses.get(timeout=self._redirect_interval_s)
            if not ticket.awaits_login:
                return response
        except Empty:
            target = f"?{urlencode({'ns': query.key.registry, 'ticket': ticket.id})}"
            response = OciResponse("307 TEMPORARY REDIRECT", [("Location", target), ("Content-Length", "0")])
        self._away[ticket.id] = ticket, decision, self._greenlets.spawn(self._expire, ticket.id)
        return response

    def is_login(self, environ: Mapping[str, Any]) -> bool:
        """Return whether containerd comes with this request for its token. Each ticket allows that once."""
        away = self._away.get(environ["PATH_INFO"].removeprefix(LOGIN_PATH))
        return away is not None and away[0].accepts_login(environ["REMOTE_ADDR"], environ.get("HTTP_AUTHORIZATION", ""))

    def log_in(self, environ: Mapping[str, Any], access_layer: AccessLayer) -> OciResponse:
        """Pass the secret to the waiting decision, and return a login token. Call this only if `is_login`."""
        ticket, _, _ = self._away[environ["PATH_INFO"].removeprefix(LOGIN_PATH)]
        ticket.awaits_login = False
        ticket.logins.put(self._read_secret(environ))
        token = access_layer.login_token(ticket.client, ticket.id)
        # With `expires_in`, containerd would log in again after that time, and the ticket would be gone.
        body = json.dumps({"token": token, "access_token": token}).encode()
        headers = [("Content-Type", "application/json"), ("Content-Length", str(len(body)))]
        # An open connection would keep the bytes of its last request, and so the secret.
        return OciResponse("200 OK", [*headers, ("Connection", "close")], (body,))

    def _read_secret(self, environ: Mapping[str, Any]) -> PullSecret:
        body = b""
        with suppress(OSError), gevent.Timeout(RETURN_TIMEOUT_S, TimeoutError):
            body = environ["wsgi.input"].read(MAX_SECRET_BYTES + 1)
        form = dict(parse_qsl(body.decode(errors="replace"))) if len(body) <= MAX_SECRET_BYTES else {}
        fields = [form.get(name, "") for name in ("username", "password", "refresh_token")]
        return PullSecret(hmac.digest(self._id_key, json.dumps(fields).encode(), "sha256").hex(), *fields)

    def _begin(
        self, query: Query, environ: Mapping[str, Any], decide: Callable[[Ticket], OciResponse]
    ) -> "tuple[Ticket, Greenlet[..., None]]":
        authorization = environ.get("HTTP_AUTHORIZATION", "")
        is_containerd = query.containerd_major is not None and authorization.partition(" ")[0] in ("", "Bearer")
        # containerd logs in only once in a pull. If it has a login token already, a 401 would only fail the request.
        can_log_in = is_containerd and not ticket_of(authorization)
        is_direct = not any(name in environ for name in _PROXY_HEADERS)
        address = environ.get("HTTP_HOST", "") if can_log_in and is_direct else ""
        ticket = Ticket(secrets.token_hex(16), query, environ["REMOTE_ADDR"], authorization, address)
        return ticket, self._greenlets.spawn(lambda: ticket.responses.put(decide(ticket)))

    def _resume(self, query: Query, environ: Mapping[str, Any]) -> "tuple[Ticket, Greenlet[..., None]] | None":
        parameters = dict(parse_qsl(environ["QUERY_STRING"]))
        ticket_id = parameters.get("ticket") or ticket_of(environ.get("HTTP_AUTHORIZATION", ""))
        if ticket_id not in self._away or self._away[ticket_id][0].query != query:
            return None
        ticket, decision, timer = self._away.pop(ticket_id)
        timer.kill()
        return ticket, decision

    def _expire(self, ticket_id: str) -> None:
        gevent.sleep(self._return_timeout_s)
        if away := self._away.pop(ticket_id, None):
            away[1].kill()
