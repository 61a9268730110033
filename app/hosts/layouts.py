"""The order of the hosts in a hosts.toml, so that the mirror learns when the registry has failed. Pure.

The mirror *wraps* all other hosts: `PLAIN`, other hosts, a copy of the server, `LAST`, the server. The copy is needed
because containerd always asks `server` last. A file that can't name its registry, such as `_default`, has only the
first of these entries, and its pulls by tag fail in an outage. Decision 11 explains the design.
"""

from collections.abc import Mapping
from typing import Any

from app.hosts.schema import _RESOLVES, Hosts, options_of, server_options
from app.hosts.schema import MARK as MARK
from app.hosts.schema import resolves as resolves
from app.oci.entry import Entry
from app.oci.key import api_host

#: The `dial_timeout` of the server's copy. Without it, a registry that drops packets would cost each pull 30 s more. It
#: includes the look-up, which takes 5 s if the first name server is dead. With a shorter limit, each request to a
#: healthy registry would then fail at first, and cause a check. A still slower connection works by `server`.
_COPY_DIAL_TIMEOUT = "7s"


def with_entries(hosts: Hosts, server: Mapping[str, Any], registry: str | None) -> Hosts:
    """Return the hosts, wrapped by the mirror if that is possible. The first of `hosts` is the mirror.

    `server` has the settings at the top of the file. `registry` is the only registry that uses the file; None for
    `_default`, and for a directory that several registries share by links.
    """
    mirror, own = next(iter(hosts.items()))
    last = Entry.LAST.url(mirror)
    if Entry.of_url(last)[0] is not Entry.LAST or not resolves(own):
        return hosts
    url = server.get("server") or (f"https://{api_host(registry)}" if registry else "")
    options = server_options(server)
    if not resolves(options) or (url in hosts and _stands_in(hosts[url], options, url)):
        return {**hosts, last: own}
    copy = {"capabilities": list(_RESOLVES), "dial_timeout": _COPY_DIAL_TIMEOUT, **options, MARK: True}
    # Never name one registry in a file that others use too. They would get that registry's image of the same name.
    return {**hosts, url: copy, last: own} if url and url not in hosts else hosts


def _stands_in(host: Mapping[str, Any], server: Mapping[str, Any], url: str) -> bool:
    """Return whether a host with the server's URL does what the server does.

    If it did not, containerd would reach the last entry although the server works.
    """
    options = options_of(host)
    has_other_path = "override_path" in options.keys() - options_of(server) and not url.rstrip("/").endswith("/v2")
    return resolves(host) and options_of(server).items() <= options.items() and not has_other_path
