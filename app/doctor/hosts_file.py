"""Reads hosts.toml files into the facts that the doctor needs. A file that is missing or invalid is such a fact too.

containerd asks the hosts of a file in order, and `server` or else the registry itself last. After `rykte mirror add`,
the file `docker.io/hosts.toml` typically has these hosts:

    [host."http://127.0.0.1:7950"]            the mirror's *plain entry*, which serves content
    [host."https://registry-1.docker.io"]     the registry
    [host."http://127.0.0.1:7950/last/v2"]    the mirror's *last entry*, which is asked only if the registry has failed

Here, all entries of a mirror count as one host. So this file has two: `http://127.0.0.1:7950` and the registry.
"""

import tomllib
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from app.hosts.blocks import BEGIN_MARKER
from app.hosts.lookup import HOSTS_FILE
from app.hosts.registries import DEFAULT
from app.hosts.routes import Route, parse_route
from app.hosts.schema import IPV6_TABLE_HEADER, WRITTEN_BY_RYKTE, find_mistakes, resolves_tags
from app.oci.entry import Entry


@dataclass(frozen=True, slots=True)
class InspectedFile:
    """What one hosts.toml says. If it is missing, unreadable or invalid, it has no hosts and no settings."""

    path: Path
    #: Why this process can't read the file. containerd may still be able to.
    read_error: str | None = None
    #: The mistake that makes containerd ignore the file.
    mistake: str | None = None

    #: The parsed TOML.
    document: Mapping[str, Any] = field(default_factory=dict)
    #: The URLs of the hosts in order, each with the `Authorization` header that containerd sends to it, or "".
    credentials: Mapping[str, str] = field(default_factory=dict)
    #: The hosts that containerd asks for tags, and not only for digests.
    resolving_hosts: Collection[str] = ()
    #: The kinds of entries that the file has. Any host that is no mirror counts as `Entry.PLAIN`.
    entries: Collection[Entry] = ()
    #: The host that containerd asks last, in place of the registry.
    server: str | None = None
    #: Where containerd goes after the mirror.
    route: Route = field(default_factory=Route)
    #: The first host with an IPv6 address in the name of its table, as in `[host."http://[::1]"]`.
    ipv6_table_host: str | None = None

    #: Whether `mirror add` has inserted its blocks into the file.
    has_our_blocks: bool = False
    #: Whether the top of the file has our mark, as it does if the operator had no hosts.toml in this directory.
    is_created_by_us: bool = False

    @property
    def hosts(self) -> list[str]:
        """The URLs of the hosts, in the order in which containerd asks them."""
        return list(self.credentials)

    @property
    def directory_name(self) -> str:
        """The name of the registry as its directory spells it, or `_default`."""
        return self.path.parent.name

    @property
    def is_default(self) -> bool:
        """Whether this is the file for all registries that have no directory of their own."""
        return self.directory_name == DEFAULT

    @property
    def is_air_gap(self) -> bool:
        """Whether `mirror add --no-upstream` has written the file, so that containerd asks only mirrors."""
        if not self.has_our_blocks or Entry.LAST in self.entries:
            return False

        # To keep containerd from the registry, that command repeats the last mirror and its options as the server.
        server_options = {name: value for name, value in self.document.items() if name not in ("server", "host")}
        host_options = self.document.get("host", {}).get(self.server)
        return bool(host_options == server_options)


def read_hosts_files(certs_dir: Path) -> list[InspectedFile]:
    """Read the hosts.toml of each directory in `certs_dir`. Raises `OSError` if we can't list that."""
    # If only `certs_dir` is missing, the node has no files. If its parent is missing too, we are probably in a pod that
    # does not mount it, and must not report that there are none. `iterdir` then raises the error.
    if not certs_dir.exists() and certs_dir.parent.exists():
        return []

    # A hidden directory, such as `.rykte-checks`, belongs to no registry.
    directories = [path for path in sorted(certs_dir.iterdir()) if not path.name.startswith(".")]
    return [read_hosts_file(directory / HOSTS_FILE) for directory in directories]


def read_hosts_file(path: Path) -> InspectedFile:
    try:
        text = path.read_text()
        document = tomllib.loads(text)
    except (FileNotFoundError, NotADirectoryError):
        return InspectedFile(path)
    except OSError as error:
        return InspectedFile(path, read_error=error.strerror)
    except (ValueError, RecursionError) as error:
        return InspectedFile(path, mistake=f"no TOML: {error}")

    mistake = next(find_mistakes(document), None)
    if mistake is not None:
        return InspectedFile(path, mistake=mistake)

    credentials: dict[str, str] = {}
    resolving_hosts = set()
    entries = set()
    for url, table in document.get("host", {}).items():
        entry, host = Entry.of_url(url)
        entries.add(entry)
        if resolves_tags(table):
            resolving_hosts.add(host)
        # Of a mirror's entries, the first one with a credential counts.
        if not credentials.get(host):
            credentials[host] = _authorization_header(table)

    route, _ = parse_route(path.parent.name, text.encode())
    ipv6_match = IPV6_TABLE_HEADER.search(text)
    return InspectedFile(
        path,
        document=document,
        credentials=credentials,
        resolving_hosts=resolving_hosts,
        entries=entries,
        server=document.get("server"),
        route=route,
        ipv6_table_host=ipv6_match[1] if ipv6_match else None,
        has_our_blocks=BEGIN_MARKER in text,
        is_created_by_us=WRITTEN_BY_RYKTE in document,
    )


def _authorization_header(host_table: Mapping[str, Any]) -> str:
    """Return the value of that header in any spelling, or "" if it is missing or a list."""
    headers = {name.lower(): value for name, value in host_table.get("header", {}).items()}
    value = headers.get("authorization")
    return value if isinstance(value, str) else ""
