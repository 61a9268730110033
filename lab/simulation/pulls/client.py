"""The HTTP client of the model of containerd. Pulls and checks both use it, as in the real releases.

- It follows redirects, but the run fails if one leads to another host or scheme, which the mirror must never ask for.
  A `Location` that is no URL is only an error of that request. The model has no TLS.
- Of the errors of all hosts, 1.x reports the first one that is no 404. containerd 2 reports the first status other than
  404, else a 404, else the first error. Source: `Resolve` in its `remotes/docker/resolver.go`.
- Each pull has its own connections and its own login for each host. It sends the secret only after a 401, and repeats
  the whole request then, as after a 429. containerd 2 also repeats it after one server error of the last host.
- After a Bearer challenge, it posts the secret to the realm, or sends a GET if it has none. The token then replaces the
  `Authorization` of the hosts.toml for the rest of the pull.
- Only containerd 2 applies `dial_timeout`. From 2.3 on, it limits the wait for a response.
  Unlike 2.4, the model does not repeat a request to its last host after a timeout.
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

#: containerd sends a request to one host at most this often.
_MAX_REQUESTS = 5
_MAX_REDIRECTS = 10
#: containerd asks the next host if the head of a response takes this long.
_HEAD_S = 30.0
#: The time limit of containerd's dialer.
_CONNECT_S = 30.0
_DENIED = "pull access denied, repository does not exist or may require authorization"


class _RequestFailed(Exception):
    """Its text is that of containerd or of Go, since the mirror reads it after a check."""

    def __init__(self, text: str, status: int | None = None) -> None:
        super().__init__(text)
        self.status = status


@dataclass
class Response:
    connection: socket
    address: tuple[str, int]
    head: str
    #: Takes the connection back after the body.
    idle: list[socket]

    @property
    def status(self) -> int:
        return int(self.head.split(maxsplit=2)[1])

    @property
    def status_text(self) -> str:
        """The status with its reason phrase."""
        return self.head.splitlines()[0].partition(" ")[2]

    def field(self, name: str) -> str:
        found = re.search(f"\n{name}: ([^\r]*)", self.head, re.IGNORECASE)
        return found[1] if found else ""

    def release(self) -> None:
        """Keep the connection for the attempt's next request."""
        self.idle.append(self.connection)


class HostClient:
    """Sends the requests of one pull to the hosts of its hosts.toml. `name` is the image's full name."""

    def __init__(self, host: Host, entries: Sequence[HostEntry], name: str, secret: Secret) -> None:
        self.entries = entries
        #: Where the latest request has gone.
        self.last_asked = MIRROR
        #: The token of each host at which the mirror has asked for the secret.
        self.tokens: dict[HostEntry, str] = {}
        self._host = host
        self._is_2 = host.release >= (2, 0)
        self._registry, _, self._repository = repository_of(name).partition("/")
        self._name = name
        self._errors: list[_RequestFailed] = []
        self._secret = secret
        # The hosts at which the registry has asked for the secret.
        self._logins: set[HostEntry] = set()
        # The open connections, by the host that was asked and the address that they lead to.
        self._idle: defaultdict[tuple[HostEntry, tuple[str, int]], list[socket]] = defaultdict(list)

    def close(self) -> None:
        for connections in self._idle.values():
            for each in connections:
                each.close()

    @property
    def error(self) -> str:
        """The error that containerd reports if no host resolves the name."""
        priorities = {None: 1, 404: 2} if self._is_2 else {404: 0}
        return str(max(self._errors, key=lambda each: priorities.get(each.status, 3)))

    def places(self) -> Iterator[tuple[HostEntry, str]]:
        """Yield each host and path at which containerd tries to resolve the name."""
        reference = self._name[len(repository_of(self._name)) + 1 :]
        is_digest = "@" in self._name
        yield from ((each, f"manifests/{reference}") for each in self.entries if each.resolves or is_digest)
        has_status = any(each.status not in (None, 404) for each in self._errors)
        if is_digest and not (self._is_2 and has_status):
            yield from ((each, f"blobs/{reference}") for each in self.entries)

    def request(self, entry: HostEntry, method: str, path: str, fields: str = "") -> Response | None:
        """Ask one host, and read the head of the response. Return None unless the host has the content."""
        query = "" if self._registry in entry.api else f"?ns={self._registry}"
        try:
            return self._repeat(entry, method, f"{entry.api}/{self._repository}/{path}{query}", fields)
        except _RequestFailed as error:
            self._errors.append(error.with_traceback(None))
            return None

    def _repeat(self, entry: HostEntry, method: str, url: str, fields: str) -> Response:
        previous = None
        for _ in range(_MAX_REQUESTS):
            response = self._follow(entry, method, url, fields)
            if (status := response.status) < 300:
                return response
            if status == 401 and (challenge := response.field("WWW-Authenticate")):
                self._log_in(entry, challenge)
            elif status in (500, 503, 504) and self._is_2 and entry is self.entries[-1] and status != previous:
                previous = status
            elif status != 429:
                break
        if status == 404:
            raise _RequestFailed(f"{self._name}: not found", status)
        raise _RequestFailed(f"unexpected status from {method} request to {url}: {response.status_text}", status)

    def _log_in(self, entry: HostEntry, challenge: str) -> None:
        if realm := re.match('Bearer realm="([^"]*)"', challenge):
            self.tokens[entry] = self.tokens.get(entry) or self._fetch_token(entry, realm[1])
        elif self._secret is Secret.NONE:
            raise _RequestFailed(f"{_DENIED}: authorization failed: no basic auth credentials")
        else:
            self._logins.add(entry)

    def _fetch_token(self, entry: HostEntry, realm: str) -> str:
        user_info, _, place = realm.removeprefix("http://").partition("@")
        realm = f"http://{place}"
        fields = f"Authorization: Basic {b64encode(user_info.encode()).decode()}\r\n"
        if self._secret is Secret.NONE:
            response = self._send(entry, "GET", realm, fields)
        else:
            form = urlencode({"grant_type": "password", "username": registry.USER, "password": self._secret.value})
            fields += f"Content-Type: application/x-www-form-urlencoded\r\nContent-Length: {len(form)}\r\n"
            response = self._send(entry, "POST", realm, fields, form)
        if response.status != 200:
            raise _RequestFailed(f"failed to authorize: unexpected status: {response.status}")
        with response.connection as connection:
            try:
                document = json.loads(connection.recv(int(response.field("Content-Length"))))
            except (OSError, ValueError) as error:
                raise _RequestFailed("failed to authorize: unable to decode token response") from error
        return document["token" if self._secret is Secret.NONE else "access_token"]

    def _follow(self, entry: HostEntry, method: str, url: str, fields: str) -> Response:
        """Send a request, and follow its redirects."""
        fields = entry.fields + fields
        if token := self.tokens.get(entry):
            fields = re.sub("Authorization: .*\n", "", fields) + f"Authorization: Bearer {token}\r\n"
        for _ in range(_MAX_REDIRECTS):
            response = self._send(entry, method, url, fields)
            if response.status // 100 != 3:
                return response
            location = response.field("Location")
            if location.startswith(":"):
                reason = f'failed to parse Location header "{location}": parse ":": missing protocol scheme'
                raise _no_response(method, url, reason)
            url = urljoin(url, location)
            assert urlsplit(url)[:2] == urlsplit(entry.api)[:2], f"a redirect to another host or scheme: {url}"
        raise _no_response(method, url, f"stopped after {_MAX_REDIRECTS} redirects")

    def _send(self, entry: HostEntry, method: str, url: str, fields: str, body: str = "") -> Response:
        """Send one request. After a 2xx, the caller owns the connection."""
        name, _, target = url.partition("://")[2].partition("/")
        host, _, port = name.partition(":")
        address = self.last_asked = host, int(port)
        lines = f"{method} /{target} HTTP/1.1\r\nHost: {name}\r\nUser-Agent: containerd/v{self._host.containerd}\r\n"
        if address == registry.ADDRESS and entry in self._logins:
            lines += registry.login_field(self._secret)
        idle = self._idle[entry, address]
        is_reused = bool(idle)
        with ExitStack() as ending:
            connection = ending.enter_context(idle.pop() if is_reused else socket())
            try:
                if not is_reused:
                    connection.settimeout((self._is_2 and entry.dial_timeout_s) or _CONNECT_S)
                    connection.connect(address)
            except OSError as error:
                reason = "i/o timeout" if isinstance(error, TimeoutError) else "connect: connection refused"
                raise _no_response(method, url, f"dial tcp {name}: {reason}") from error
            try:
                connection.settimeout(_HEAD_S if self._host.release >= (2, 3) else None)
                connection.setsockopt(SOL_SOCKET, SO_RCVLOWAT, 1)
                connection.sendall(f"{lines}{fields}\r\n{body}".encode())
                response = Response(connection, address, registry.read_head(connection), idle)
            except TimeoutError as error:
                raise _no_response(method, url, "net/http: timeout awaiting response headers") from error
            except OSError as error:
                if is_reused:
                    return self._send(entry, method, url, fields, body)
                raise _no_response(method, url, "EOF") from error
            if response.status < 300:
                ending.pop_all()
            elif method == "HEAD" or response.field("Content-Length") == "0":
                ending.pop_all()
                response.release()
        return response


def _no_response(method: str, url: str, reason: str) -> _RequestFailed:
    return _RequestFailed(f'failed to do request: {method.title()} "{url}": {reason}')
