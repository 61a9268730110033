"""Tests for `rykte init-sleeper`, the init container of a pod whose idle containers keep their images on a node.

An image may have no `sleep`, so the command copies the static program `catatonit` into a volume of the pod. Then it
waits for the node's mirror, because the kubelet pulls the images as soon as the command ends.
"""

import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from app.cli import cli
from app.commands.init_sleeper import wait_for_mirror


def _wait_in_virtual_time(*, mirror_ready_after_s: float) -> tuple[str, float]:
    """Return the line that the wait leaves for the log, and the seconds that it has taken."""
    now = 0.0

    def connect() -> None:
        if now < mirror_ready_after_s:
            raise TimeoutError("timed out")

    def sleep(seconds: float) -> None:
        nonlocal now
        now += seconds

    outcome = wait_for_mirror(connect, clock=lambda: now, sleep=sleep)
    return outcome, now


def test_the_wait_ends_as_soon_as_the_mirror_is_ready() -> None:
    outcome, waited_s = _wait_in_virtual_time(mirror_ready_after_s=7)

    assert outcome == "this node's mirror is ready"
    assert waited_s == 7


def test_the_wait_ends_after_two_minutes_with_the_reason() -> None:
    outcome, waited_s = _wait_in_virtual_time(mirror_ready_after_s=10_000)

    assert "can't be reached after 120 s (timed out)" in outcome
    assert waited_s == 120


@pytest.fixture
def mirror_port() -> Iterator[int]:
    """An open port, which the command takes for a mirror that is ready."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        _, port = listener.getsockname()
        yield port


def _run_init_sleeper(*, search_path: Path, target: Path, mirror_port: int) -> Result:
    arguments = ["init-sleeper", f"--program={target}", "--host=127.0.0.1", f"--port={mirror_port}"]
    return CliRunner(env={"PATH": str(search_path)}).invoke(cli, arguments)


def test_the_program_is_copied_as_an_executable_even_over_an_earlier_copy(tmp_path: Path, mirror_port: int) -> None:
    program = tmp_path / "catatonit"
    program.write_text("program")
    program.chmod(0o755)
    target = tmp_path / "sleep"

    first_run = _run_init_sleeper(search_path=tmp_path, target=target, mirror_port=mirror_port)
    second_run = _run_init_sleeper(search_path=tmp_path, target=target, mirror_port=mirror_port)

    assert first_run.exit_code == 0
    assert second_run.exit_code == 0
    assert os.access(target, os.X_OK)


def test_a_missing_program_is_named_and_an_earlier_copy_stays(tmp_path: Path, mirror_port: int) -> None:
    earlier_copy = tmp_path / "sleep"
    earlier_copy.write_text("program")
    earlier_copy.chmod(0o755)

    result = _run_init_sleeper(search_path=Path("/missing"), target=earlier_copy, mirror_port=mirror_port)

    assert "catatonit can't be copied" in result.stderr
    assert os.access(earlier_copy, os.X_OK)
