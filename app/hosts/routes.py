"""Where containerd goes after the mirror, and the files that let a check (`app/upstream/check.py`) go there too. Pure.

containerd reports only one error for all hosts of a file, so a check asks each host separately. For that, each host has
a directory of its own, which containerd reads in place of its `config_path`:

    .rykte-checks/LABEL/_default/hosts.toml       the host with all its options and headers, and no mirror
    .rykte-checks/LABEL/127.0.0.1:0/hosts.toml    shows that containerd reads this directory; see `CONTROL_REGISTRY`

The label is a hash of the first file, so a directory never has outdated settings. Source: containerd's docs/hosts.md.
"""

import hashlib
import posixpath
import tomllib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, TypeAlias
from urllib.parse import urlsplit

import tomli_w

from app.hosts.mirrors import has_token
from app.hosts.registries import DEFAULT, Registry
from app.hosts.schema import MARK, mistakes, moved, options_of, resolves, server_options
from app.oci.entry import Entry
from app.oci.key import api_host, is_local

CHECKS_DIRECTORY = ".rykte-checks"
#: No process can listen on this port, so a request fails at once. If containerd reads a check's directory, its error
#: for this registry names `DEAD_END`.
CONTROL_REGISTRY = "127.0.0.1:0"
#: The `server` of a check's files. containerd repeats requests to its last host, which would triple a check's time.
DEAD_END = f"http://{CONTROL_REGISTRY}/rykte-check"

#: The `registry.headers` of containerd's configuration: the values of each header field, which all hosts get.
RegistryHeaders: TypeAlias = Mapping[str, Sequence[str]]
NO_HEADERS: RegistryHeaders = {}


@dataclass(frozen=True, slots=True)
class UpstreamHost:
    """A host of a hosts.toml, without its secrets."""

    label: str  # the name of its directory for checks
    is_plain: bool  # it is the registry itself, with TLS and without options or headers, so a check needs no directory


@dataclass(frozen=True, slots=True)
class Route:
    """What one hosts.toml says. The default is for a file that is missing, invalid or unreadable.

    That has no host, since the registry's own address may be one that containerd never uses.
    """

    hosts: tuple[UpstreamHost, ...] = ()  # those that resolve tags, in containerd's order
    has_one_host: bool = False  # apart from the mirror, also counting those that serve only digests
    #: The `host:port` of the last entry, if containerd gets there only after all `hosts` have failed.
    last_address: str | None = None
    #: The `host:port` of each host but the mirror, in containerd's order, and without a URL's password or path.
    host_names: tuple[str, ...] = ()

    @property
    def secret_address(self) -> str | None:
        """Where the mirror may ask for a pull secret: only on loopback, since containerd sends it without TLS."""
        return self.last_address if self.last_address and is_local(self.last_address) else None


@dataclass(frozen=True, slots=True)
class Routes:
    """All that a check must know of a node's settings."""

    certs_dir: str = ""  # as containerd sees it
    by_directory: Mapping[str, Route] = field(default_factory=dict)
    #: Whether the hosts' files include the `RegistryHeaders`. A gateway may respond 502 to a check without them.
    knows_headers: bool = False

    def of(self, registry: str) -> Route:
        """Return the route of the hosts.toml that containerd uses for this registry: the first one that exists."""
        names = (*Registry(registry, None).directories, DEFAULT)
        return next((self.by_directory[name] for name in names if name in self.by_directory), Route())

    def other_hosts(self, registry: str) -> list[str]:
        """Return the hosts that containerd may ask apart from the mirror and the registry itself, such as a cache."""
        own_names = registry.removesuffix(":443"), api_host(registry)
        return [name for name in self.of(registry).host_names if name not in own_names]


def parse_route(directory: str, content: bytes, headers: RegistryHeaders = NO_HEADERS) -> tuple[Route, dict[str, str]]:
    """Return the route of the hosts.toml in this directory, and the text of each host's file for checks, by label."""
    with suppress(ValueError, RecursionError):
        document = _lower(tomllib.loads(content.decode()))
        if document.get("host") and not any(mistakes(document)):
            tables = [(url, _lower(table)) for url, table in document["host"].items()]
            return _route(directory, [*tables, (document.get("server", ""), server_options(document))], headers)
    return Route(), {}


def _route(
    directory: str, tables: list[tuple[str, dict[str, Any]]], headers: RegistryHeaders
) -> tuple[Route, dict[str, str]]:
    registry = Registry.of_directory(directory)
    itself = f"https://{api_host(registry.host)}/v2" if registry and not is_local(registry.host) else ""
    mirrors = {Entry.of_url(url)[1] for url, it in tables if has_token(it) or Entry.of_url(url)[0] is not Entry.PLAIN}
    if MARK in tables[0][1]:  # with `--open`, only its place shows the mirror
        mirrors.add(tables[0][0])
    apis: dict[str, None] = {}  # a set that keeps containerd's order
    hosts: dict[str, UpstreamHost] = {}
    files: dict[str, str] = {}
    last_address = None
    apis_before_last: set[str] = set()
    resolving: set[str] = set()
    for url, table in tables:
        entry, address = Entry.of_url(url)
        if entry is Entry.LAST and last_address is None:
            last_address = urlsplit(address).netloc
            apis_before_last = set(resolving)
        if address in mirrors:
            continue
        api = _api(url, table) if url else itself
        apis[api] = None
        if resolves(table):
            resolving.add(api)
            text = _check_file(api, _with_headers(table, headers), directory)
            label = hashlib.sha256(text.encode()).hexdigest()[:32]
            files[label] = text
            hosts.pop(label, None)  # a host that is named twice counts at its last place
            hosts[label] = UpstreamHost(label, is_plain=text == _check_file(itself, {}, directory))
    is_wrapped = apis_before_last == resolving
    has_one_host = len(apis) == len(hosts) == 1
    host_names = tuple(dict.fromkeys(_host_name(api) for api in apis if api))
    return Route(tuple(hosts.values()), has_one_host, last_address if is_wrapped else None, host_names), files


def _host_name(api: str) -> str:
    """Return only the host and port. The rest of a URL may have a password, and reports go to anybody who asks."""
    return urlsplit(api).netloc.rpartition("@")[2].removesuffix(":443")


def _with_headers(table: Mapping[str, Any], headers: RegistryHeaders) -> dict[str, Any]:
    """Return a host's options with these header fields too. Their values come before the host's own, as in a pull.

    A transfer can have headers of its own, but containerd does not send these to the token service, as it does in a
    local pull. If a gateway there demanded them, all checks would fail, and a pod without a secret would get a private
    image.
    """
    merged = dict(table.get("header", {}))
    for name, values in headers.items():
        own = merged.get(name, [])
        merged[name] = [*values, own] if isinstance(own, str) else [*values, *own]
    return {**table, "header": merged}


def _check_file(api: str, table: Mapping[str, Any], directory: str) -> str:
    """Return a hosts.toml with only this host. It has no `dial_timeout`, or a slow connection would be an outage."""
    options = options_of(table) | {"override_path": True}
    for name in options.keys() & {"ca", "client"}:
        options[name] = moved(options[name], f"../../{directory}")
    options = dict(sorted(options.items()))
    return tomli_w.dumps({"server": DEAD_END, "host": {api: options}} if api else {**options, "host": {}})


def _api(url: str, table: Mapping[str, Any]) -> str:
    """Return a host's URL up to `/v2`."""
    parts = urlsplit(url if "://" in url else f"https://{url}")
    path = posixpath.normpath(f"/{parts.path.lstrip('/')}").rstrip("/")
    suffix = "" if path.endswith("/v2") or table.get("override_path") else "/v2"
    return f"{parts.scheme}://{parts.netloc}{path}{suffix}"


def _lower(table: Mapping[str, Any]) -> dict[str, Any]:
    """Containerd ignores the case of an option's name."""
    return {name.lower(): value for name, value in table.items()}
