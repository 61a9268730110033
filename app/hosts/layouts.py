"""The order of the hosts in a hosts.toml, so that the mirror learns when the registry has failed. Pure.

| Layout | For | Hosts, in order |
| --- | --- | --- |
| redirect | only the registry resolves tags, and needs no option | `FIRST`, `SECOND`, other hosts, the server |
| wrap | another host resolves tags, or there are options | `PLAIN`, other hosts, the registry, `LAST`, the server |
| single | the registry can be neither redirected to nor named | `PLAIN`, other hosts, the server |

containerd reports the error of an early host rather than that of a later one. So only the layout *redirect* shows a pod
the registry's own error. `app/oci/entry.py` explains the entries, and decision 11 the design.
"""

from collections.abc import Collection, Mapping
from typing import Any, TypeAlias

from app.oci.entry import Entry
from app.oci.key import api_host

#: The options of each host by its URL, in containerd's order.
Hosts: TypeAlias = Mapping[str, Mapping[str, Any]]

#: The `dial_timeout` of a first entry. It also limits the redirected connection to the registry, so it must cover one
#: lost SYN, which is repeated after 1 s. Without a limit, each request would wait 30 s for a blocked mirror.
FIRST_DIAL_TIMEOUT = "1500ms"
_RESOLVES = ("pull", "resolve")
#: The options that don't change how containerd talks to a host.
_NEUTRAL = {"server", "capabilities", "dial_timeout"}


def with_entries(hosts: Hosts, server: Mapping[str, Any], registry: str | None) -> Hosts:
    """Return the hosts in the best layout that is possible. The first of `hosts` is the mirror.

    `server` has the settings at the top of the file. `registry` is the only registry that uses the file; None for
    `_default`, and for a directory that several registries share by links.
    """
    (mirror, own), *others = hosts.items()
    # An `http://` host with a TLS option gets containerd's fallback from TLS to plain HTTP. Behind a first entry, that
    # would apply to the redirect too, and whoever answers the registry's port without TLS would get the pull secret.
    is_plain_http = Entry.of_url(Entry.FIRST.url(mirror))[0].redirects and _options(own).keys() <= {"header"}
    if not (is_plain_http and resolves(own)):
        return hosts
    upstream = [(url, table) for url, table in (*others, (server.get("server", ""), server)) if resolves(table)]
    redirects = {_redirect_to(url, table, registry) for url, table in upstream}
    if len(redirects) == 1 and (first := redirects.pop()):
        return {**_first_entry(first, mirror), Entry.SECOND.url(mirror): own, **dict(others)}
    if (server_as_host := _server_as_host(hosts, server, registry)) is None:
        return hosts
    return {**hosts, **server_as_host, Entry.LAST.url(mirror): own}


def without_entries(hosts: Hosts, server: Mapping[str, Any], registry: str, mirrors: Collection[str]) -> Hosts:
    """Return the hosts without these mirrors, and without the copy of the server that `with_entries` has added."""
    has_last = any(Entry.LAST.url(mirror) in hosts for mirror in mirrors)
    kept = [(url, table) for url, table in hosts.items() if Entry.of_url(url)[1] not in mirrors]
    is_copy = has_last and kept[-1:] == [_as_host(server, registry)]
    return dict(kept[:-1] if is_copy else kept)


def first_entry_problem(document: Mapping[str, Any], registry: str | None) -> str | None:
    """Return what is wrong with a first entry that somebody has written by hand, or None. See `with_entries`."""
    hosts = [(*Entry.of_url(url), table) for url, table in document.get("host", {}).items()]
    server = {name: value for name, value in document.items() if name != "host"}
    hosts.append((Entry.PLAIN, server.get("server", ""), server))
    for number, (entry, _, own) in enumerate(hosts):
        if entry.redirects and _options(own).keys() - {"override_path"}:
            return f"its first entry has the option {min(_options(own).keys() - {'override_path'})}"
        for kind, url, table in hosts[number + 1 :] if entry.redirects else ():
            if kind is Entry.PLAIN and resolves(table) and _redirect_to(url, table, registry) is not entry:
                return f"its first entry does not lead to {url or 'the registry'} as that host's settings do"
    return None


def resolves(table: Mapping[str, Any]) -> bool:
    """Return whether containerd asks a host with these options for tags."""
    capabilities = next((value for name, value in table.items() if name.lower() == "capabilities"), None)
    return "resolve" in map(str.lower, capabilities or _RESOLVES)


def _server_as_host(hosts: Hosts, server: Mapping[str, Any], registry: str | None) -> Hosts | None:
    """Return the host that asks the server before the last entry, if one is needed. None if there can't be one.

    containerd always asks `server` last, so the last entry would otherwise come before it.
    """
    url, table = _as_host(server, registry)
    # A host with the server's URL stands in for it only if it can do the same. Otherwise containerd would reach the
    # last entry although the server works.
    is_asked = url in hosts and resolves(hosts[url]) and _options(server).items() <= _options(hosts[url]).items()
    if is_asked or not resolves(server):
        return {}
    if first := _redirect_to(server.get("server", ""), server, registry):
        return _first_entry(first, next(iter(hosts)))
    # Never name one registry in a file that others use too. They would get that registry's image of the same name.
    return {url: table} if url and url not in hosts else None


def _as_host(server: Mapping[str, Any], registry: str | None) -> tuple[str, dict[str, Any]]:
    """Return the URL and the options of a host that does the same as the server. The URL is empty if it is unknown."""
    options = {name: value for name, value in server.items() if name not in ("server", "capabilities", "host")}
    url = server.get("server") or (f"https://{api_host(registry)}" if registry else "")
    return url, {"capabilities": list(_RESOLVES), **options}


def _redirect_to(url: str, table: Mapping[str, Any], registry: str | None) -> Entry | None:
    """Return the entry whose redirect does the same as asking this host, or None. No URL means the registry itself."""
    scheme, _, host = url.rpartition("://")
    is_registry = not url or (registry and host.removesuffix("/").removesuffix("/v2") == api_host(registry))
    if not is_registry or _options(table):
        return None
    return Entry.FIRST_HTTP if scheme == "http" else Entry.FIRST


def _first_entry(entry: Entry, mirror: str) -> Hosts:
    """Return a first entry. It has no header, since containerd would send that on to the registry."""
    return {entry.url(mirror): {"capabilities": list(_RESOLVES), "dial_timeout": FIRST_DIAL_TIMEOUT}}


def _options(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that change how containerd talks to a host."""
    return {name.lower(): value for name, value in table.items() if value and name.lower() not in _NEUTRAL}
