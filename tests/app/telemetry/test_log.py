"""The mirror's log has one *event* a line: as JSON, or in colour on a console.

Our code logs with structlog, and libraries with `logging`. `configure` sends both to one file descriptor, in one
format. The master process has no structlog, and calls `adopt_logging`, which sets up only `logging`.
"""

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


class _LogFile:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._stream = path.open("ab")
        self.fd = self._stream.fileno()

    def events(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self._path.read_text().splitlines()]

    def close(self) -> None:
        self._stream.close()


@pytest.fixture
def log_file(tmp_path: Path) -> Iterator[_LogFile]:
    """A log file. Restores the log's settings at the end."""
    root = logging.getLogger()
    handlers = list(root.handlers)
    level = root.level
    log_file = _LogFile(tmp_path / "log")
    yield log_file
    log_file.close()
    structlog.reset_defaults()
    for handler in set(root.handlers) - set(handlers):
        root.removeHandler(handler)
    root.setLevel(level)


def _without_time(event: dict[str, Any]) -> dict[str, Any]:
    assert event.pop("time").endswith("Z")
    return event


# -- what is written --


def test_structlog_and_logging_write_the_same_format(log_file: _LogFile) -> None:
    configure("info", fd=log_file.fd)
    structlog.get_logger().info("member joined", node="n1")
    logging.getLogger("werkzeug").warning("odd %s", "thing")

    assert [_without_time(each) for each in log_file.events()] == [
        {"level": "info", "event": "member joined", "node": "n1"},
        {"level": "warning", "event": "odd thing", "logger": "werkzeug"},
    ]


def test_events_below_the_level_are_not_written_by_either_logger(log_file: _LogFile) -> None:
    configure("warning", fd=log_file.fd)
    structlog.get_logger().info("hidden")
    logging.getLogger("werkzeug").info("hidden")
    structlog.get_logger().error("shown")

    assert [each["event"] for each in log_file.events()] == ["shown"]


def test_the_http_clients_write_only_warnings_even_at_level_debug(log_file: _LogFile) -> None:
    configure("debug", fd=log_file.fd)
    logging.getLogger("httpcore2.connection").debug("hidden")
    logging.getLogger("httpx2").info("hidden")
    logging.getLogger("httpcore2.connection").warning("shown")

    assert [each["event"] for each in log_file.events()] == ["shown"]


def test_later_settings_replace_earlier_ones_also_for_loggers_in_use(log_file: _LogFile) -> None:
    log = structlog.get_logger()
    with Path(os.devnull).open("w") as nowhere:
        configure("info", fd=nowhere.fileno())
        log.info("before")
        # The master does this, and the worker that it forks then calls `configure`.
        adopt_logging("info", fd=log_file.fd)
        configure("info", fd=log_file.fd)
    log.info("after")
    logging.getLogger("x").warning("once")

    assert [each["event"] for each in log_file.events()] == ["after", "once"]


def test_a_logged_exception_is_in_the_field_exception(log_file: _LogFile) -> None:
    configure("info", fd=log_file.fd)
    try:
        raise ValueError("here")
    except ValueError:
        structlog.get_logger().exception("failed")

    (event,) = log_file.events()
    assert event["exception"].endswith("ValueError: here")


def test_of_gunicorns_lines_only_warnings_are_written(log_file: _LogFile) -> None:
    adopt_logging("info", fd=log_file.fd)
    logger = GunicornLogger(cfg=None)
    logger.info("no: housekeeping")
    logger.warning("Worker (pid:%s) was killed", 7)
    logger.access_log.info("GET /")

    assert [_without_time(each) for each in log_file.events()] == [
        {"level": "warning", "event": "Worker (pid:7) was killed", "logger": "gunicorn.error"}
    ]


def test_the_lines_of_several_threads_do_not_mix(log_file: _LogFile) -> None:
    configure("info", fd=log_file.fd)
    thread_count = 8
    lines_per_thread = 20

    def write_lines(thread_number: int) -> None:
        for _ in range(lines_per_thread):
            structlog.get_logger().info("event", n=thread_number, pad="x" * 200)

    threads = [threading.Thread(target=write_lines, args=(number,)) for number in range(thread_count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert len(log_file.events()) == thread_count * lines_per_thread  # a mixed line would not be JSON


def test_writing_to_a_closed_pipe_is_no_error() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    write_line(writer, "lost")
    os.close(writer)


# -- the format of one line --

_TIME = "2026-01-02T03:04:05.678Z"
_UNIX_TIME = 1767323045.678  # the same moment
_EVENT = {"node": "a b", "level": "info", "time": _TIME, "event": "member joined", "port": 7946}


def _warning_record(message: object, *args: object, exc_info: object = None) -> logging.LogRecord:
    record = logging.LogRecord("some.part", logging.WARNING, "f.py", 1, message, args, exc_info)  # type: ignore[arg-type]
    record.created = _UNIX_TIME
    return record


def test_a_json_line_begins_with_time_level_and_event() -> None:
    assert json_line(_EVENT) == (
        '{"time": "2026-01-02T03:04:05.678Z", "level": "info", "event": "member joined", "node": "a b", "port": 7946}'
    )


@pytest.mark.parametrize(
    "text",
    [
        pytest.param("a\nb", id="line feed"),
        pytest.param("a\r\x1b[31m", id="terminal escape"),
        pytest.param('quo"te', id="quote"),
        pytest.param("\u2028", id="Unicode line separator"),
        pytest.param("\ud800", id="lone surrogate"),
        pytest.param("é", id="not ASCII"),
    ],
)
def test_no_value_can_break_or_forge_a_json_line(text: str) -> None:
    line = json_line({"event": text, "level": "info", "time": ""})

    assert len(line.splitlines()) == 1
    assert json.loads(line)["event"] == text


def test_a_value_without_a_json_type_is_written_as_text() -> None:
    assert json.loads(json_line({"event": "e", "error": ValueError("x")}))["error"] == "x"


def test_a_console_line_has_time_level_event_and_fields_and_quotes_values_with_spaces() -> None:
    assert (
        console_line(_EVENT) == '03:04:05.678 \x1b[32minfo   \x1b[0m member joined                node="a b" port=7946'
    )


def test_a_console_line_escapes_control_characters() -> None:
    line = console_line({"event": "a\nb", "level": "info", "time": _TIME, "name": "\x1b[31m"})
    assert line.split("\x1b[0m", 1)[1].isprintable()  # after the coloured level


def test_on_the_console_a_traceback_follows_on_its_own_lines() -> None:
    line = console_line({**_EVENT, "exception": "Traceback\n  here"})
    assert line.splitlines()[1:] == ["Traceback", "  here"]


def test_a_logging_record_becomes_an_event_with_its_loggers_name() -> None:
    assert event_of(_warning_record("x %s", 1)) == {
        "time": _TIME,
        "level": "warning",
        "event": "x 1",
        "logger": "some.part",
    }


def test_a_record_that_can_not_be_formatted_is_written_as_it_is() -> None:
    assert event_of(_warning_record("x %d", "one"))["event"] == "x %d ('one',)"


def test_the_traceback_of_a_record_is_in_the_field_exception() -> None:
    try:
        raise ValueError("here")
    except ValueError:
        event = event_of(_warning_record("failed", exc_info=sys.exc_info()))
    assert event["exception"].endswith("ValueError: here")


def test_times_are_utc_with_milliseconds() -> None:
    assert iso_time(0.0625) == "1970-01-01T00:00:00.062Z"
