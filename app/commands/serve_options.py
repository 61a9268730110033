"""Makes click's options for `rykte serve` from those that `app/config` declares.

click only collects the options' values, as unparsed texts. If it validated them, it would stop at the first mistake.
`Config` parses them together, and reports all mistakes at once.

A *switch* is an option that is true or false. It has three forms: `--NAME`, `--NAME=false` and `--no-NAME`.
"""

from collections.abc import Callable
from typing import Any

import click

from app.config.config import OPTIONS
from app.config.option import Given, Option

#: The options that most users set. `--help` shows them first.
_COMMON_FLAGS = ("--key-file", "--bootstrap", "--bootstrap-peers", "--strict-registry", "--mirrored-registry", "--zone")

#: The function of a command, before `click.command` wraps it.
CommandFunction = Callable[..., None]


def with_all_options(function: CommandFunction) -> CommandFunction:
    for option in reversed(OPTIONS.values()):  # as with stacked decorators, the last one applied comes first
        function = _add_option(function, option)
    return function


def _add_option(function: CommandFunction, option: Option) -> CommandFunction:
    help_text = f"{option.description}  [default: {option.shown_default}]".replace("`", "")

    # For click, `--no-NAME` is a separate option. `merge_negated_switches` joins the two again.
    if option.is_switch:
        add_positive = click.option(option.flag, is_flag=False, flag_value="true", metavar="[BOOL]", help=help_text)
        add_negative = click.option(_negated_flag(option), is_flag=True, hidden=True)
        return add_positive(add_negative(function))

    if option.repeatable:
        help_text += " May be given repeatedly."
    add_option = click.option(option.flag, multiple=option.repeatable, metavar=option.metavar, help=help_text)
    return add_option(function)


def _negated_flag(switch: Option) -> str:
    return f"--no-{switch.flag.removeprefix('--')}"


def merge_negated_switches(arguments: dict[str, Any]) -> Given:
    """Return click's arguments with each `--no-NAME` turned into `--NAME=false`. Raises `click.UsageError`."""
    option_texts = dict(arguments)
    for option in OPTIONS.values():
        if not option.is_switch:
            continue

        is_negated = option_texts.pop(f"no_{option.name}")
        if not is_negated:
            continue
        if option_texts[option.name] is not None:
            raise click.UsageError(f"{option.flag} and {_negated_flag(option)} contradict each other: give one of them")
        option_texts[option.name] = "false"
    return option_texts


class CommandWithHelpSections(click.Command):
    def format_options(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the common options, and then the others by topic. A switch is listed once, without its `--no-` form."""
        flags_by_title = {"Options that most users set": list(_COMMON_FLAGS)}
        for flag, option in OPTIONS.items():
            if flag not in _COMMON_FLAGS:
                title = f"More options ({option.section.lower()})"
                flags_by_title.setdefault(title, []).append(flag)

        help_rows_by_flag = {parameter.opts[0]: parameter.get_help_record(context) for parameter in self.params}
        for title, flags in flags_by_title.items():
            help_rows = [help_rows_by_flag[flag] for flag in flags]
            with formatter.section(title):
                formatter.write_dl([row for row in help_rows if row is not None])
