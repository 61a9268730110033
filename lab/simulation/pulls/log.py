"""Collects the log of a simulated run: the lines of all *mirrors* (Rykte's processes), and of the simulation itself.

Each line has the scenario's time and the name of its source, which is "n1" for host 1:

      12.3456 n1 FAULT: the mirror is killed

The same scenario must always give the same log, so whatever depends on the real machine is left out. An exception in a
log line or in a greenlet is an *error*, which fails the run.
"""

import logging
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import gevent
import structlog

from lab.simulation.pulls.kernel import LOOP
from lab.simulation.pulls.scenario import Outcome


class RunLog(logging.Handler):
    """Writes to `outcome.log` and `outcome.errors`. `folder` is the temporary directory of the run."""

    def __init__(self, outcome: Outcome, folder: Path, now_s: Callable[[], float]) -> None:
        super().__init__()
        self._outcome = outcome
        self._folder = folder
        self._now_s = now_s

    def add_line(self, source: str, text: str) -> None:
        line = f"{self._now_s():9.4f} {source} {text}"
        self._outcome.log.append(line.replace(str(self._folder), ""))  # the folder has a random name

    def add_error(self, source: str, text: str) -> None:
        self.add_line(source, f"ERROR: {text}")
        self._outcome.errors.append(self._outcome.log[-1].strip())

    # -- the output of the mirrors. They share the libraries, so `LOOP.process` tells which of them is calling. --

    def capture_output(self) -> None:
        """From now on, take all lines of structlog and of `logging`, and each exception that ends a greenlet."""
        structlog.configure(processors=[self._take_structlog_event], cache_logger_on_first_use=True)
        logging.getLogger().addHandler(self)
        gevent.get_hub().print_exception = lambda _where, _kind, error, _trace: self._take_uncaught_exception(error)

    def _take_structlog_event(self, _logger: object, level: str, fields: dict[str, Any]) -> None:
        if fields.pop("exc_info", None):
            self.add_error(LOOP.process.name, f"{fields['event']}: {traceback.format_exc()}")
        elif not fields["event"].startswith("doctor"):  # the findings of this self-test depend on the real machine
            event = fields.pop("event")
            details = [f"{name}={value}" for name, value in fields.items()]
            self.add_line(LOOP.process.name, " ".join([f"{level}: {event}", *details]))
        raise structlog.DropEvent  # so that structlog prints nothing

    def emit(self, record: logging.LogRecord) -> None:
        """Take a line from the standard library's `logging`, which dictates this name."""
        if record.exc_info:
            self.add_error(LOOP.process.name, self.format(record))
        else:
            self.add_line(LOOP.process.name, self.format(record))

    def _take_uncaught_exception(self, error: BaseException) -> None:
        self.add_error(LOOP.process.name, "".join(traceback.format_exception(error)))
