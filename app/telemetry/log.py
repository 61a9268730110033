"""Writes the log: as JSON lines, or in colour if it goes to a terminal.

Our own code logs with structlog, but gunicorn and other libraries use the standard `logging` module. structlog formats
the lines of both. Each has `time`, `level`, the message under the key `event`, and any further fields.

Several threads and processes write to the same descriptor. A lock can't keep their lines apart, because gevent's locks
can't be shared by threads that each have an event loop. So we hand each line to a single system call. A pipe keeps
a write of up to 4 KiB in one piece; a longer line can be mixed with others.
"""

import logging
import os
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from types import SimpleNamespace

import structlog
from structlog.dev import ConsoleRenderer
from structlog.processors import JSONRenderer, add_log_level, format_exc_info
from structlog.stdlib import ProcessorFormatter, add_logger_name
from structlog.typing import EventDict, Processor

STDERR_FD = 2
#: At level info, these libraries write messages that only help to debug them. So they log only from warning on.
_NOISY_LOGGERS = ("httpx2", "httpcore2", "grpc", "asyncio")


def configure(level: str, *, fd: int = STDERR_FD) -> None:
    """Set up structlog and `logging`. May be called again. `level` is a value of `--log-level`."""
    level_number = logging.getLevelNamesMapping()[level.upper()]
    processors: list[Processor] = [add_log_level, format_exc_info, _put_time_first]
    if os.isatty(fd):
        processors += [_escape_message, ConsoleRenderer(timestamp_key="time", sort_keys=False, repr_native_str=True)]
    else:
        processors.append(JSONRenderer(default=str))

    # structlog passes the finished line to the method that is named after its level. All levels go to the same place.
    write = partial(write_line, fd)
    line_writer = SimpleNamespace(debug=write, info=write, warning=write, error=write, critical=write)
    structlog.configure(
        processors=processors,
        wrapper_class=structlog.make_filtering_bound_logger(level_number),
        logger_factory=lambda *_: line_writer,
        # A module's logger may have been used before this call, and must follow the new settings all the same.
        cache_logger_on_first_use=False,
    )

    handler = _LineHandler(fd)
    handler.formatter = ProcessorFormatter(
        processors=[add_logger_name, ProcessorFormatter.remove_processors_meta, *processors]
    )

    # The handler of an earlier call would write each line a second time.
    root = logging.getLogger()
    other_handlers = [each for each in root.handlers if not isinstance(each, _LineHandler)]
    root.handlers = [*other_handlers, handler]

    root.setLevel(level_number)
    for name in _NOISY_LOGGERS:
        logging.getLogger(name).setLevel(max(logging.WARNING, level_number))


def _put_time_first(_logger: object, _method: str, event: EventDict) -> EventDict:
    """Return the event with `time`, `level` and `event` as its first fields, which is where people look for them."""
    now = datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    return {"time": "", "level": "", "event": "", **event} | {"time": now}


def _escape_message(_logger: object, _method: str, event: EventDict) -> EventDict:
    """Keep a client's text in a message from controlling the terminal. structlog escapes only the other fields."""
    message = str(event["event"])
    if not message.isprintable():
        event["event"] = repr(message)
    return event


class _LineHandler(logging.Handler):
    def __init__(self, fd: int) -> None:
        super().__init__()
        self._fd = fd

    def handle(self, record: logging.LogRecord) -> bool:
        """Write the record. We override this instead of `emit`, because the base class would take a lock here."""
        # If the arguments don't fit the format, we show both as they are. The library that logs expects no error.
        try:
            record.getMessage()
        except TypeError, ValueError, KeyError:
            record.msg = f"{record.msg} {record.args!r}"
            record.args = ()

        write_line(self._fd, self.format(record))
        return True


def write_line(fd: int, line: str) -> None:
    """Write the line, by one system call if possible. If the reader is gone or accepts no more, the rest is lost."""
    data = f"{line}\n".encode(errors="backslashreplace")
    with suppress(OSError):  # there is no other place to report an error
        while data:
            written = os.write(fd, data)
            data = data[written:]
