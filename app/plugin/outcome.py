"""How a command ends."""

import json
import sys
from collections.abc import Iterable
from enum import IntEnum
from typing import NoReturn

import click
import msgspec

from app.plugin.terminal import Block, Terminal


class Exit(IntEnum):
    """The exit codes of all commands that ask a node."""

    OK = 0
    FAULT = 1
    USAGE = 2
    NO_ANSWER = 3

    @classmethod
    def of(cls, *, has_fault: object = False, is_incomplete: object = False) -> "Exit":
        return cls.FAULT if has_fault else cls.NO_ANSWER if is_incomplete else cls.OK


#: The end of the help text of these commands.
EXIT_CODES = "Exit codes: 0 all is well, 1 something is wrong, 2 invalid arguments, 3 no answer, or only a part of it."


def finish(document: object, text: Iterable[Block], code: Exit, *, as_json: bool) -> NoReturn:
    """Print the document as JSON, or the text, and end the command."""
    if as_json:
        click.echo(json_text(document, indent=2))
    else:
        Terminal().show(text)
    sys.exit(code.value)


def json_text(document: object, indent: int | None = None) -> str:
    """Return JSON in ASCII, so that it has no control characters."""
    return json.dumps(msgspec.to_builtins(document), indent=indent)
