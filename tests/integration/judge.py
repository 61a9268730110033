"""Generates valid hosts.toml files, and lets a real containerd show that Rykte's blocks don't change their meaning.

`ctr` reads the files with containerd's own code, and needs no daemon for that. All its requests go to a proxy that
plays each host, so registries can have real names.
"""

import json
import random
import shutil
import socket
import ssl
import subprocess
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from http.client import parse_headers
from pathlib import Path
from typing import Any

from gevent.server import StreamServer

from app.hosts.files import HostsFiles
from app.hosts.mirrors import Mirrors
from app.hosts.registries import Registry
from app.hosts.schema import WRITTEN_BY_RYKTE
from lab.nodes.containerd import Release
from tests.integration.certificates import create_certificate, server_context

REGISTRY = "registry.test"
_MIRROR = "mirror.test:7950"
_TAG, _DIGEST = ":1", f"@sha256:{0:064}"
#: Each host redirects to these in turn. A host with our `ca` gets to the first, and one with `skip_verify` to both.
_PROBES = ("private.test", "unknown.test")
_URLS = (f"https://{REGISTRY}", "https://cache.test", "http://plain.test:81", "bare.test", "https://cache.test/v2/hub")
_OPTIONS: dict[str, list[Any]] = {
    "capabilities": [["pull"], ["pull", "resolve"], ["Pull", "Resolve", "push"], ["resolve"], []],
    "ca": ["ca.pem", ["ca.pem"]],
    "client": ["client.pem", [["client.pem", "client.pem"]]],
    "skip_verify": [True, False],
    "override_path": [True, False],
    "header": [{"X-One": "1"}, {"X-One": ["2", "3"], "X-Two": "# 4"}],
}
#: How a host is written, and how often.
_FORMS = {"table": 12, "only a subtable": 2, "dotted": 1}


@dataclass(frozen=True, slots=True)
class Case:
    """An operator's directory, without a hosts.toml if `text` is empty. `is_learned`: the registry gets a copy."""

    text: str
    directory: str = REGISTRY
    is_learned: bool = False
    beside: tuple[str, ...] = ()
    needs_last_entry: bool = True


@dataclass(frozen=True, slots=True)
class _Request:
    """What containerd sent to a host. `trusted` has the `_PROBES` whose certificate it accepted with these options."""

    host: str
    path: str
    is_tls: bool
    headers: frozenset[tuple[str, str]]
    has_client_certificate: bool
    trusted: frozenset[str] = frozenset()

    def stands_in_for(self, other: "_Request") -> bool:
        """Return whether this goes to the same place, with at least the same options."""
        has_all = self.headers >= other.headers and self.trusted >= other.trusted
        has_all = has_all and self.has_client_certificate >= other.has_client_certificate
        return has_all and (self.host, self.path) == (other.host, other.path)


def generate(seed: int, *, needs_host_table: bool) -> Case:
    """Return a valid file. With `needs_host_table`, it is none that containerd 1.x would ignore."""
    dice = random.Random(seed)
    server = dice.choice([None, None, *_URLS])
    urls = dice.sample(_URLS, dice.randint(0, 3))
    forms = {url: dice.choices(list(_FORMS), list(_FORMS.values()))[0] for url in urls}
    # containerd 1.x asks several inline hosts in a random order. One beside a dotted host is a known difference: we
    # move both to the front, and containerd only the inline one.
    if urls and "dotted" not in forms.values() and dice.random() < 0.15:
        forms[dice.choice(urls)] = "inline"
    top = _options(dice)
    lines = [f'server = "{server}"'] if server else []
    lines += _keys({name: value for name, value in top.items() if name != "header"})
    sections = [["[header]", *_keys(top["header"])]] if "header" in top else []
    keys = []
    for url, form in forms.items():
        options = top if url == server and dice.random() < 0.5 else _options(dice)  # k3s repeats them
        if form == "dotted":
            # containerd 2.3 crashes if `skip_verify` is not the first of these keys.
            keys += [f'"{url}".{key}' for key in _keys({"skip_verify": False} | options)]
        elif form == "inline":
            keys.append(f'"{url}" = {_value(options)}')
        elif form == "only a subtable":
            sections.append([f'[host."{url}".header]', 'X-Only = "5"'])
        else:
            sections.append(_table(dice, url, options))
    if keys or (not urls and (needs_host_table or server)):
        sections.insert(dice.randint(0, len(sections)), ["[host]", *keys])
    lines += [line for section in sections for line in section]
    lines = [dice.choices(("", "  ", "\n", "# a comment\n"), (6, 2, 1, 1))[0] + line for line in lines]
    text = "".join(line + dice.choices(("\n", " # [why]\n"), (9, 1))[0] for line in lines)
    text = text.removesuffix(dice.choice(("", "", "\n"))).replace("\n", dice.choice(("\n", "\n", "\r\n")))
    if dice.random() < 0.05:  # then containerd uses the certificate files
        text, server = "", None
    directory, is_learned = dice.choices([(REGISTRY, False), ("_default", True), ("_default", False)], (3, 3, 1))[0]
    is_named = server or is_learned or directory == REGISTRY
    is_plain = not keys and (server or _URLS[0]) not in urls
    beside = dice.choice([(), (), ("ca.crt",), ("ca.crt", "client.cert")])
    return Case(text, directory, is_learned, beside, needs_last_entry=bool(is_named and is_plain))


def _options(dice: random.Random) -> dict[str, Any]:
    return {name: dice.choice(values) for name, values in _OPTIONS.items() if dice.random() < 0.25}


def _table(dice: random.Random, url: str, options: dict[str, Any]) -> list[str]:
    name = dice.choice((f'host."{url}"', f"host.'{url}'"))
    if "header" not in options or dice.random() < 0.3:
        return [f"[{name}]", *_keys(options)]
    others = {key: value for key, value in options.items() if key != "header"}
    return [f"[{name}]", *_keys(others), f"[{name}.header]", *_keys(options["header"])]


def _keys(table: dict[str, Any]) -> list[str]:
    return [f"{name} = {_value(value)}" for name, value in table.items()]


def _value(value: Any) -> str:
    return f"{{{', '.join(_keys(value))}}}" if isinstance(value, dict) else json.dumps(value)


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
        ours = (self._certs / (REGISTRY if case.is_learned else case.directory) / "hosts.toml").read_text()
        try:
            assert {each.outcome for each in outcomes} == {"written"}, outcomes
            assert WRITTEN_BY_RYKTE in ours  # so the rest also shows that containerd ignores this key
            for name, theirs in before.items():
                _compare(theirs, self._pull(name), is_tag=name == _TAG, needs_last_entry=case.needs_last_entry)
        except AssertionError as error:
            error.add_note(f"{case}\n\nThe file without Rykte:\n{case.text}\n\nThe file with Rykte:\n{ours}")
            raise

    def _write(self, case: Case) -> None:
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
        command = [str(self._release.ctr), "content", "fetch-object", "--hosts-dir", str(self._certs)]
        command.append(f"{REGISTRY}/a/b{name}")
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False)
        assert "failed to decode" not in done.stderr, f"containerd ignores the file: {done.stderr}"
        assert self._requests or "no resolve hosts" in done.stderr, done.stderr
        return [each for each in self._requests if "/manifests/" in each.path]

    def _serve(self, connection: socket.socket, _address: object) -> None:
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
        host = dict(headers)["Host"]
        if host in _PROBES:
            self._requests[-1] = replace(self._requests[-1], trusted=self._requests[-1].trusted | {host})
        else:
            own = frozenset(each for each in headers if each[0].startswith("X-"))
            self._requests.append(_Request(host, path, tls is not None, own, bool(tls and tls.getpeercert())))
        status = "404 Not Found"
        if host not in (_PROBES[-1], _MIRROR) and "/blobs/" not in path:
            status = f"307 Redirect\r\nLocation: https://{_PROBES[1] if host in _PROBES else _PROBES[0]}/"
        return f"HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: 0\r\n\r\n".encode()


def _read_head(connection: socket.socket) -> tuple[str, str, list[tuple[str, str]]]:
    with connection.makefile("rb") as file:
        method, target, _ = file.readline().decode().split()
        return method, target, parse_headers(file).items()


def _compare(theirs: list[_Request], ours: list[_Request], *, is_tag: bool, needs_last_entry: bool) -> None:
    """Assert that `ours` is the mirror and then `theirs`, perhaps with the server's copy and the last entry."""
    difference = "\n".join(map(str, ["Without Rykte:", *theirs, "With Rykte:", *ours]))
    assert [(each.host, each.path[:4]) for each in ours[:1]] == [(_MIRROR, "/v2/")], difference
    rest = ours[1:]
    last = [index for index, each in enumerate(rest) if each.host == _MIRROR and each.path.startswith("/last/")]
    if not last:
        assert rest == theirs, difference
        assert not needs_last_entry, difference
        return
    before, after = rest[: last[0]], rest[last[0] + 1 :]
    is_copied = len(after) == 1 and before == theirs and theirs[-1:] == after
    assert is_copied or before + after == theirs, difference
    if is_tag:  # otherwise the mirror would hear of an outage although a host works
        assert all(any(each.stands_in_for(late) for each in before) for late in after), difference
