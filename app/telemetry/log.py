"""Writes the log: as JSON lines, or in colour if it goes to a terminal.

Our own code logs with structlog, but gunicorn and other libraries use the standard `logging` module. Both end in the
same format, because both are first turned into an *event*: a dictionary with `time`, `level`, the message under the key
`event`, and any further fields.

Several threads and processes write to the same descriptor. A lock can't keep their lines apart, because gevent's locks
can't be shared by threads that each have an event loop. So we hand each line to a single system call. A pipe keeps
a write of up to 4 KiB in one piece; a longer line can be mixed with others.
"""

import json
import logging
import os
import time
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Any

Renderer = Callable[[Mapping[str, Any]], str]

STDERR_FD = 2
#: At level info, these libraries write messages that only help to debug them. So they log only from warning on.
_NOISY_LOGGERS = ("httpx2", "httpcore2", "grpc", "asyncio")
#: Each line has these fields, and has them first.
_LEADING_FIELDS = {"time": "", "level": "", "event": ""}

#: `json.dumps` with these arguments would create an encoder for each line.
_JSON_ENCODER = json.JSONEncoder(default=str, ensure_ascii=False)

_DIM = "\x1b[2m"
_GREEN = "\x1b[32m"
_YELLOW = "\x1b[33m"
_RED = "\x1b[31m"
_RESET_COLOUR = "\x1b[0m"
_LEVEL_COLOURS = {"debug": _DIM, "info": _GREEN, "warning": _YELLOW, "error": _RED, "critical": _RED}
#: On a terminal, messages are padded to this width, so that the fields behind them line up.
_MESSAGE_WIDTH = 28
#: On a terminal, a value that has only these characters needs no quotes.
_UNQUOTED_CHARS = frozenset("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789._-:/@+[],")
#: The place of `03:04:05.678` in `2026-01-02T03:04:05.678Z`.
_TIME_OF_DAY = slice(11, 23)


# -- setting up --


def configure(level: str, *, fd: int = STDERR_FD) -> None:
    """Set up structlog and `logging`. May be called again. `level` is a value of `--log-level`."""
    # gunicorn's master calls only `adopt_logging`, and should not spend memory on structlog.
    import structlog

    adopt_logging(level, fd=fd)
    render = _choose_renderer(fd)

    def render_with_time(_logger: object, _method: str, event: Mapping[str, Any]) -> str:
        return render({**event, "time": iso_time(time.time())})

    # structlog passes the finished line to the method that is named after its level. All levels go to the same place.
    write = partial(write_line, fd)
    line_writer = SimpleNamespace(debug=write, info=write, warning=write, error=write, critical=write)

    structlog.configure(
        processors=[structlog.processors.add_log_level, structlog.processors.format_exc_info, render_with_time],
        wrapper_class=structlog.make_filtering_bound_logger(_level_number(level)),
        logger_factory=lambda *_: line_writer,
        # A module's logger may have been used before this call, and must follow the new settings all the same.
        cache_logger_on_first_use=False,
    )


def adopt_logging(level: str, *, fd: int = STDERR_FD) -> None:
    """Write all `logging` records (gunicorn's, werkzeug's, …) to `fd`, in the same format as structlog's events."""
    level_number = _level_number(level)
    root = logging.getLogger()

    # The handler of an earlier call would write each line a second time.
    for handler in list(root.handlers):
        if isinstance(handler, _LineHandler):
            root.removeHandler(handler)
    root.addHandler(_LineHandler(fd, _choose_renderer(fd)))

    root.setLevel(level_number)
    for name in _NOISY_LOGGERS:
        logging.getLogger(name).setLevel(max(logging.WARNING, level_number))


def _level_number(level: str) -> int:
    return logging.getLevelNamesMapping()[level.upper()]


def _choose_renderer(fd: int) -> Renderer:
    return console_line if os.isatty(fd) else json_line


# -- from a `logging` record to an event --


class _LineHandler(logging.Handler):
    def __init__(self, fd: int, render: Renderer) -> None:
        super().__init__()
        self._fd = fd
        self._render = render

    def handle(self, record: logging.LogRecord) -> bool:
        """Write the record. We override this instead of `emit`, because the base class would take a lock here."""
        write_line(self._fd, self._render(event_of(record)))
        return True


def event_of(record: logging.LogRecord) -> dict[str, Any]:
    try:
        message = record.getMessage()
    except (TypeError, ValueError, KeyError):  # the arguments don't fit the format, so show both as they are
        message = f"{record.msg} {record.args!r}"

    event: dict[str, Any] = {
        "time": iso_time(record.created),
        "level": record.levelname.lower(),
        "event": message,
        "logger": record.name,
    }
    if record.exc_info and record.exc_info[0] is not None:
        event["exception"] = "".join(traceback.format_exception(*record.exc_info)).rstrip()
    return event


def iso_time(at: float) -> str:
    """Convert seconds since the epoch to ISO 8601 in UTC, with milliseconds."""
    seconds, ms = divmod(int(at * 1000), 1000)
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(seconds)) + f".{ms:03}Z"


# -- from an event to a line --


def json_line(event: Mapping[str, Any]) -> str:
    """Return a JSON object that begins with time, level and event. Objects that JSON lacks become strings."""
    line = _JSON_ENCODER.encode({**_LEADING_FIELDS, **event})
    return line.replace("\u2028", "\\u2028")  # JSON allows this separator, but some readers would end the line there


def console_line(event: Mapping[str, Any]) -> str:
    """Return a line such as `03:04:05.678 info    member joined    node="a b" port=7946`, and any traceback below."""
    fields = {**_LEADING_FIELDS, **event}
    time_of_day = str(fields.pop("time"))[_TIME_OF_DAY]
    level = str(fields.pop("level"))
    message = str(fields.pop("event"))
    exception = str(fields.pop("exception", ""))

    # Escape the message's line breaks and ASCII control characters. A traceback is printed as it is.
    if not message.isprintable():
        message = json.dumps(message, ensure_ascii=False)

    coloured_level = f"{_LEVEL_COLOURS.get(level, '')}{level:<7}{_RESET_COLOUR}"
    pairs = " ".join(f"{name}={_quote_if_needed(value)}" for name, value in fields.items())
    line = f"{time_of_day} {coloured_level} {message:<{_MESSAGE_WIDTH}} {pairs}".rstrip()
    return f"{line}\n{exception}" if exception else line


def _quote_if_needed(value: object) -> str:
    text = str(value)
    if text and _UNQUOTED_CHARS.issuperset(text):
        return text
    return json.dumps(text, ensure_ascii=False)


def write_line(fd: int, line: str) -> None:
    """Write the line, by one system call if possible. If the reader is gone or accepts no more, the rest is lost."""
    data = f"{line}\n".encode(errors="backslashreplace")
    with suppress(OSError):  # there is no other place to report an error
        while data:
            written = os.write(fd, data)
            data = data[written:]
