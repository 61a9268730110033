"""The hosts.toml of each `Layout`. The real code writes it, and the model of containerd reads it."""

import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from app.hosts.plan import DEFAULT, Mirrors, OriginalSettings, Registry, hosts_toml
from lab.simulation.pulls import registry
from lab.simulation.pulls.scenario import Layout

MIRROR = "127.0.0.1", 7950
_REGISTRY = Registry.parse(f"http://{registry.NAME}")
#: An option that a redirect would lose.
_OPTION = 'header.X-Team = "web"\n'
#: For each layout: the registry and the earlier file with which `rykte mirror add` chooses it.
_SET_UPS = {
    Layout.REDIRECT: (_REGISTRY, ""),
    Layout.ENCLOSE: (_REGISTRY, f'server = "{_REGISTRY.server}"\n{_OPTION}[host]\n'),
    Layout.SINGLE: (Registry.parse(DEFAULT), f"{_OPTION}[host]\n"),
}


@dataclass(frozen=True)
class HostEntry:
    """A host of a hosts.toml. `api` is its URL up to `/v2`, and `fields` are its lines in the head of a request."""

    api: str
    resolves: bool = True
    fields: str = ""
    dial_timeout_s: float | None = None


def write_hosts(certs_dir: Path, layout: Layout, token: str) -> Sequence[HostEntry]:
    """Write the file unless it exists, and return its hosts in containerd's order. The last one is the registry."""
    directory, content, entries = _file_of(layout, token)
    if not certs_dir.exists():
        (certs_dir / directory).mkdir(parents=True)
        (certs_dir / directory / "hosts.toml").write_bytes(content)
    return entries


@cache
def _file_of(layout: Layout, token: str) -> tuple[str, bytes, Sequence[HostEntry]]:
    named, earlier = _SET_UPS[layout]
    mirrors = Mirrors(("http://{}:{}".format(*MIRROR),), token=token)
    content = hosts_toml(named, mirrors, OriginalSettings(content=earlier.encode() or None))
    document = tomllib.loads(content.decode())
    tables = [*document["host"].items(), (document.get("server", f"https://{registry.NAME}"), document)]
    return named.host, content, [_entry(url, table) for url, table in tables]


def _entry(url: str, table: Mapping[str, Any]) -> HostEntry:
    return HostEntry(
        f"{url.removesuffix('/v2')}/v2",
        "resolve" in table.get("capabilities", ["resolve"]),
        "".join(f"{name}: {value}\r\n" for name, value in table.get("header", {}).items()),
        int(table["dial_timeout"].removesuffix("ms")) / 1000 if "dial_timeout" in table else None,
    )
