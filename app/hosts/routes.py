"""Says where containerd goes after the mirror, and lets a check of the registry go there too. Pure.

Before the mirror resolves a tag in the registry's place, it has containerd *check* whether the registry is really down
(`app/upstream/check.py`). But containerd reports only one error for all hosts of a hosts.toml, and one of them is the
mirror itself. So a check asks each host separately. For that, each host gets a directory of its own, which containerd
reads in place of its `config_path`:

    .rykte-checks/LABEL/_default/hosts.toml       the host with all its options and headers, and no mirror
    .rykte-checks/LABEL/127.0.0.1:0/hosts.toml    shows that containerd reads this directory; see `CONTROL_REGISTRY`

The first file looks like this. Its `server` is there only to fail at once; see `DEAD_END`.

    server = "http://127.0.0.1:0/rykte-check"
    [host."https://cache.test/v2"]
    ca = "../../../a.test/ca.crt"
    override_path = true

The label is a hash of that file, so a directory never has outdated settings. `parse_route` turns one hosts.toml into
two results: these files, which `checks.py` writes, and a `Route`, which tells the mirror which of them to use.

Source: containerd's docs/hosts.md.
"""

import hashlib
import posixpath
import tomllib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeAlias
from urllib.parse import urlsplit

import tomli_w

from app.hosts.mirrors import has_token
from app.hosts.registries import DEFAULT, Registry
from app.hosts.schema import (
    PATH_OPTIONS,
    WRITTEN_BY_RYKTE,
    HostOptions,
    connection_options,
    find_mistakes,
    rebase_paths,
    resolves_tags,
    server_options,
)
from app.oci.entry import Entry
from app.oci.key import api_host, is_local_registry

CHECKS_DIRECTORY = ".rykte-checks"
#: If containerd ignored a check's directory, it would ask other hosts than we think. To find that out, the mirror has
#: it pull from this made-up registry, as the control of an experiment. No process can listen on port 0, so the pull
#: fails at once, and its error names `DEAD_END` only if containerd has read the directory.
CONTROL_REGISTRY = "127.0.0.1:0"
#: The `server` of a check's files. containerd repeats requests to the host that it asks last, which would triple a
#: check's time if that were the real one.
DEAD_END = f"http://{CONTROL_REGISTRY}/rykte-check"

#: The `registry.headers` of containerd's configuration: the values of each header field, which all hosts get.
RegistryHeaders: TypeAlias = Mapping[str, Sequence[str]]
NO_HEADERS: RegistryHeaders = {}


@dataclass(frozen=True, slots=True)
class UpstreamHost:
    """A host of a hosts.toml, without its secrets."""

    #: The name of its directory for checks.
    label: str
    #: Whether it is the registry itself as containerd asks it by default: with TLS, and without options or headers. A
    #: check then needs no directory.
    is_plain: bool


@dataclass(frozen=True, slots=True)
class Route:
    """Where one hosts.toml sends containerd, apart from the mirror. The server counts as a host here.

    The defaults stand for a file that is missing, invalid or unreadable. Such a route has no host, since the registry's
    own address may be one that containerd never uses.
    """

    #: The hosts that resolve tags, in containerd's order.
    hosts: tuple[UpstreamHost, ...] = ()
    #: Whether there is one such host, and no further host that serves only digests.
    has_one_host: bool = False
    #: The `host:port` of the mirror's last entry, if containerd gets there only after all `hosts` have failed.
    last_address: str | None = None
    #: The `host:port` of each host but the mirror, in containerd's order, and without a URL's password or path.
    host_names: tuple[str, ...] = ()

    @property
    def secret_address(self) -> str | None:
        """Where the mirror may ask for a pull secret: only on loopback, since containerd sends it without TLS."""
        if self.last_address and is_local_registry(self.last_address):
            return self.last_address
        return None


@dataclass(frozen=True, slots=True)
class Routes:
    """All that a check must know of a node's settings."""

    certs_dir: str = ""  # as containerd sees it
    by_directory: Mapping[str, Route] = field(default_factory=dict)
    #: Whether the hosts' files include the `RegistryHeaders`. A gateway may respond 502 to a check without them.
    knows_headers: bool = False

    def of(self, registry: str) -> Route:
        """Return the route of the hosts.toml that containerd uses for this registry: the first one that exists."""
        for name in (*Registry(registry, server=None).directories, DEFAULT):
            if name in self.by_directory:
                return self.by_directory[name]
        return Route()

    def other_hosts(self, registry: str) -> list[str]:
        """Return the hosts that containerd may ask apart from the mirror and the registry itself, such as a cache."""
        own_names = registry.removesuffix(":443"), api_host(registry)
        return [name for name in self.of(registry).host_names if name not in own_names]


class ParsedRoute(NamedTuple):
    route: Route
    #: The text of the hosts.toml for checks of each of the route's hosts, by its label.
    check_files: dict[str, str]


class _HostTable(NamedTuple):
    """A host or the server, as the file has it. The URL is "" for a server that the file does not name."""

    url: str
    options: HostOptions


class _Upstream(NamedTuple):
    """A host or server that is not a mirror."""

    #: Its URL up to `/v2`, or "" if it is the registry itself, and the directory does not tell us that URL.
    api_url: str
    options: HostOptions
    follows_last_entry: bool


def parse_route(directory: str, content: bytes, headers: RegistryHeaders = NO_HEADERS) -> ParsedRoute:
    """Return the route of a hosts.toml, and the files for its checks. `directory` is the name of its directory."""
    # Invalid TOML or an invalid URL in one registry's file must not stop `mirror add` for all others.
    with suppress(ValueError, RecursionError):
        document = _with_lower_case_names(tomllib.loads(content.decode()))
        if document.get("host") and not any(find_mistakes(document)):
            tables = [_HostTable(url, _with_lower_case_names(options)) for url, options in document["host"].items()]
            tables.append(_HostTable(document.get("server", ""), server_options(document)))
            return _build_route(directory, tables, headers)
    return ParsedRoute(Route(), check_files={})


def _build_route(directory: str, tables: Sequence[_HostTable], headers: RegistryHeaders) -> ParsedRoute:
    registry_api_url = _registry_api_url(directory)
    upstreams = _find_upstreams(tables, registry_api_url)
    resolvers = [upstream for upstream in upstreams if resolves_tags(upstream.options)]

    check_files: dict[str, str] = {}
    hosts: list[UpstreamHost] = []
    for resolver in resolvers:
        text = _check_file(resolver.api_url, _with_headers(resolver.options, headers), directory)
        label = hashlib.sha256(text.encode()).hexdigest()[:32]
        check_files[label] = text

        # The server and our copy of it give the same file, and need only one check. It takes the later place.
        host = UpstreamHost(label, is_plain=text == _check_file(registry_api_url, {}, directory))
        if host in hosts:
            hosts.remove(host)
        hosts.append(host)

    # A request at the last entry says nothing of an outage if containerd has a host left that it has not tried yet.
    last_address = _find_last_address(tables)
    tried_before = {resolver.api_url for resolver in resolvers if not resolver.follows_last_entry}
    if any(resolver.api_url not in tried_before for resolver in resolvers):
        last_address = None

    api_urls = [upstream.api_url for upstream in upstreams]
    host_names = [_host_and_port(url) for url in api_urls if url]
    route = Route(
        hosts=tuple(hosts),
        has_one_host=len(hosts) == 1 and len(set(api_urls)) == 1,
        last_address=last_address,
        host_names=tuple(dict.fromkeys(host_names)),
    )
    return ParsedRoute(route, check_files)


def _find_upstreams(tables: Sequence[_HostTable], registry_api_url: str) -> list[_Upstream]:
    mirror_addresses = _find_mirror_addresses(tables)
    upstreams = []
    follows_last_entry = False
    for url, options in tables:
        entry, address = Entry.of_url(url)
        if entry is Entry.LAST:
            follows_last_entry = True
        if address not in mirror_addresses:
            api_url = _api_url(url, options) if url else registry_api_url
            upstreams.append(_Upstream(api_url, options, follows_last_entry))
    return upstreams


def _find_mirror_addresses(tables: Sequence[_HostTable]) -> set[str]:
    """Return the addresses of the hosts that are Rykte, on this node or on another."""
    addresses = set()
    for url, options in tables:
        entry, address = Entry.of_url(url)
        if has_token(options) or entry is not Entry.PLAIN:
            addresses.add(address)

    # A mirror that serves anybody (`rykte serve --open`) gets no token, and may have no last entry. We then know it
    # only by its place in the file.
    first = tables[0]
    if WRITTEN_BY_RYKTE in first.options:
        addresses.add(first.url)
    return addresses


def _find_last_address(tables: Sequence[_HostTable]) -> str | None:
    """Return the `host:port` of the mirror's last entry, if the file has one."""
    for table in tables:
        entry, address = Entry.of_url(table.url)
        if entry is Entry.LAST:
            return urlsplit(address).netloc
    return None


def _check_file(api_url: str, options: HostOptions, directory: str) -> str:
    """Return a hosts.toml with only this host."""
    # It gets no `dial_timeout`, or a slow connection would count as an outage. `api_url` is complete already.
    kept = connection_options(options) | {"override_path": True}
    for name in kept.keys() & PATH_OPTIONS:
        kept[name] = rebase_paths(kept[name], f"../../{directory}")
    kept = dict(sorted(kept.items()))  # so that the same options give the same label

    # If we don't know the registry's URL, containerd has to find it, as it does for a file without `server`.
    if not api_url:
        return tomli_w.dumps({**kept, "host": {}})
    return tomli_w.dumps({"server": DEAD_END, "host": {api_url: kept}})


def _with_headers(options: HostOptions, headers: RegistryHeaders) -> HostOptions:
    """Return a host's options with these header fields too. Their values come before the host's own, as in a pull.

    A check could pass them to containerd with its request instead. But containerd would not send those to the
    registry's token service, as it does in a pull. If a gateway there demanded them, each check would fail, and the
    mirror would see an outage. It would then resolve tags in the registry's place, and so give a private image to a pod
    that has no secret for it.
    """
    merged = dict(options.get("header", {}))
    for name, values in headers.items():
        own_values = merged.get(name, [])
        if isinstance(own_values, str):
            own_values = [own_values]
        merged[name] = [*values, *own_values]
    return {**options, "header": merged}


def _registry_api_url(directory: str) -> str:
    """Return the URL that containerd asks by default, or "" for `_default` and for a registry on localhost."""
    registry = Registry.of_directory(directory)
    if registry is None or is_local_registry(registry.host):
        return ""
    return f"https://{api_host(registry.host)}/v2"


def _api_url(url: str, options: HostOptions) -> str:
    """Return a host's URL as containerd completes it: `a.test` becomes `https://a.test/v2`."""
    parts = urlsplit(url if "://" in url else f"https://{url}")
    path = posixpath.normpath(f"/{parts.path.lstrip('/')}").rstrip("/")
    if not path.endswith("/v2") and not options.get("override_path"):
        path += "/v2"
    return f"{parts.scheme}://{parts.netloc}{path}"


def _host_and_port(url: str) -> str:
    """Leave out the rest of a URL. It may have a password, and the mirror's reports go to anybody who asks."""
    return urlsplit(url).netloc.rpartition("@")[2].removesuffix(":443")


def _with_lower_case_names(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options under one spelling, since containerd ignores the case of their names."""
    return {name.lower(): value for name, value in table.items()}
