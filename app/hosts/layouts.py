"""The order of the hosts in a hosts.toml, so that the mirror learns when the registry has failed. Pure.

The mirror *wraps* all other hosts: `PLAIN`, other hosts, a copy of the server, `LAST`, the server. The copy is needed
because containerd always asks `server` last. A file that can't name its registry, such as `_default`, has only the
first of these entries, and its pulls by tag fail in an outage. Decision 11 explains the design.
"""

from collections.abc import Collection, Mapping
from typing import Any, TypeAlias

from app.oci.entry import Entry
from app.oci.key import api_host

#: The options of each host by its URL, in containerd's order.
Hosts: TypeAlias = Mapping[str, Mapping[str, Any]]

#: The `dial_timeout` of the server's copy. Without it, a registry that drops packets would cost each pull 30 s more. It
#: includes the look-up, which takes 5 s if the first name server is dead. With a shorter limit, each request to a
#: healthy registry would then fail at first, and cause a check. A still slower connection works by `server`.
_COPY_DIAL_TIMEOUT = "7s"
_RESOLVES = ("pull", "resolve")
#: The options that don't change how containerd talks to a host.
_NEUTRAL = {"server", "host", "capabilities", "dial_timeout"}


def with_entries(hosts: Hosts, server: Mapping[str, Any], registry: str | None) -> Hosts:
    """Return the hosts, wrapped by the mirror if that is possible. The first of `hosts` is the mirror.

    `server` has the settings at the top of the file. `registry` is the only registry that uses the file; None for
    `_default`, and for a directory that several registries share by links.
    """
    mirror, own = next(iter(hosts.items()))
    last = Entry.LAST.url(mirror)
    if Entry.of_url(last)[0] is not Entry.LAST or not resolves(own):
        return hosts
    url, table = _as_host(server, registry)
    # A host with the server's URL stands in for it only if it can do the same. Otherwise containerd would reach the
    # last entry although the server works.
    is_asked = url in hosts and resolves(hosts[url]) and options_of(server).items() <= options_of(hosts[url]).items()
    if is_asked or not resolves(server):
        return {**hosts, last: own}
    # Never name one registry in a file that others use too. They would get that registry's image of the same name.
    return {**hosts, url: table, last: own} if url and url not in hosts else hosts


def without_entries(hosts: Hosts, server: Mapping[str, Any], registry: str, mirrors: Collection[str]) -> Hosts:
    """Return the hosts without these mirrors, and without the copy of the server that `with_entries` has added."""
    has_last = any(Entry.LAST.url(mirror) in hosts for mirror in mirrors)
    kept = [(url, table) for url, table in hosts.items() if Entry.of_url(url)[1] not in mirrors]
    is_copy = has_last and kept[-1:] == [_as_host(server, registry)]
    return dict(kept[:-1] if is_copy else kept)


def resolves(table: Mapping[str, Any]) -> bool:
    """Return whether containerd asks a host with these options for tags."""
    capabilities = next((value for name, value in table.items() if name.lower() == "capabilities"), None)
    return "resolve" in map(str.lower, capabilities or _RESOLVES)


def options_of(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that change how containerd talks to a host."""
    return {name.lower(): value for name, value in table.items() if value and name.lower() not in _NEUTRAL}


def _as_host(server: Mapping[str, Any], registry: str | None) -> tuple[str, dict[str, Any]]:
    """Return the URL and the options of a host that does the same as the server. The URL is empty if it is unknown."""
    options = {name: value for name, value in server.items() if name not in ("server", "capabilities", "host")}
    url = server.get("server", "")
    if registry and not url:
        url = f"https://{api_host(registry)}"
        options.pop("override_path", None)  # containerd ignores it without a `server`
    return url, {"capabilities": list(_RESOLVES), "dial_timeout": _COPY_DIAL_TIMEOUT, **options}
