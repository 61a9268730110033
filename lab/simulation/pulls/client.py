"""The HTTP client of the model of containerd. Pulls and registry checks both use it, as in the real releases.

A hosts.toml lists the servers that containerd asks for an image, in order: usually the *mirror* (Rykte's process on the
same machine), and then the registry. A `HostEntry` describes such a server, whereas a `Host` is a simulated machine. In
a *check*, the mirror lets containerd send a request to the registry, and reads the error's text to learn whether the
registry is down.

The mirror depends on the following habits of containerd, so the model copies them:

- It follows redirects, but the run fails if one leads to another host or scheme, which the mirror must never ask for.
  A `Location` that is no URL is only an error of that request. The model has no TLS.
- Of the errors of all servers, 1.x reports the first one that is no 404. containerd 2 reports the first status other
  than 404, else a 404, else the first error. Source: `Resolve` in its `remotes/docker/resolver.go`.
- Each pull has its own connections and its own login for each server. It sends the secret only after a 401, and repeats
  the whole request then, as after a 429. containerd 2 also repeats it after one 5xx of the last server.
- After a Bearer challenge, it posts the secret to the realm, or sends a GET if it has none. The token then replaces the
  `Authorization` of the hosts.toml for the rest of the pull.
- Only containerd 2 applies `dial_timeout`. From 2.3 on, it limits the wait for a response.
  Unlike 2.4, the model does not repeat a request to its last server after a timeout.
"""

import json
import re
from base64 import b64encode
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from socket import SO_RCVLOWAT, SOL_SOCKET
from urllib.parse import urlencode, urljoin, urlsplit

from gevent.socket import socket

from lab.simulation.pulls import registry
from lab.simulation.pulls.hosts import MIRROR, HostEntry
from lab.simulation.pulls.scenario import Host, Secret, repository_of

#: containerd sends a request to one server at most this often.
_MAX_REQUESTS = 5
_MAX_REDIRECTS = 10
#: containerd asks the next server if the head of a response takes this long.
_RESPONSE_TIMEOUT_S = 30.0
#: The time limit of containerd's dialer.
_DIAL_TIMEOUT_S = 30.0
_DENIED = "pull access denied, repository does not exist or may require authorization"


class _RequestFailed(Exception):
    """Its text is that of containerd or of Go, since the mirror reads it after a check."""

    def __init__(self, text: str, status: int | None = None) -> None:
        super().__init__(text)
        self.status = status


@dataclass
class Response:
    """The head of a response. Its body is still unread in `connection`."""

    connection: socket
    address: tuple[str, int]
    head: str
    #: The client's pool, to which `release` returns the connection.
    idle_connections: list[socket]

    @property
    def status(self) -> int:
        return int(self.head.split(maxsplit=2)[1])

    @property
    def status_text(self) -> str:
        """The status with its reason phrase."""
        return self.head.splitlines()[0].partition(" ")[2]

    def header(self, name: str) -> str:
        """Return the value of a header, or "" if there is none."""
        found = re.search(f"\n{name}: ([^\r]*)", self.head, re.IGNORECASE)
        return found[1] if found else ""

    def release(self) -> None:
        """Keep the connection for the attempt's next request."""
        self.idle_connections.append(self.connection)


class HostClient:
    """Sends the requests of one pull to the servers of its hosts.toml. `name` is the image's full name."""

    def __init__(self, host: Host, servers: Sequence[HostEntry], name: str, secret: Secret) -> None:
        self._servers = servers
        #: Where the latest request has gone.
        self.last_asked = MIRROR
        #: The token of each server at which the mirror has asked for the secret.
        self.tokens: dict[HostEntry, str] = {}
        self._host = host
        self._is_containerd_2 = host.release >= (2, 0)
        self._registry_name, _, self._repository = repository_of(name).partition("/")
        self._image_name = name
        self._errors: list[_RequestFailed] = []
        self._secret = secret
        # The servers at which the registry has asked for the secret.
        self._servers_with_login: set[HostEntry] = set()
        # The open connections, by the server that was asked and the address that they lead to.
        self._idle_connections: defaultdict[tuple[HostEntry, tuple[str, int]], list[socket]] = defaultdict(list)

    def close(self) -> None:
        for connections in self._idle_connections.values():
            for connection in connections:
                connection.close()

    @property
    def error(self) -> str:
        """The error that containerd reports if no server resolves the name."""

        def priority(error: _RequestFailed) -> int:
            if not self._is_containerd_2:
                return 0 if error.status == 404 else 1
            if error.status is None:  # there was no response
                return 0
            return 1 if error.status == 404 else 2

        # Of several errors with the same priority, `max` returns the first.
        return str(max(self._errors, key=priority))

    def places_to_resolve(self) -> Iterator[tuple[HostEntry, str]]:
        """Yield each server and path at which containerd tries to resolve the name.

        Later places depend on the errors at earlier ones, so request each place before you take the next.
        """
        tag_or_digest = self._image_name[len(repository_of(self._image_name)) + 1 :]
        is_digest = "@" in self._image_name
        for server in self._servers:
            if server.resolves_tags or is_digest:
                yield server, f"manifests/{tag_or_digest}"

        # A digest that no server has as a manifest may still be a blob.
        was_refused = any(error.status not in (None, 404) for error in self._errors)
        if is_digest and not (self._is_containerd_2 and was_refused):
            for server in self._servers:
                yield server, f"blobs/{tag_or_digest}"

    def request(self, server: HostEntry, method: str, path: str, header_lines: str = "") -> Response | None:
        """Ask one server, and read the head of the response. Return None unless the server has the content."""
        # Any other server than the registry itself must be told which registry is meant.
        query = "" if self._registry_name in server.api_url else f"?ns={self._registry_name}"
        url = f"{server.api_url}/{self._repository}/{path}{query}"
        try:
            return self._request_with_retries(server, method, url, header_lines)
        except _RequestFailed as error:
            self._errors.append(error.with_traceback(None))
            return None

    # -- retries, logins and redirects --

    def _request_with_retries(self, server: HostEntry, method: str, url: str, header_lines: str) -> Response:
        """Return a 2xx response, or raise `_RequestFailed`."""
        repeats_after_5xx = self._is_containerd_2 and server is self._servers[-1]
        last_repeated_status = None
        for _ in range(_MAX_REQUESTS):
            response = self._follow_redirects(server, method, url, header_lines)
            status = response.status
            if status < 300:
                return response

            challenge = response.header("WWW-Authenticate")
            if status == 401 and challenge:
                self._log_in(server, challenge)
            elif status in (500, 503, 504) and repeats_after_5xx and status != last_repeated_status:
                last_repeated_status = status
            elif status != 429:  # after a rate limit, the request is simply sent again
                break

        if status == 404:
            raise _RequestFailed(f"{self._image_name}: not found", status)
        raise _RequestFailed(f"unexpected status from {method} request to {url}: {response.status_text}", status)

    def _log_in(self, server: HostEntry, challenge: str) -> None:
        """Prepare the login for the next request, after a 401. The mirror wants Bearer, and the registry Basic."""
        bearer = re.match('Bearer realm="([^"]*)"', challenge)
        if bearer:
            self.tokens[server] = self.tokens.get(server) or self._fetch_token(server, realm=bearer[1])
        elif self._secret is Secret.NONE:
            raise _RequestFailed(f"{_DENIED}: authorization failed: no basic auth credentials")
        else:
            self._servers_with_login.add(server)

    def _fetch_token(self, server: HostEntry, realm: str) -> str:
        """Exchange the pull's secret for a token at `realm`, which is the URL in the mirror's challenge."""
        # That URL has the form "http://user:password@place". Go moves the part before the "@" into a header.
        user_info, _, place = realm.removeprefix("http://").partition("@")
        realm = f"http://{place}"
        header_lines = f"Authorization: Basic {b64encode(user_info.encode()).decode()}\r\n"
        if self._secret is Secret.NONE:
            response = self._send(server, "GET", realm, header_lines)
        else:
            form = urlencode({"grant_type": "password", "username": registry.USER, "password": self._secret.value})
            header_lines += f"Content-Type: application/x-www-form-urlencoded\r\nContent-Length: {len(form)}\r\n"
            response = self._send(server, "POST", realm, header_lines, form)

        if response.status != 200:
            raise _RequestFailed(f"failed to authorize: unexpected status: {response.status}")
        with response.connection as connection:
            try:
                document = json.loads(connection.recv(int(response.header("Content-Length"))))
            except (OSError, ValueError) as error:
                raise _RequestFailed("failed to authorize: unable to decode token response") from error
        return document["token" if self._secret is Secret.NONE else "access_token"]

    def _follow_redirects(self, server: HostEntry, method: str, url: str, header_lines: str) -> Response:
        """Send a request, and follow its redirects."""
        header_lines = server.header_lines + header_lines
        if token := self.tokens.get(server):
            header_lines = re.sub("Authorization: .*\n", "", header_lines)
            header_lines += f"Authorization: Bearer {token}\r\n"

        for _ in range(_MAX_REDIRECTS):
            response = self._send(server, method, url, header_lines)
            if response.status // 100 != 3:
                return response
            location = response.header("Location")
            if location.startswith(":"):  # Go can't parse this as a URL
                reason = f'failed to parse Location header "{location}": parse ":": missing protocol scheme'
                raise _no_response(method, url, reason)
            url = urljoin(url, location)
            assert urlsplit(url)[:2] == urlsplit(server.api_url)[:2], f"a redirect to another host or scheme: {url}"
        raise _no_response(method, url, f"stopped after {_MAX_REDIRECTS} redirects")

    # -- a single request --

    def _send(self, server: HostEntry, method: str, url: str, header_lines: str, body: str = "") -> Response:
        """Send one request. After a 2xx, the caller owns the connection."""
        authority, _, target = url.partition("://")[2].partition("/")
        ip, _, port = authority.partition(":")
        address = ip, int(port)
        self.last_asked = address

        head = f"{method} /{target} HTTP/1.1\r\nHost: {authority}\r\n"
        head += f"User-Agent: containerd/v{self._host.containerd}\r\n"
        if address == registry.ADDRESS and server in self._servers_with_login:
            head += registry.login_header(self._secret)

        idle_connections = self._idle_connections[server, address]
        is_reused = bool(idle_connections)
        with ExitStack() as cleanup:  # closes the connection, unless `pop_all` is called
            connection = cleanup.enter_context(idle_connections.pop() if is_reused else socket())
            if not is_reused:
                self._connect(connection, server, address, method, url)

            try:
                response_head = self._exchange(connection, request=f"{head}{header_lines}\r\n{body}")
            except TimeoutError as error:
                raise _no_response(method, url, "net/http: timeout awaiting response headers") from error
            except OSError as error:
                # The server may have closed an idle connection, so Go tries again on another one.
                if is_reused:
                    return self._send(server, method, url, header_lines, body)
                raise _no_response(method, url, "EOF") from error

            response = Response(connection, address, response_head, idle_connections)

            # The connection stays open for the body of a success, or for reuse if there is no body to skip.
            if response.status < 300:
                cleanup.pop_all()
            elif method == "HEAD" or response.header("Content-Length") == "0":
                cleanup.pop_all()
                response.release()
        return response

    def _exchange(self, connection: socket, request: str) -> str:
        """Write a request to an open connection, and return the head of the response. Raises `OSError`."""
        connection.settimeout(_RESPONSE_TIMEOUT_S if self._host.release >= (2, 3) else None)
        # Wake up at the first byte. On a reused connection, reading the previous body has raised this mark.
        connection.setsockopt(SOL_SOCKET, SO_RCVLOWAT, 1)
        connection.sendall(request.encode())
        return registry.read_head(connection)

    def _connect(self, connection: socket, server: HostEntry, address: tuple[str, int], method: str, url: str) -> None:
        """Connect, or raise `_RequestFailed` with Go's text, which names the request's method and URL."""
        ip, port = address
        try:
            connection.settimeout(self._dial_timeout_s(server))
            connection.connect(address)
        except OSError as error:
            reason = "i/o timeout" if isinstance(error, TimeoutError) else "connect: connection refused"
            raise _no_response(method, url, f"dial tcp {ip}:{port}: {reason}") from error

    def _dial_timeout_s(self, server: HostEntry) -> float:
        if self._is_containerd_2 and server.dial_timeout_s:
            return server.dial_timeout_s
        return _DIAL_TIMEOUT_S


def _no_response(method: str, url: str, reason: str) -> _RequestFailed:
    return _RequestFailed(f'failed to do request: {method.title()} "{url}": {reason}')
