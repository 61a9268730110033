"""Generates valid hosts.toml files in the many shapes that operators and tools write. `judge.py` tests Rykte with them.

TOML has several ways to write the same host, and Rykte edits the text without rewriting it. So the shapes vary in their
form, order, comments and line endings, and not only in their hosts and options. The same seed gives the same file.
"""

import json
import random
from dataclasses import dataclass
from typing import Any

REGISTRY = "registry.test"
_URLS = (f"https://{REGISTRY}", "https://cache.test", "http://plain.test:81", "bare.test", "https://cache.test/v2/hub")
_OPTIONS: dict[str, list[Any]] = {
    "capabilities": [["pull"], ["pull", "resolve"], ["Pull", "Resolve", "push"], ["resolve"], []],
    "ca": ["ca.pem", ["ca.pem"]],
    "client": ["client.pem", [["client.pem", "client.pem"]]],
    "skip_verify": [True, False],
    "override_path": [True, False],
    "header": [{"X-One": "1"}, {"X-One": ["2", "3"], "X-Two": "# 4"}],
}
#: The ways to write a host in TOML, and how often each is chosen:
#: - table: a section `[host."URL"]` with the options.
#: - only a subtable: a section `[host."URL".header]`, which creates the host without a section of its own.
#: - dotted: lines such as `"URL".skip_verify = false` in the section `[host]`.
#: `generate_case` sometimes adds a fourth way, inline: `"URL" = {...}` in the section `[host]`.
_WEIGHTS_OF_FORMS = {"table": 12, "only a subtable": 2, "dotted": 1}


@dataclass(frozen=True, slots=True)
class Case:
    """One directory of an operator's below containerd's `config_path`."""

    #: The content of its hosts.toml. If this is empty, there is no such file.
    text: str
    directory: str = REGISTRY
    #: Whether Rykte gives the registry a directory of its own, with a copy of the file in `_default`.
    is_learned: bool = False
    #: The names of further certificate files in the directory.
    beside: tuple[str, ...] = ()
    #: Whether Rykte must add its last entry: a second one for the mirror, which hears that the other hosts have failed.
    needs_last_entry: bool = True


def generate_case(seed: int, *, needs_host_table: bool) -> Case:
    """Return a random valid file. containerd 1.x ignores a file without a `[host]` table, so it `needs_host_table`."""
    rng = random.Random(seed)
    # Choose the hosts and their forms. The probabilities in this file are arbitrary: they only mix the shapes.
    server = rng.choice([None, None, *_URLS])
    urls = rng.sample(_URLS, rng.randint(0, 3))
    forms = {url: rng.choices(list(_WEIGHTS_OF_FORMS), list(_WEIGHTS_OF_FORMS.values()))[0] for url in urls}
    # containerd 1.x asks several inline hosts in a random order. One beside a dotted host is a known difference: we
    # move both to the front, and containerd only the inline one.
    if urls and "dotted" not in forms.values() and rng.random() < 0.15:
        forms[rng.choice(urls)] = "inline"

    # Write the file. The options at its top level belong to the server.
    server_options = _random_options(rng)
    lines = [f'server = "{server}"'] if server else []
    lines += _key_lines({name: value for name, value in server_options.items() if name != "header"})
    sections = [["[header]", *_key_lines(server_options["header"])]] if "header" in server_options else []
    keys_of_host_table = []
    for url, form in forms.items():
        options = server_options if url == server and rng.random() < 0.5 else _random_options(rng)  # k3s repeats them
        if form == "dotted":
            # containerd 2.3 crashes if `skip_verify` is not the first of these keys.
            keys_of_host_table += [f'"{url}".{key}' for key in _key_lines({"skip_verify": False} | options)]
        elif form == "inline":
            keys_of_host_table.append(f'"{url}" = {_toml_value(options)}')
        elif form == "only a subtable":
            sections.append([f'[host."{url}".header]', 'X-Only = "5"'])
        else:
            sections.append(_host_table_lines(rng, url, options))
    if keys_of_host_table or (not urls and (needs_host_table or server)):
        sections.insert(rng.randint(0, len(sections)), ["[host]", *keys_of_host_table])
    lines += [line for section in sections for line in section]
    text = _join_untidily(rng, lines)

    if rng.random() < 0.05:  # then containerd uses the certificate files
        text = ""
        server = None

    # Choose where the file lies, and derive whether Rykte must add its last entry there.
    directory, is_learned = rng.choices(
        [(REGISTRY, False), ("_default", True), ("_default", False)], weights=(3, 3, 1)
    )[0]
    has_known_server = server or is_learned or directory == REGISTRY
    is_plain = not keys_of_host_table and (server or _URLS[0]) not in urls
    beside = rng.choice([(), (), ("ca.crt",), ("ca.crt", "client.cert")])
    return Case(text, directory, is_learned, beside, needs_last_entry=bool(has_known_server and is_plain))


def _join_untidily(rng: random.Random, lines: list[str]) -> str:
    """Join the lines with random indentation, blank lines, comments and line endings."""
    lines = [rng.choices(("", "  ", "\n", "# a comment\n"), weights=(6, 2, 1, 1))[0] + line for line in lines]
    text = "".join(line + rng.choices(("\n", " # [why]\n"), weights=(9, 1))[0] for line in lines)
    text = text.removesuffix(rng.choice(("", "", "\n")))
    return text.replace("\n", rng.choice(("\n", "\n", "\r\n")))


def _random_options(rng: random.Random) -> dict[str, Any]:
    return {name: rng.choice(values) for name, values in _OPTIONS.items() if rng.random() < 0.25}


def _host_table_lines(rng: random.Random, url: str, options: dict[str, Any]) -> list[str]:
    name = rng.choice((f'host."{url}"', f"host.'{url}'"))
    if "header" not in options or rng.random() < 0.3:
        return [f"[{name}]", *_key_lines(options)]
    others = {key: value for key, value in options.items() if key != "header"}
    return [f"[{name}]", *_key_lines(others), f"[{name}.header]", *_key_lines(options["header"])]


def _key_lines(table: dict[str, Any]) -> list[str]:
    return [f"{name} = {_toml_value(value)}" for name, value in table.items()]


def _toml_value(value: Any) -> str:
    return f"{{{', '.join(_key_lines(value))}}}" if isinstance(value, dict) else json.dumps(value)
