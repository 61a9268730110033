"""Finds the hosts that containerd asks for a registry's tags. Source: containerd's docs/hosts.md."""

import posixpath
import tomllib
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlsplit

from app.mirrors.files import hosts_file
from app.mirrors.plan import Registry, mistakes


@dataclass(frozen=True, slots=True)
class UpstreamHost:
    """A host of a hosts.toml. A request goes to `api`, then the path below `/v2`, then `query`."""

    api: str
    query: str
    wants_certificate: bool


def hosts_of(registry: str, certs_dir: Path, is_own_token: Callable[[str], bool]) -> tuple[UpstreamHost, ...]:
    """Return the hosts in containerd's order, without userinfo, and without the mirrors that get our own token.

    An invalid hosts.toml counts as absent, as it does for containerd. If only containerd may read it, the hosts are
    unknown, and none is returned: the registry's own address may be one that containerd never uses.
    """
    itself = Registry.parse(f"https://{registry}")
    try:
        with suppress(FileNotFoundError, ValueError, RecursionError):
            document = tomllib.loads(hosts_file(certs_dir, itself).read_text())
            if not any(mistakes(document)):
                tables = [*document.get("host", {}).items(), (document.get("server") or itself.server, document)]
                hosts = [
                    _host(url, table, itself, registry)
                    for url, table in tables
                    if "resolve" in map(str.lower, table.get("capabilities") or ("resolve",))
                    and not is_own_token(str(table.get("header", {}).get("Authorization")))
                ]
                return tuple(reversed(dict.fromkeys(reversed(hosts))))
    except OSError:
        return ()
    return (_host(str(itself.server), {}, itself, registry),)


def _host(url: str, table: Mapping[str, Any], itself: Registry, registry: str) -> UpstreamHost:
    parts = urlsplit(url if "://" in url else f"https://{url}")
    address, path = parts.netloc.rpartition("@")[2], posixpath.normpath(f"/{parts.path.lstrip('/')}").rstrip("/")
    suffix = "" if path.endswith("/v2") or table.get("override_path") else "/v2"
    query = "" if address == urlsplit(itself.server).netloc else f"?ns={quote(registry, safe='')}"
    return UpstreamHost(f"{parts.scheme}://{address}{path}{suffix}", query, wants_certificate="client" in table)
