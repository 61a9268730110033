"""`rykte serve`.

This runs in gunicorn's master. To save memory, the master imports nothing that only the node needs, such as Flask, grpc
and structlog. `_load` runs in the worker.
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
_USUAL = ("--key-file", "--bootstrap", "--bootstrap-peers", "--strict-registry", "--mirrored-registry", "--zone")


def serve_option(flag: str, **more: Any) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Return an option of `rykte serve` for another command.

    The command also reads the option's environment variable, which may be set in the mirror's pod.
    """
    option = OPTIONS[flag]
    first_sentence = option.description.replace("`", "").partition(". ")[0].removesuffix(".") + "."
    return click.option(flag, envvar=option.variable, metavar=option.metavar, help=first_sentence, **more)


def _with_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add all options to a command. The command gets texts, which `Config` parses together to report all mistakes."""
    for each in reversed(OPTIONS.values()):
        command = _click_option(each)(command)
    return command


def _click_option(each: Option) -> Callable[[Callable[..., None]], Callable[..., None]]:
    shown = f"{each.description}  [default: {each.shown_default}]".replace("`", "")
    if each.is_switch:
        positive = click.option(each.flag, is_flag=False, flag_value="true", metavar="[BOOL]", help=shown)
        negative = click.option(f"--no-{each.flag[2:]}", is_flag=True, hidden=True)
        return lambda command: positive(negative(command))
    if each.repeatable:
        return click.option(each.flag, multiple=True, metavar=each.metavar, help=f"{shown} May be given repeatedly.")
    return click.option(each.flag, metavar=each.metavar, help=shown)


class _Serve(click.Command):
    def format_options(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the usual options, and then the others by topic. A switch is listed once, without its `--no-` form."""
        records = {each.opts[0]: each.get_help_record(context) for each in self.params}
        sections = {"Options that most users set": list(_USUAL)}
        for flag, each in OPTIONS.items():
            if flag not in _USUAL:
                sections.setdefault(f"More options ({each.section.lower()})", []).append(flag)
        for title, flags in sections.items():
            with formatter.section(title):
                formatter.write_dl([record for flag in flags if (record := records[flag])])


@click.command(cls=_Serve)
@_with_options
@click.pass_context
def serve(context: click.Context, /, **given: Any) -> None:
    """Run the mirror of this node.

    Each option may also be given by an environment variable: RYKTE_ and the option's name in capitals, such as
    RYKTE_REGISTRY_ADDR. An option on the command line takes precedence. A switch such as --herd is turned off by
    --no-herd.
    """
    for each in OPTIONS.values():
        if each.is_switch and given.pop(f"no_{each.name}"):
            if given[each.name] is not None:
                raise click.UsageError(f"{each.flag} and --no-{each.flag[2:]} contradict each other: give one of them")
            given[each.name] = "false"
    try:
        config = Config.from_options(given, os.environ)
    except ConfigError as error:
        count = len(error.mistakes)
        head = "this setting can't be used:" if count == 1 else f"these {count} settings can't be used:"
        click.echo("\n  ".join((f"Error: {head}", *error.mistakes)), err=True)
        context.exit(2)
    # Imported only now, because `--help` and errors in the settings should not wait for gunicorn and gevent.
    from app.server.master import serve as run
    from app.server.worker import DRAIN_TIMEOUT_S
    from app.telemetry.log import adopt_logging

    adopt_logging(config.log_level)
    _report_unknown_variables()
    run(DRAIN_TIMEOUT_S, partial(_load, given, had_address=is_own_address(config.advertise_addr)))


def load_from_environment() -> "Node":
    """Build the node for `wsgi.py`, which has no command line. Raises `StartError`."""
    from app.server.worker import StartError

    try:
        return _load({}, had_address=False)
    except StartError as error:
        raise StartError(f"{error} (give options as variables here, such as RYKTE_KEY_FILE for --key-file)") from error
    finally:
        _report_unknown_variables()


def _report_unknown_variables() -> None:
    for name in unknown_variables(OPTIONS, os.environ):
        log.warning("the variable %s is not an option of this version and has no effect: see rykte serve --help", name)


def _load(given: Given, *, had_address: bool) -> "Node":
    """Build the node, in the worker: everything is imported here, after gevent's patch and before any thread starts.

    The settings are read again, since this machine's address may have changed since the last worker started.
    `had_address` tells whether the machine had the advertised address when `rykte serve` started.
    """
    from app.server.worker import StartError
    from app.telemetry.log import configure

    try:
        config = Config.from_options(given, os.environ)
    except ConfigError as refused:
        raise StartError(" | ".join(refused.mistakes)) from refused
    if had_address and not is_own_address(config.advertise_addr):
        raise StartError(f"--advertise-addr {config.advertise_addr} is not an address of this machine now: change it")

    configure(config.log_level)
    from app.node.node import Node

    return Node(config)
