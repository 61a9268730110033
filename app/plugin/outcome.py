"""How a command that has asked a mirror ends: with text or JSON, and with an exit code that scripts can rely on."""

import json
import sys
from collections.abc import Iterable
from enum import IntEnum
from typing import NoReturn

import click
import msgspec

from app.plugin.terminal import Block, Terminal

EXIT_CODES_HELP = (
    "Exit codes: 0 all is well, 1 something is wrong, 2 invalid arguments, 3 no answer, or only a part of it."
)


class ExitCode(IntEnum):
    """`status`, `pulls`, `images`, `explain` and `doctor` have the same exit codes:

    - 0: all is well. A node may be `starting` or `stopping`, and a registry may be down.
    - 1: something is wrong. A node is not healthy, a mirror's pod fails, the pull ID has failed, a fault keeps
      containerd from its mirror, an image can't be pulled in an air gap, `doctor` finds refused pulls, a workload lacks
      a grant for an outage, the explained workload would not start in one, or `--measure` has failed.
    - 2: the arguments are invalid.
    - 3: there is no answer, or only a part of it, as when a node is `pending`, `left_out` or `other_version`.
    """

    OK = 0
    FAULT = 1
    USAGE = 2
    NO_ANSWER = 3

    @classmethod
    def of(cls, *, has_fault: bool = False, is_incomplete: bool = False) -> ExitCode:
        """Return the code for a result. A fault counts even if some nodes have not responded."""
        if has_fault:
            return cls.FAULT
        if is_incomplete:
            return cls.NO_ANSWER
        return cls.OK


def print_and_exit(document: object, blocks: Iterable[Block], code: ExitCode, *, as_json: bool) -> NoReturn:
    """Print a result, which is given in both forms: `document` for `--json`, and `blocks` for people."""
    if as_json:
        click.echo(json_text(document, indent=2))
    else:
        Terminal().show(blocks)
    sys.exit(code.value)


def json_text(document: object, indent: int | None = None) -> str:
    """Return JSON in ASCII, so that it has no control characters."""
    return json.dumps(msgspec.to_builtins(document), indent=indent)
