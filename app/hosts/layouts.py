"""Orders the hosts of a hosts.toml so that the mirror learns when the registry has failed. Pure.

The mirror normally leaves tags to the registry, and resolves them itself only in an outage. But containerd does not
tell a mirror that the registry has failed: it only goes on to the next host. So we name the mirror a second time, after
all other hosts. A request at this *last entry* shows that they have all failed (docs/design/decisions.md#tags).

The obstacle is the file's *server*, which is usually the registry itself. containerd asks it after all hosts, so no
entry can follow it. We therefore repeat the server as an ordinary host. For `a.test`, containerd then asks:

    https://127.0.0.1:7950           the mirror's plain entry
    https://cache.test               the operator's hosts, if there are any
    https://a.test                   our copy of the server
    https://127.0.0.1:7950/last/v2   the mirror's last entry
    https://a.test                   the server

Some files can't have a last entry, such as a `_default` without `server`. Pulls then fail in an outage.

A containerd that downloads layers in *chunks* must not get the copy. It takes all chunks from the host that has sent
the first one, and repeats a request after a 503 only at its very last host. With the copy, one stray 503 would fail a
pull that works without Rykte. So such a node names the mirror once, as its *single entry*:

    https://127.0.0.1:7950/single/v2  the mirror, which knows by this path that no last entry follows
    https://a.test                    the server

The mirror then learns of an outage only from a pull that has failed, so a pod starts at its second attempt. With
containerd 1.x, or a registry without TLS, it starts only if the registry drops all packets, or has hung for this tag.
If `watch-hosts` can't read containerd's configuration, it does not learn of the chunks, and writes the copy anyway.

The copy must name one registry, since containerd fills in the pull's registry only for the server. So if an operator
copies or links that directory to another registry's name, containerd would send the other registry's pulls to the first
one until the next `rykte mirror add` or `remove`. A running mirror ends these pulls (`app/registry/wrong_file.py`), and
a watch runs `add` within about 10 s.
"""

from collections.abc import Mapping
from itertools import pairwise
from typing import Any

from app.hosts.schema import (
    CAPABILITIES_FOR_TAGS,
    WRITTEN_BY_RYKTE,
    HostOptions,
    Hosts,
    connection_options,
    resolves_tags,
    server_options,
)
from app.oci.entry import Entry
from app.oci.key import api_host

#: The `dial_timeout` of the server's copy. Without one, a registry that drops packets would cost each pull 30 s more.
#: The time includes the DNS lookup, which takes 5 s if the first name server is dead. So it must be longer than that,
#: or the copy would always fail on such a node, and each pull by tag would make the mirror check for an outage. A
#: connection that takes even longer still works, because containerd asks the server itself in the end. But each
#: request then pays for the slow lookup twice, and causes a check, for which the mirror may ask for the pod's secret.
_COPY_DIAL_TIMEOUT = "7s"


def with_last_entry(hosts: Hosts, top_level: Mapping[str, Any], only_registry: str | None) -> Hosts:
    """Return the hosts followed by the mirror's last entry, or unchanged if this file can't have one.

    The first of `hosts` is the mirror. `top_level` has the settings at the top of the file. `only_registry` is the
    registry that uses the file, or None if several do, as with `_default`.
    """
    mirror_url, mirror_options = next(iter(hosts.items()))
    if not _can_bridge_outages(mirror_url, mirror_options):
        return hosts
    last_entry = {Entry.LAST.url(mirror_url): mirror_options}

    # A server that is not asked for tags needs no copy.
    options = server_options(top_level)
    if not resolves_tags(options):
        return {**hosts, **last_entry}

    # Without `server`, each registry that uses the file is its own server. If a shared file named one of them, the
    # others would get that registry's image of the same name.
    if top_level.get("server"):
        server_url = top_level["server"]
    elif only_registry:
        server_url = f"https://{api_host(only_registry)}"
    else:
        return hosts

    if server_url not in hosts:
        return {**hosts, server_url: _copy_of_server(options), **last_entry}

    # The operator has a host with the server's URL, and TOML allows no second one. Their host must serve as the copy.
    # If it could fail while the server works, containerd would reach the last entry without an outage.
    if _can_replace_server(server_url, host=hosts[server_url], server=options):
        return {**hosts, **last_entry}
    return hosts


def with_single_entry(hosts: Hosts) -> Hosts:
    """Return the hosts with the mirror, which is the first, as its single entry. Unchanged if it can't have one."""
    (mirror_url, mirror_options), *other_hosts = hosts.items()
    if not _can_bridge_outages(mirror_url, mirror_options):
        return hosts
    return {Entry.SINGLE.url(mirror_url): mirror_options, **dict(other_hosts)}


def find_copy_of_implied_server(settings: Mapping[str, Any]) -> str | None:
    """Return the URL by which we have named the registry in a file without `server`, or None if we have not."""
    if settings.get("server"):
        return None
    hosts: Hosts = settings.get("host", {})
    for (url, options), (next_url, _) in pairwise(hosts.items()):
        if WRITTEN_BY_RYKTE in options and Entry.of_url(next_url).entry is Entry.LAST:
            return url
    return None


def _can_bridge_outages(mirror_url: str, options: HostOptions) -> bool:
    """Return whether this mirror is asked for tags, and we would recognize its entries. With a path, we don't."""
    entry, _ = Entry.of_url(Entry.LAST.url(mirror_url))
    return entry is Entry.LAST and resolves_tags(options)


def _copy_of_server(options: HostOptions) -> HostOptions:
    defaults = {"capabilities": list(CAPABILITIES_FOR_TAGS), "dial_timeout": _COPY_DIAL_TIMEOUT}
    return {**defaults, **options, WRITTEN_BY_RYKTE: True}


def _can_replace_server(url: str, *, host: HostOptions, server: HostOptions) -> bool:
    """Return whether a host resolves tags at least as well as a server with the same URL."""
    of_host = connection_options(host)
    of_server = connection_options(server)
    has_all_server_options = of_server.items() <= of_host.items()

    # containerd appends /v2 to a URL that lacks it, unless `override_path` is set.
    only_host_overrides_path = "override_path" in of_host and "override_path" not in of_server
    has_other_path = only_host_overrides_path and not url.rstrip("/").endswith("/v2")

    return resolves_tags(host) and has_all_server_options and not has_other_path
