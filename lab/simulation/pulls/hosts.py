"""The hosts.toml of each `Layout`, and that of checks. The real code writes them, and the model reads them."""

import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from app.hosts.plan import DEFAULT, Mirrors, OriginalSettings, Registry, hosts_toml
from app.hosts.routes import check_settings
from app.oci.key import CHECK_REGISTRY
from lab.simulation.pulls import registry
from lab.simulation.pulls.scenario import Host, Layout

MIRROR = "127.0.0.1", 7950
_MIRROR_URL = "http://{}:{}".format(*MIRROR)
#: The model has no TLS, but the mirror would give no secret to a registry with `http://`.
_REGISTRY = Registry.parse(f"https://{registry.NAME}")
#: An option that a redirect would lose.
_OPTION = 'header.X-Team = "web"\n'
#: For each layout: the registry and the earlier file with which `rykte mirror add` chooses it.
_SET_UPS = {
    Layout.REDIRECT: (_REGISTRY, ""),
    Layout.WRAP: (_REGISTRY, f'server = "{_REGISTRY.server}"\n{_OPTION}[host]\n'),
    Layout.SINGLE: (Registry.parse(DEFAULT), f"{_OPTION}[host]\n"),
}


@dataclass(frozen=True)
class HostEntry:
    """A host of a hosts.toml. `api` is its URL up to `/v2`, and `fields` are its lines in the head of a request."""

    api: str
    resolves: bool = True
    fields: str = ""
    dial_timeout_s: float | None = None


def write_hosts(certs_dir: Path, host: Host, token: str) -> Sequence[HostEntry]:
    """Write both files unless they exist. Return a pull's hosts in containerd's order; the last one is the registry."""
    directory, content = _file_of(host.layout, token)
    if not certs_dir.exists():
        for name, text in (directory, content), (CHECK_REGISTRY, _check_file(host)):
            (certs_dir / name).mkdir(parents=True)
            (certs_dir / name / "hosts.toml").write_text(text)
    return _entries(content)


def check_entries(host: Host) -> Sequence[HostEntry]:
    """Return a check's hosts in containerd's order."""
    return _entries(_check_file(host))


def _check_file(host: Host) -> str:
    return check_settings(_MIRROR_URL, host.release[0])


@cache
def _file_of(layout: Layout, token: str) -> tuple[str, str]:
    named, earlier = _SET_UPS[layout]
    mirrors = Mirrors((_MIRROR_URL,), token=token)
    content = hosts_toml(named, mirrors, OriginalSettings(content=earlier.encode() or None))
    return named.host, content.decode()


@cache
def _entries(content: str) -> Sequence[HostEntry]:
    document = tomllib.loads(content)
    tables = [*document["host"].items(), (document.get("server", f"https://{registry.NAME}"), document)]
    return [_entry(url, table) for url, table in tables]


def _entry(url: str, table: Mapping[str, Any]) -> HostEntry:
    return HostEntry(
        f"{url.removesuffix('/v2')}/v2",
        "resolve" in table.get("capabilities", ["resolve"]),
        "".join(f"{name}: {value}\r\n" for name, value in table.get("header", {}).items()),
        int(table["dial_timeout"].removesuffix("ms")) / 1000 if "dial_timeout" in table else None,
    )
