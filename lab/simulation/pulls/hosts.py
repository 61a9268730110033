"""The hosts.toml of each `Layout`, and those of checks. The model reads the files that the real code writes."""

import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from app.config.values import seconds
from app.hosts.files import HostsFiles
from app.hosts.mirrors import Mirrors
from app.hosts.registries import Registry
from lab.simulation.pulls import registry
from lab.simulation.pulls.scenario import Host, Layout

MIRROR = "127.0.0.1", 7950
_MIRROR_URL = "http://{}:{}".format(*MIRROR)
#: Bottlerocket writes this file itself, and none for checks; see `lab/profiles/bottlerocket.toml`.
_SINGLE_FILE = f'[host."{_MIRROR_URL}/single/v2"]\ncapabilities = ["pull", "resolve"]\noverride_path = true\n'


@dataclass(frozen=True, eq=False)
class HostEntry:
    """A host of a hosts.toml. `api` is its URL up to `/v2`, and `fields` are its lines in the head of a request."""

    api: str
    resolves: bool = True
    fields: str = ""
    dial_timeout_s: float | None = None


def write_hosts(certs_dir: Path, host: Host, token: str) -> Sequence[HostEntry]:
    """Write the files unless they exist. Return a pull's hosts in containerd's order; the last one is the registry."""
    if not certs_dir.exists():
        certs_dir.mkdir(parents=True)
        if host.layout is Layout.SINGLE:
            (certs_dir / "_default").mkdir()
            (certs_dir / "_default/hosts.toml").write_text(_SINGLE_FILE)
        else:
            mirrors = Mirrors((_MIRROR_URL,), containerd=host.release[0], token=token)
            HostsFiles(certs_dir).add([Registry.parse(f"https://{registry.NAME}")], mirrors, with_checks=True)
    return read_hosts(str(certs_dir), registry.NAME)


@cache
def read_hosts(host_dir: str, name: str) -> Sequence[HostEntry]:
    """Return a registry's hosts in containerd's order. Like containerd, ignore a `host_dir` that does not exist."""
    files = [Path(host_dir, each, "hosts.toml") for each in (f"{name.replace(':', '_')}_", name, "_default")]
    document = tomllib.loads(next((each.read_text() for each in files if host_dir and each.exists()), "[host]"))
    tables = [*document["host"].items(), (document.get("server", f"https://{name}"), document)]
    return [_entry(url, table) for url, table in tables]


def _entry(url: str, table: Mapping[str, Any]) -> HostEntry:
    return HostEntry(
        url if table.get("override_path") else f"{url.removesuffix('/v2')}/v2",
        "resolve" in table.get("capabilities", ["resolve"]),
        "".join(f"{name}: {value}\r\n" for name, value in table.get("header", {}).items()),
        seconds(table["dial_timeout"]) if "dial_timeout" in table else None,
    )
