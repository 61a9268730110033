"""Generates the page of the options: `python -m lab.docs.options > docs/reference/options.md`."""

from itertools import groupby

from app.config.config import OPTIONS
from app.config.option import Option
from lab.docs.formatting import formatted

_INTRODUCTION = """\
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
    parts = [_INTRODUCTION]
    for section, options in groupby(OPTIONS.values(), key=lambda option: option.section):
        parts.append(f"## {section}\n")
        parts += [_describe_option(option) for option in options]
    return formatted("\n".join(parts))


def _describe_option(option: Option) -> str:
    default = f"`{option.default}`" if option.default else option.shown_default
    repetition = ", may be given repeatedly" if option.repeatable else ""
    summary = f"`{option.variable}`, default: {default}{repetition}."
    return f"### `{option.usage}`\n\n{summary}\n\n{option.description}\n"


if __name__ == "__main__":
    print(page(), end="")
