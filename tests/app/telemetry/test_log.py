"""The format of the log."""

import json
import logging
import os
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import structlog

from app.server.master import GunicornLogger
from app.telemetry.log import adopt_logging, configure, console_line, event_of, iso_time, json_line, write_line


class _File:
    """A log file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._stream = path.open("ab")
        self.fd = self._stream.fileno()

    def lines(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self._path.read_text().splitlines()]

    def close(self) -> None:
        self._stream.close()


@pytest.fixture
def file(tmp_path: Path) -> Iterator[_File]:
    """A log file. Restores the log's settings at the end."""
    root = logging.getLogger()
    handlers, level = list(root.handlers), root.level
    file = _File(tmp_path / "log")
    yield file
    file.close()
    structlog.reset_defaults()
    for handler in set(root.handlers) - set(handlers):
        root.removeHandler(handler)
    root.setLevel(level)


def _shape(event: dict[str, Any]) -> dict[str, Any]:
    assert event.pop("time").endswith("Z")
    return event


def test_same_format_for_all_lines(file: _File) -> None:
    """Events of structlog and records of `logging` have the same format."""
    configure("info", fd=file.fd)
    structlog.get_logger().info("member joined", node="n1")
    logging.getLogger("werkzeug").warning("odd %s", "thing")
    assert [_shape(each) for each in file.lines()] == [
        {"level": "info", "event": "member joined", "node": "n1"},
        {"level": "warning", "event": "odd thing", "logger": "werkzeug"},
    ]


def test_level(file: _File) -> None:
    """Events below the level are not written, for both kinds of loggers."""
    configure("warning", fd=file.fd)
    structlog.get_logger().info("no")
    logging.getLogger("werkzeug").info("no")
    structlog.get_logger().error("yes")
    assert [each["event"] for each in file.lines()] == ["yes"]


def test_debug_lines_of_libraries(file: _File) -> None:
    """Debug messages of some libraries are never written."""
    configure("debug", fd=file.fd)
    logging.getLogger("httpcore2.connection").debug("no")
    logging.getLogger("httpx2").info("no")
    logging.getLogger("httpcore2.connection").warning("yes")
    assert [each["event"] for each in file.lines()] == ["yes"]


def test_configured_twice(file: _File) -> None:
    """A second call replaces the settings, also for loggers that are already in use."""
    log = structlog.get_logger()
    with Path(os.devnull).open("w") as nowhere:
        configure("info", fd=nowhere.fileno())
        log.info("before")
        adopt_logging("info", fd=file.fd)
        configure("info", fd=file.fd)
    log.info("after")
    logging.getLogger("x").warning("once")
    assert [each["event"] for each in file.lines()] == ["after", "once"]


def test_exceptions_are_in_the_event(file: _File) -> None:
    """An exception is in the field `exception`."""
    configure("info", fd=file.fd)
    try:
        raise ValueError("here")
    except ValueError:
        structlog.get_logger().exception("failed")
    (event,) = file.lines()
    assert event["exception"].endswith("ValueError: here")


def test_gunicorn_speaks_through_the_same_lines(file: _File) -> None:
    """gunicorn writes its warnings to the mirror's log, and has no access log."""
    adopt_logging("info", fd=file.fd)
    logger = GunicornLogger(cfg=None)
    logger.info("no: housekeeping")
    logger.warning("Worker (pid:%s) was killed", 7)
    logger.access_log.info("GET /")
    assert [_shape(each) for each in file.lines()] == [
        {"level": "warning", "event": "Worker (pid:7) was killed", "logger": "gunicorn.error"}
    ]


def test_lines_of_several_threads(file: _File) -> None:
    """Lines of several threads don't mix."""
    configure("info", fd=file.fd)
    threads = [
        threading.Thread(
            target=lambda n=n: [structlog.get_logger().info("event", n=n, pad="x" * 200) for _ in range(20)]
        )
        for n in range(8)
    ]
    for each in threads:
        each.start()
    for each in threads:
        each.join()
    assert len(file.lines()) == 160


def test_nobody_reads_the_log() -> None:
    """A closed log is no error."""
    reader, writer = os.pipe()
    os.close(reader)
    write_line(writer, "lost")
    os.close(writer)


_EVENT = {"node": "a b", "level": "info", "time": "2026-01-02T03:04:05.678Z", "event": "member joined", "port": 7946}


def _record(message: object, *args: object, level: int = logging.WARNING, exc_info: object = None) -> logging.LogRecord:
    record = logging.LogRecord("some.part", level, "f.py", 1, message, args, exc_info)  # type: ignore[arg-type]
    record.created = 1767323045.678
    return record


def test_json_line() -> None:
    """A JSON line begins with time, level and event."""
    assert json_line(_EVENT) == (
        '{"time": "2026-01-02T03:04:05.678Z", "level": "info", "event": "member joined", "node": "a b", "port": 7946}'
    )


@pytest.mark.parametrize("text", ["a\nb", "a\r\x1b[31m", 'quo"te', "\u2028", "\ud800", "é"])
def test_json_value_with_a_line_break(text: str) -> None:
    """Line breaks in values are escaped, so that nobody can forge a line."""
    line = json_line({"event": text, "level": "info", "time": ""})
    assert len(line.splitlines()) == 1
    assert json.loads(line)["event"] == text


def test_json_with_unknown_values() -> None:
    """Values without a JSON type are written as text."""
    assert json.loads(json_line({"event": "e", "error": ValueError("x")}))["error"] == "x"


def test_console_line() -> None:
    """A console line has time, level, event and `key=value` pairs. Some values are quoted."""
    assert (
        console_line(_EVENT) == '03:04:05.678 \x1b[32minfo   \x1b[0m member joined                node="a b" port=7946'
    )


def test_console_quotes_control_characters() -> None:
    """Control characters are escaped in console lines."""
    line = console_line({"event": "a\nb", "level": "info", "time": "2026-01-02T03:04:05.678Z", "name": "\x1b[31m"})
    assert line.split("\x1b[0m", 1)[1].isprintable()  # after the coloured level


def test_console_puts_a_traceback_below() -> None:
    """A traceback follows on its own lines."""
    line = console_line({**_EVENT, "exception": "Traceback\n  here"})
    assert line.splitlines()[1:] == ["Traceback", "  here"]


def test_a_logging_record_becomes_an_event() -> None:
    """A record of `logging` becomes an event with its logger's name."""
    assert event_of(_record("x %s", 1)) == {
        "time": "2026-01-02T03:04:05.678Z",
        "level": "warning",
        "event": "x 1",
        "logger": "some.part",
    }


def test_record_with_wrong_arguments() -> None:
    """A record that can't be formatted is written as it is."""
    assert event_of(_record("x %d", "one"))["event"] == "x %d ('one',)"


def test_traceback() -> None:
    """The traceback of a `logging` record is in the event's field `exception`."""
    try:
        raise ValueError("here")
    except ValueError:
        event = event_of(_record("failed", exc_info=sys.exc_info()))
    assert event["exception"].endswith("ValueError: here")


def test_times_are_utc_with_milliseconds() -> None:
    """Times are in UTC with milliseconds."""
    assert iso_time(0.0625) == "1970-01-01T00:00:00.062Z"
