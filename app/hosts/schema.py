"""What a hosts.toml means to containerd. Pure."""

import re
import tomllib
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import PurePosixPath
from typing import Any, TypeAlias

from app.hosts.registries import Registry
from app.oci.key import canonical

#: The options of each host by its URL, in containerd's order.
Hosts: TypeAlias = Mapping[str, Mapping[str, Any]]
#: An option that containerd ignores. Each table of ours has it, and so has the top of a file in which all is ours.
MARK = "written_by_rykte"
_RESOLVES = ("pull", "resolve")
#: The options that don't change how containerd talks to a host.
_NEUTRAL = {"server", "host", "capabilities", "dial_timeout", MARK}


def server_options(document: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options at the top of a file that apply. Without a `server`, containerd ignores two of them."""
    ignored = ("server", "host") if document.get("server") else ("server", "host", "capabilities", "override_path")
    return {name: value for name, value in document.items() if name.lower() not in ignored}


def resolves(table: Mapping[str, Any]) -> bool:
    """Return whether containerd asks a host with these options for tags. That takes both capabilities."""
    capabilities = next((value for name, value in table.items() if name.lower() == "capabilities"), None)
    return set(_RESOLVES) <= set(map(str.lower, capabilities or _RESOLVES))


def options_of(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that change how containerd talks to a host."""
    return {name.lower(): value for name, value in table.items() if value and name.lower() not in _NEUTRAL}


#: Finds an IPv6 address in the name of a host's table.
BRACKETS = re.compile(r"""^\s*\[\s*host\s*\.\s*["']([^"'\n]*\[[^"'\n]*)""", re.MULTILINE)
#: Matches the line that begins a table.
TABLE_HEADER = rb"""^[ \t]*\[\[?[ \t]*["']?[\w-]+["']?[ \t]*[.\]].*"""
_DURATION = re.compile(r"([0-9]+(\.[0-9]*)?(ns|us|µs|ms|s|m|h))+", re.ASCII)
_CAPABILITIES = {"pull", "resolve", "push", "referrers"}


def _is_texts(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(each, str) for each in value)


def _is_text_or_texts(value: Any) -> bool:
    return isinstance(value, str) or _is_texts(value)


def _is_client(value: Any) -> bool:
    pairs = value if isinstance(value, list) else [value]
    return all(isinstance(each, str) or (_is_texts(each) and len(each) == 2) for each in pairs)


#: Every option of a host, a test for its value, and a description of valid values (see containerd's `hostFileConfig`).
OPTIONS: dict[str, tuple[Callable[[Any], bool], str]] = {
    "capabilities": (
        lambda value: _is_texts(value) and {each.lower() for each in value} <= _CAPABILITIES,
        'a list of "pull", "resolve" and "push"',
    ),
    "ca": (_is_text_or_texts, "a path or a list of paths"),
    "client": (_is_client, "a path, or a list of paths or of pairs of them"),
    "skip_verify": (lambda value: isinstance(value, bool), "true or false"),
    "header": (
        lambda value: isinstance(value, dict) and all(map(_is_text_or_texts, value.values())),
        'a table such as {Authorization = "Basic …"}',
    ),
    "override_path": (lambda value: isinstance(value, bool), "true or false"),
    "dial_timeout": (
        lambda value: isinstance(value, str) and _DURATION.fullmatch(value) is not None,
        'a duration such as "200ms"',
    ),
}


def mistakes(document: Mapping[str, Any]) -> Iterator[str]:
    """Yield what makes containerd ignore a hosts.toml that is valid TOML. Unknown options are no mistakes."""
    hosts = document.get("host", {})
    if not isinstance(document.get("server", ""), str):
        yield "`server` has to be a URL"
    if not isinstance(hosts, dict) or not all(isinstance(table, dict) for table in hosts.values()):
        yield "`host` has to be a table of tables"
        return
    for table in (document, *hosts.values()):
        for name in (name for name in table if name.lower() in OPTIONS):  # containerd ignores the case
            is_right, words = OPTIONS[name.lower()]
            if not is_right(table[name]):
                yield f"`{name}` has to be {words}"


def hosts_with_tables(content: bytes) -> set[str]:
    """Return the hosts that have a table of their own, as opposed to dotted keys or an inline table."""
    found: set[str] = set()
    for line in re.findall(TABLE_HEADER, content, re.MULTILINE):
        with suppress(ValueError, RecursionError, TypeError):  # the line is a part of an array or a string
            found.update(tomllib.loads(f"{line.decode()}\n").get("host", ()))
    return found


def certificates(names: Collection[str]) -> dict[str, Any]:
    """Return the options `ca` and `client` for the files of a directory, as containerd uses them without a hosts.toml.

    `.crt` files verify the registry. `.cert` files are client certificates. The key of each is in the `.key` file of
    the same name, or else in the `.cert` file itself.
    """
    keys = {name: f"{name.removesuffix('.cert')}.key" for name in sorted(names) if name.endswith(".cert")}
    found = {
        "ca": [name for name in sorted(names) if name.endswith(".crt")],
        "client": [[name, key if key in names else name] for name, key in keys.items()],
    }
    return {option: value for option, value in found.items() if value}


def ambiguity(document: Mapping[str, Any], registry: Registry, *, is_surely_2: bool = False) -> str | None:
    """Return why it is unclear which hosts containerd asks with this valid hosts.toml, or None."""
    for name in document.keys() - {"server", "host"}:
        if name.lower() in ("server", "host"):
            return f"only some versions of containerd read `{name}`: write it in lower case"
    server = document.get("server", "")
    host = server.rpartition("://")[2].partition("/")[0]
    if is_surely_2 or "host" in document or not server or canonical(host) == canonical(registry.host):
        return None
    return f"containerd 2 asks {server}, and containerd 1.x ignores the file: add the line [host] at its end"


def moved(value: Any, directory: str) -> Any:
    """Adapt paths that are relative to `directory`, which is beside the new file's directory or absolute."""
    if isinstance(value, list):
        return [moved(each, directory) for each in value]
    return str(PurePosixPath("..", directory, value)) if value and isinstance(value, str) else value
