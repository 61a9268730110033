"""`rykte serve`: reads the options, and runs the mirror under gunicorn.

This process becomes gunicorn's *master*, which starts a second process, the *worker*, and replaces it if it dies. The
worker builds the `Node`, which is the mirror itself. To save memory, the master must not import what only the node
needs, such as Flask, grpc and structlog. That is why some imports are inside the functions.

The options are declared in `app/config`, and this file makes click's options from them. click only collects their
texts, since it would stop at the first mistake. `Config` then parses them together, and reports all mistakes at once.
"""

import logging
import os
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from app.config.addresses import is_own_address
from app.config.config import OPTIONS, Config
from app.config.option import ConfigError, Given, Option, unknown_variables

if TYPE_CHECKING:
    from app.node.node import Node

log = logging.getLogger("rykte")

#: The options that most users set. `--help` shows them first.
_COMMON_FLAGS = ("--key-file", "--bootstrap", "--bootstrap-peers", "--strict-registry", "--mirrored-registry", "--zone")

#: The function of a command, before `click.command` wraps it.
_CommandFunction = Callable[..., None]


# -- from the options of `Config` to those of click --


def serve_option(flag: str, **click_settings: Any) -> Callable[[_CommandFunction], _CommandFunction]:
    """Return a decorator that gives another command an option of `rykte serve`, with a shorter help.

    The command also reads the option's environment variable, which may be set in the mirror's pod.
    """
    option = OPTIONS[flag]
    description = option.description.replace("`", "")
    first_sentence = description.partition(". ")[0].removesuffix(".") + "."
    return click.option(flag, envvar=option.variable, metavar=option.metavar, help=first_sentence, **click_settings)


def _with_all_options(function: _CommandFunction) -> _CommandFunction:
    for option in reversed(OPTIONS.values()):  # as with stacked decorators, the last one applied comes first
        function = _add_option(function, option)
    return function


def _add_option(function: _CommandFunction, option: Option) -> _CommandFunction:
    help_text = f"{option.description}  [default: {option.shown_default}]".replace("`", "")

    # A switch has three forms: `--herd`, `--herd=false` and `--no-herd`. The last is a separate option for click, and
    # `_merge_negated_switches` joins the two again.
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


class _CommandWithHelpSections(click.Command):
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


# -- in the master --


@click.command(cls=_CommandWithHelpSections)
@_with_all_options
@click.pass_context
def serve(context: click.Context, /, **arguments: Any) -> None:
    """Run the mirror of this node.

    Each option may also be given by an environment variable: RYKTE_ and the option's name in capitals, such as
    RYKTE_REGISTRY_ADDR. An option on the command line takes precedence. A switch such as --herd is turned off by
    --no-herd.
    """
    option_texts = _merge_negated_switches(arguments)
    try:
        config = Config.from_options(option_texts, os.environ)
    except ConfigError as error:
        _print_mistakes(error)
        context.exit(2)

    # We import these only now, because `--help` and errors in the settings should not wait for gunicorn and gevent.
    from app.server.master import serve as run_master
    from app.server.worker import DRAIN_TIMEOUT_S
    from app.telemetry.log import adopt_logging

    adopt_logging(config.log_level)
    _warn_of_unknown_variables()

    # If the machine has the advertised address now, a later worker must not go on advertising it after it is lost.
    build_node = partial(_build_node, option_texts, must_own_address=is_own_address(config.advertise_addr))
    run_master(DRAIN_TIMEOUT_S, build_node)


def _merge_negated_switches(arguments: dict[str, Any]) -> Given:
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


def _print_mistakes(error: ConfigError) -> None:
    count = len(error.mistakes)
    heading = "this setting can't be used:" if count == 1 else f"these {count} settings can't be used:"
    click.echo("\n  ".join([f"Error: {heading}", *error.mistakes]), err=True)


def _warn_of_unknown_variables() -> None:
    for name in unknown_variables(OPTIONS, os.environ):
        log.warning("the variable %s is not an option of this version and has no effect: see rykte serve --help", name)


# -- in the worker --


def load_from_environment() -> "Node":
    """Build the node for `wsgi.py`, which has no command line. Raises `StartError`."""
    from app.server.worker import StartError

    try:
        return _build_node({}, must_own_address=False)
    except StartError as error:
        raise StartError(f"{error} (give options as variables here, such as RYKTE_KEY_FILE for --key-file)") from error
    finally:
        _warn_of_unknown_variables()


def _build_node(option_texts: Given, *, must_own_address: bool) -> "Node":
    """Import and build the node. Raises `StartError`.

    The worker calls this after gevent has patched the standard library, and before any thread starts.
    """
    from app.server.worker import StartError
    from app.telemetry.log import configure

    # Each worker parses the settings again, since this machine's address may have changed since the last one started.
    try:
        config = Config.from_options(option_texts, os.environ)
    except ConfigError as error:
        raise StartError(" | ".join(error.mistakes)) from error
    if must_own_address and not is_own_address(config.advertise_addr):
        raise StartError(f"--advertise-addr {config.advertise_addr} is not an address of this machine now: change it")

    configure(config.log_level)
    from app.node.node import Node

    return Node(config)
