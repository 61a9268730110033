"""Reads a hosts.toml for the doctor."""

import tomllib
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from app.hosts.blocks import BEGIN
from app.hosts.layouts import MARK, resolves
from app.hosts.plan import BRACKETS, mistakes
from app.hosts.routes import Route, parse_route
from app.oci.entry import Entry


@dataclass(frozen=True, slots=True)
class _File:
    """A hosts.toml, which may not exist.

    - `hosts`: the hosts in order, each with the `Authorization` header that containerd sends to it, or an empty text.
      All entries of a mirror count as one host with the mirror's address.
    - `resolving`: those of them that containerd asks for tags.
    - `entries`: the kinds of the mirror's entries, apart from the plain one.
    - `server`: the host that is asked last, instead of the registry itself.
    - `problem`: the mistake that makes containerd ignore the file.
    - `unreadable`: why this process can't read the file.
    - `brackets`: the first host with an IPv6 address in a table's name, as in `[host."http://[::1]"]`. containerd 1.x
      ignores such a file (containerd issue 10055), but accepts the address in a dotted key.
    - `written`: `rykte mirror add` has inserted its blocks. `includes`: there was a hosts.toml before.
    - `document`: all its settings. `route`: where they lead after the mirror.
    """

    path: Path
    hosts: Mapping[str, str] = field(default_factory=dict)
    resolving: Collection[str] = ()
    entries: Collection[Entry] = ()
    server: str | None = None
    problem: str | None = None
    unreadable: str | None = None
    brackets: str | None = None
    written: bool = False
    includes: bool = False
    document: Mapping[str, Any] = field(default_factory=dict)
    route: Route = field(default_factory=Route)

    @property
    def is_air_gap(self) -> bool:
        """Whether `mirror add --no-upstream` wrote it, which repeats the last mirror and its options as the server."""
        options = {name: value for name, value in self.document.items() if name not in ("server", "host")}
        is_repeated = self.document.get("host", {}).get(self.document.get("server")) == options
        return self.written and is_repeated and Entry.LAST not in self.entries


def _read(path: Path) -> _File:
    try:
        text = path.read_text()
        document = tomllib.loads(text)
    except (FileNotFoundError, NotADirectoryError):
        return _File(path)
    except OSError as error:
        return _File(path, unreadable=error.strerror)
    except (ValueError, RecursionError) as error:
        return _File(path, problem=f"no TOML: {error}")
    if (problem := next(mistakes(document), None)) is not None:
        return _File(path, problem=problem)
    hosts: dict[str, str] = {}
    tables = [(*Entry.of_url(url), table) for url, table in document.get("host", {}).items()]
    for _, host, table in tables:
        headers = {name.lower(): value for name, value in table.get("header", {}).items()}
        credential = headers.get("authorization")
        hosts[host] = hosts.get(host) or (credential if isinstance(credential, str) else "")
    brackets = BRACKETS.search(text)
    return _File(
        path,
        hosts,
        {host for _, host, table in tables if resolves(table)},
        {entry for entry, _, _ in tables} - {Entry.PLAIN},
        document.get("server"),
        brackets=brackets and brackets[1],
        written=BEGIN in text,
        includes=MARK not in document,
        document=document,
        route=parse_route(path.parent.name, text.encode())[0],
    )
