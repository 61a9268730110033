"""Generates the page of the options: `python -m lab.docs.options > docs/reference/options.md`."""

from itertools import groupby

from app.config.config import OPTIONS
from app.config.option import Option
from lab.docs.formatting import formatted

_HEAD = """\
# Options of `rykte serve`

<!-- Made by `make reference` from app/config/config.py: edit there. -->

Each option is a flag, an environment variable and, in the chart, a value. A flag takes precedence over its variable. An
empty variable counts as unset. Options that may be given repeatedly take several values in their variable, separated by
white space. If there are mistakes, the program reports all of them and ends with exit code 2.

- Durations have units: `20ms`, `1.5s`, `1m30s`.
- Addresses to listen at are `HOST:PORT` with an IP address, `[::1]:PORT` for IPv6, or `:PORT` for all interfaces.
- Switches are written `--resolve-tags`, `--resolve-tags=false` or `--no-resolve-tags`.
- Regular expressions are Python's.
"""


def page() -> str:
    """Return the content of docs/reference/options.md."""
    parts = [_HEAD]
    for section, options in groupby(OPTIONS.values(), key=lambda each: each.section):
        parts += [f"## {section}\n", *map(_entry, options)]
    return formatted("\n".join(parts))


def _entry(each: Option) -> str:
    default = f"`{each.default}`" if each.default else each.shown_default
    repeated = ", may be given repeatedly" if each.repeatable else ""
    origin = f"`{each.variable}`, default: {default}{repeated}."
    return f"### `{each.usage}`\n\n{origin}\n\n{each.description}\n"


if __name__ == "__main__":
    print(page(), end="")
