"""Lets a real containerd judge whether a hosts.toml means the same after Rykte has added its mirror.

Rykte adds its mirror to the operator's hosts.toml as the first host, and usually again as the last entry (with the path
`/last/`), where a request tells the mirror that the other hosts have failed. Nothing else may change: if containerd
asked a cache and then the registry before, it must now ask the mirror, the cache, the registry, the mirror again, and
the registry once more, since the file's server always comes last.

The judge resolves an image twice, without and with Rykte's entries, and compares the requests that containerd sends.
`ctr` reads the files with containerd's own code, and needs no daemon for that. All its requests go to a proxy that
plays each host, so registries can have real names. No host has the image, so containerd asks them all, in its order.
"""

import shutil
import socket
import ssl
import subprocess
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from http.client import parse_headers
from pathlib import Path

from gevent.server import StreamServer

from app.hosts.files import HostsFiles
from app.hosts.mirrors import Mirrors
from app.hosts.registries import Registry
from app.hosts.schema import WRITTEN_BY_RYKTE
from lab.nodes.containerd import Release
from tests.integration.certificates import create_certificate, server_context
from tests.integration.hosts_shapes import REGISTRY, Case

_MIRROR = "mirror.test:7950"
_TAG = ":1"
_DIGEST = f"@sha256:{0:064}"
#: A request does not show which certificates containerd would accept. So each host redirects it to these two in turn.
#: With our `ca`, containerd reaches the first of them, and with `skip_verify` both.
_PROBES = ("private.test", "unknown.test")


@dataclass(frozen=True, slots=True)
class _Request:
    """What containerd sent to a host. `trusted` has the `_PROBES` whose certificate it accepted with these options."""

    host: str
    path: str
    is_tls: bool
    headers: frozenset[tuple[str, str]]
    has_client_certificate: bool
    trusted: frozenset[str] = frozenset()

    def stands_in_for(self, other: _Request) -> bool:
        """Return whether this goes to the same place, with at least the same options."""
        is_same_place = self.host == other.host and self.path == other.path
        lacks_certificate = other.has_client_certificate and not self.has_client_certificate
        has_all_options = self.headers >= other.headers and self.trusted >= other.trusted and not lacks_certificate
        return is_same_place and has_all_options


class Judge:
    """One release's `ctr`, and the proxy that records its requests."""

    def __init__(self, release: Release, home: Path) -> None:
        self._release = release
        self._home = home
        self._certs = home / "certs.d"
        self._requests: list[_Request] = []
        self.is_version_1 = release.config_version() == 2

        hosts_by_certificate = {probe: [probe] for probe in _PROBES}
        hosts_by_certificate |= {"client": ["client"], "public": [REGISTRY, "cache.test", "plain.test", "bare.test"]}
        self._contexts = {
            name: server_context(*create_certificate(home, name, hosts=hosts))
            for name, hosts in hosts_by_certificate.items()
        }
        for context in self._contexts.values():
            context.verify_mode = ssl.CERT_OPTIONAL
            context.load_verify_locations(home / "client.crt")
        self._proxy = StreamServer(("127.0.0.1", 0), self._serve)
        self._proxy.start()

    def close(self) -> None:
        self._proxy.stop(timeout=1)

    def check(self, case: Case) -> None:
        """Assert that containerd asks the same hosts in the same way with our blocks, apart from our own entries."""
        self._write(case)
        before = {name: self._pull(name) for name in (_TAG, _DIGEST)}

        mirrors = Mirrors((f"http://{_MIRROR}",), header={"X-Mirror": "6"}, is_surely_2=not self.is_version_1)
        learned = [REGISTRY] if case.is_learned else []
        outcomes = HostsFiles(self._certs).add([Registry.parse("_default")], mirrors, learned=learned)
        text_with_rykte = (self._certs / (REGISTRY if case.is_learned else case.directory) / "hosts.toml").read_text()

        try:
            assert {each.outcome for each in outcomes} == {"written"}, outcomes
            assert WRITTEN_BY_RYKTE in text_with_rykte  # so the rest also shows that containerd ignores this key
            for name, requests_before in before.items():
                _assert_same_meaning(
                    requests_before, self._pull(name), is_tag=name == _TAG, needs_last_entry=case.needs_last_entry
                )
        except AssertionError as error:
            error.add_note(f"{case}\n\nThe file without Rykte:\n{case.text}\n\nThe file with Rykte:\n{text_with_rykte}")
            raise

    def _write(self, case: Case) -> None:
        """Replace the hosts directory by the case's hosts.toml, and the certificate files that it may name."""
        shutil.rmtree(self._certs, ignore_errors=True)
        directory = self._certs / case.directory
        directory.mkdir(parents=True)
        if case.text:
            (directory / "hosts.toml").write_bytes(case.text.encode())
        client = (self._home / "client.crt").read_bytes() + (self._home / "client.key").read_bytes()
        authority = (self._home / f"{_PROBES[0]}.crt").read_bytes()
        for name in "ca.pem", "client.pem", *case.beside:
            (directory / name).write_bytes(authority if name.startswith("ca.") else client)

    def _pull(self, name: str) -> list[_Request]:
        """Resolve an image that nobody has, and return the requests for its manifest."""
        self._requests = []
        proxy = f"http://127.0.0.1:{self._proxy.server_port}"
        environment = {"HTTP_PROXY": proxy, "HTTPS_PROXY": proxy, "SSL_CERT_FILE": f"{self._home}/public.crt"}
        environment["SSL_CERT_DIR"] = str(self._certs)  # reading the system's certificates would take most of the time
        command = [str(self._release.ctr_binary), "content", "fetch-object", "--hosts-dir", str(self._certs)]
        command.append(f"{REGISTRY}/a/b{name}")
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False)
        assert "failed to decode" not in done.stderr, f"containerd ignores the file: {done.stderr}"
        assert self._requests or "no resolve hosts" in done.stderr, done.stderr
        return [each for each in self._requests if "/manifests/" in each.path]

    def _serve(self, connection: socket.socket, _address: object) -> None:
        """Handle a connection as an HTTP proxy. After a CONNECT, play the target host with TLS."""
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        method, target, headers = _read_head(connection)
        if method != "CONNECT":
            connection.sendall(self._respond("/" + target.split("/", 3)[3], headers, None))
            return
        connection.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
        context = self._contexts.get(target.partition(":")[0], self._contexts["public"])
        # The handshake fails if containerd refuses the certificate.
        with suppress(OSError), closing(context.wrap_socket(connection, server_side=True)) as tls:
            _, path, headers = _read_head(tls)
            tls.sendall(self._respond(path, headers, tls))

    def _respond(self, path: str, headers: list[tuple[str, str]], tls: ssl.SSLSocket | None) -> bytes:
        """Record a request, and return the response: a redirect to the next of the `_PROBES`, or in the end a 404."""
        host = dict(headers)["Host"]
        if host in _PROBES:
            # containerd has followed a redirect here, so it accepts this certificate with the last host's options.
            self._requests[-1] = replace(self._requests[-1], trusted=self._requests[-1].trusted | {host})
        else:
            custom_headers = frozenset(each for each in headers if each[0].startswith("X-"))
            self._requests.append(
                _Request(
                    host,
                    path,
                    is_tls=tls is not None,
                    headers=custom_headers,
                    has_client_certificate=bool(tls and tls.getpeercert()),
                )
            )

        status = "404 Not Found"
        if host not in (_PROBES[-1], _MIRROR) and "/blobs/" not in path:
            status = f"307 Redirect\r\nLocation: https://{_PROBES[1] if host in _PROBES else _PROBES[0]}/"
        return f"HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: 0\r\n\r\n".encode()


def _read_head(connection: socket.socket) -> tuple[str, str, list[tuple[str, str]]]:
    with connection.makefile("rb") as file:
        method, target, _ = file.readline().decode().split()
        return method, target, parse_headers(file).items()


def _assert_same_meaning(
    without_rykte: list[_Request], with_rykte: list[_Request], *, is_tag: bool, needs_last_entry: bool
) -> None:
    """Assert that containerd asks the mirror first, and then the same hosts as without Rykte.

    Two additions are allowed: the mirror's last entry, and a copy of the server before that entry.
    """
    difference = "\n".join(map(str, ["Without Rykte:", *without_rykte, "With Rykte:", *with_rykte]))
    assert with_rykte, difference
    first, *rest = with_rykte
    assert first.host == _MIRROR, difference
    assert first.path.startswith("/v2/"), difference

    last_entries = [index for index, each in enumerate(rest) if each.host == _MIRROR and each.path.startswith("/last/")]
    if not last_entries:
        assert rest == without_rykte, difference
        assert not needs_last_entry, difference
        return

    before_last_entry = rest[: last_entries[0]]
    after_last_entry = rest[last_entries[0] + 1 :]
    # containerd always asks the file's `server` last, so after the mirror's last entry. Rykte may therefore list the
    # server as a host before that entry too.
    is_server_copied = (
        len(after_last_entry) == 1 and before_last_entry == without_rykte and without_rykte[-1:] == after_last_entry
    )
    assert is_server_copied or before_last_entry + after_last_entry == without_rykte, difference

    # A request for a tag at the last entry tells the mirror of an outage, so each host must have been asked by then.
    if is_tag:
        for late in after_last_entry:
            assert any(early.stands_in_for(late) for early in before_last_entry), difference
