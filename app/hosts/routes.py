"""Where containerd goes after the mirror, and the hosts.toml files that let a check go the same way. Pure.

A check (`app/upstream/check.py`) is a pull of a name whose only host is the mirror. These names have a file:

- `CHECK_REGISTRY` is for the hosts that the node's own CAs verify.
- `HASH.CHECK_REGISTRY` has the `ca` and `skip_verify` of other hosts. So a check trusts just what a pull trusts, and a
  tenant's registry can't lead it to a service that has a certificate of the company's CA.
- `ROUTES_REGISTRY` has the routes of all directories in a header. On k3s, RKE2 and Talos, only root may read the files.
  The mirror then pulls this name, and containerd brings it the routes.

Source: containerd's docs/hosts.md.
"""

import base64
import hashlib
import json
import posixpath
import tomllib
import zlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import astuple, dataclass, field, replace
from ipaddress import ip_address
from typing import Any
from urllib.parse import quote, urlsplit

import tomli_w

from app.hosts.layouts import resolves
from app.hosts.plan import Registry, mistakes, moved
from app.oci.entry import Entry
from app.oci.key import CHECK_REGISTRY, Key, api_host

ROUTES_REGISTRY = f"routes.{CHECK_REGISTRY}"
ROUTES_HEADER = "Rykte-Routes"


@dataclass(frozen=True, slots=True)
class UpstreamHost:
    """A host of a hosts.toml, without its secrets."""

    api: str = ""  # the URL up to `/v2`; empty for the registry itself
    wants_certificate: bool = False
    trust: Mapping[str, Any] = field(default_factory=dict)  # its options `ca` and `skip_verify`

    @property
    def check_registry(self) -> str:
        """The name under which a check has this host's `trust`."""
        label = hashlib.sha256(json.dumps(self.trust, sort_keys=True).encode()).hexdigest()[:16]
        return f"{label}.{CHECK_REGISTRY}" if self.trust else CHECK_REGISTRY

    @property
    def has_default_tls(self) -> bool:
        """Whether containerd reaches it by TLS, and needs no option for that."""
        return (not self.api or self.api.startswith("https://")) and not (self.trust or self.wants_certificate)

    def url(self, key: Key, kind: str) -> str:
        """Return the URL that containerd requests for a key. `kind` is `manifests` or `blobs`."""
        itself = api_host(key.registry)
        api = self.api or f"https://{itself}/v2"
        query = "" if urlsplit(api).netloc == itself else f"?ns={quote(key.registry, safe='')}"
        return f"{api}/{key.repository}/{kind}/{key.reference}{query}"


@dataclass(frozen=True, slots=True)
class Route:
    """What one hosts.toml says. The default is for a file that is missing or invalid."""

    hosts: tuple[UpstreamHost, ...] = (UpstreamHost(),)  # those that resolve tags, in containerd's order
    has_no_header: bool = False  # the file is known to add no header to any request
    #: The `host:port` of all its hosts, if that is on loopback, and the file has no TLS option. Only a check with such
    #: a file may have a secret. Any other host could ask for the secret. And a TLS option lets containerd fall back to
    #: plain HTTP, also after the redirect, so whoever answers the registry's port without TLS would get it.
    loopback_address: str | None = None


#: For a file that can't be read. It has no host: the registry's own address may be one that containerd never uses.
UNREADABLE = Route(hosts=())


def parse_route(directory: str, content: bytes, is_own_token: Callable[[str], bool]) -> Route:
    """Return the route of the hosts.toml in this directory, without the mirrors that get our own token."""
    with suppress(ValueError, RecursionError):
        document = _lower(tomllib.loads(content.decode()))
        if content and not any(mistakes(document)):
            tables = [(url, _lower(table)) for url, table in document.get("host", {}).items()]
            tables.append((document.get("server", ""), document))
            if not any(mistakes({"host": dict(tables)})):
                hosts = [_host(url, it, directory) for url, it in tables if _is_upstream(url, it, is_own_token)]
                has_no_header = not any(table.get("header") for _, table in tables)
                return Route(_distinct(hosts, directory), has_no_header, _loopback_address(tables))
    return Route()


def check_settings(mirror: str, containerd: int, options: Mapping[str, Any] = {}) -> str:
    """Return the hosts.toml of a check's name. It names only the mirror, or another error could hide the registry's."""
    if containerd < 2:  # it would ignore a file with an IPv6 address in a table's name
        return tomli_w.dumps({"server": mirror, **options, "host": {}})
    # containerd 2.4 repeats a request to its last host after a timeout, which would triple the time of a check.
    return tomli_w.dumps({"server": Entry.LAST.url(mirror), "host": {mirror: dict(options)}})


def encode_routes(routes: Mapping[str, Route]) -> str:
    """Return the value of `ROUTES_HEADER`. It is compressed, so that hundreds of registries fit into its 8 KB."""
    plain = json.dumps({directory: astuple(route) for directory, route in routes.items()}, sort_keys=True)
    return base64.b64encode(zlib.compress(plain.encode())).decode()


def decode_routes(text: str) -> dict[str, Route] | None:
    """Return the routes by directory, or None if the text is not from `encode_routes`."""
    try:
        found = json.loads(zlib.decompress(base64.b64decode(text))).items()
        return {name: Route(tuple(UpstreamHost(*each) for each in hosts), *rest) for name, (hosts, *rest) in found}
    except (ValueError, TypeError, AttributeError, zlib.error):
        return None


def _loopback_address(tables: list[tuple[str, dict[str, Any]]]) -> str | None:
    """See `Route.loopback_address`. A server without a URL is the check's own name, which has no valid certificate."""
    urls = {urlsplit(url)._replace(path="") for url, _ in tables if url}
    if len(urls) != 1 or any(table.keys() & {"ca", "client", "skip_verify"} for _, table in tables):
        return None
    url = urls.pop()
    with suppress(ValueError):
        if url.scheme == "http" and (url.hostname == "localhost" or ip_address(url.hostname or "").is_loopback):
            return url.netloc
    return None


def _distinct(hosts: list[UpstreamHost], directory: str) -> tuple[UpstreamHost, ...]:
    """Return each host once, at its last place. A file may name the registry itself as a host too."""
    registry = Registry.of_directory(directory)
    itself = f"https://{api_host(registry.host)}/v2" if registry else ""
    named = [replace(each, api=each.api or itself) for each in hosts]
    return tuple(each for number, each in enumerate(hosts) if named[number] not in named[number + 1 :])


def _lower(table: Mapping[str, Any]) -> dict[str, Any]:
    """Containerd ignores the case of an option's name."""
    return {name.lower(): value for name, value in table.items()}


def _is_upstream(url: str, table: Mapping[str, Any], is_own_token: Callable[[str], bool]) -> bool:
    has_token = is_own_token(str(table.get("header", {}).get("Authorization")))
    return resolves(table) and not has_token and Entry.of_url(url)[0] is Entry.PLAIN


def _host(url: str, table: Mapping[str, Any], directory: str) -> UpstreamHost:
    parts = urlsplit(url if "://" in url else f"https://{url}")
    address, path = parts.netloc.rpartition("@")[2], posixpath.normpath(f"/{parts.path.lstrip('/')}").rstrip("/")
    suffix = "" if path.endswith("/v2") or table.get("override_path") else "/v2"
    trust = {name: moved(table[name], directory) for name in ("ca", "skip_verify") if table.get(name)}
    return UpstreamHost(url and f"{parts.scheme}://{address}{path}{suffix}", "client" in table, trust)
