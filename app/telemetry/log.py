"""The log: structlog's events and `logging` records, in one format, on one descriptor.

Each event is written by a single call, so that lines of several threads and processes don't mix (in a pipe, up to
4 KiB). There is no lock, because gevent's locks can't be shared by threads that each have a hub. A slow reader makes
the writer wait, as with any log on stderr. If the reader is gone, the log is silent.

Only `configure` imports structlog: the server's master process logs, too, and loads nothing that it does not need.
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
# At level info, these loggers write messages that only help to debug them.
_QUIET = dict.fromkeys(("httpx2", "httpcore2", "grpc", "asyncio"), logging.WARNING)
# `json.dumps` with these arguments would create an encoder for each line
_encode = json.JSONEncoder(default=str, ensure_ascii=False).encode
_FIRST = {"time": "", "level": "", "event": ""}
_COLOURS = {"debug": "\x1b[2m", "info": "\x1b[32m", "warning": "\x1b[33m", "error": "\x1b[31m", "critical": "\x1b[31m"}
_PLAIN = "\x1b[0m"
_EVENT_WIDTH = 28
_BARE = frozenset("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789._-:/@+[],")


def configure(level: str, *, fd: int = STDERR_FD) -> None:
    """Set up structlog and `logging`. May be called again. `level` is a value of `--log-level`."""
    import structlog

    adopt_logging(level, fd=fd)
    render = _renderer(fd)
    # structlog's innermost logger needs a method for each level. They are the same, since the event has the level.
    methods = dict.fromkeys(("debug", "info", "warning", "error", "critical"), partial(write_line, fd))
    structlog.configure(
        processors=[
            structlog.processors.add_log_level,
            structlog.processors.format_exc_info,
            lambda _logger, _method, event: render({**event, "time": iso_time(time.time())}),
        ],
        wrapper_class=structlog.make_filtering_bound_logger(logging.getLevelNamesMapping()[level.upper()]),
        logger_factory=lambda *_: SimpleNamespace(**methods),
        # Not cached: a module's logger may have been used before this call, and must use the new settings.
        cache_logger_on_first_use=False,
    )


def adopt_logging(level: str, *, fd: int = STDERR_FD) -> None:
    """Write all `logging` records (gunicorn's, werkzeug's, …) to `fd`, in the same format as structlog's events."""
    number = logging.getLevelNamesMapping()[level.upper()]
    root = logging.getLogger()
    for old in list(root.handlers):
        if isinstance(old, _LineHandler):
            root.removeHandler(old)
    root.addHandler(_LineHandler(fd, _renderer(fd)))
    root.setLevel(number)
    for name, minimum in _QUIET.items():
        logging.getLogger(name).setLevel(max(minimum, number))


def write_line(fd: int, line: str) -> None:
    """Write a whole line at once. If the reader is gone or accepts no more, the rest is lost."""
    data = f"{line}\n".encode(errors="backslashreplace")
    with suppress(OSError):  # there is no other place for an error
        while data:
            data = data[os.write(fd, data) :]


class _LineHandler(logging.Handler):
    def __init__(self, fd: int, render: Renderer) -> None:
        super().__init__()
        self._fd = fd
        self._render = render

    def handle(self, record: logging.LogRecord) -> bool:
        """Write the record, without the lock and the filters of the base class."""
        write_line(self._fd, self._render(event_of(record)))
        return True


def json_line(event: Mapping[str, Any]) -> str:
    """Return a JSON object that begins with time, level and event. Values of other types than JSON's become strings."""
    return _encode({**_FIRST, **event}).replace("\u2028", "\\u2028")


def console_line(event: Mapping[str, Any]) -> str:
    """Return the time of day, the level, the event and `key=value` pairs. A traceback follows on its own lines."""
    more = {**_FIRST, **event}
    at, level, words, trace = (str(more.pop(name, "")) for name in (*_FIRST, "exception"))
    mark = f"{_COLOURS.get(level, '')}{level:<7}{_PLAIN}"
    pairs = " ".join(f"{key}={_shown(value)}" for key, value in more.items())
    words = words if words.isprintable() else json.dumps(words, ensure_ascii=False)
    line = f"{at[11:23]} {mark} {words:<{_EVENT_WIDTH if pairs else 0}} {pairs}".rstrip()
    return f"{line}\n{trace}" if trace else line


def event_of(record: logging.LogRecord) -> dict[str, Any]:
    """Convert a `logging` record. A message that can't be formatted is shown as it is."""
    try:
        words = record.getMessage()
    except (TypeError, ValueError, KeyError):
        words = f"{record.msg} {record.args!r}"
    level = record.levelname.lower()
    event: dict[str, Any] = {"time": iso_time(record.created), "level": level, "event": words, "logger": record.name}
    if record.exc_info and record.exc_info[0] is not None:
        event["exception"] = "".join(traceback.format_exception(*record.exc_info)).rstrip()
    return event


def iso_time(at: float) -> str:
    """Convert seconds since the epoch to ISO 8601 in UTC, with milliseconds."""
    seconds, ms = divmod(int(at * 1000), 1000)
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(seconds)) + f".{ms:03}Z"


def _shown(value: Any) -> str:
    text = str(value)
    return text if text and _BARE.issuperset(text) else json.dumps(text, ensure_ascii=False)


def _renderer(fd: int) -> Renderer:
    return console_line if os.isatty(fd) else json_line
