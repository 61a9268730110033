"""`rykte init-sleeper`: prepares a pod that keeps images on its node."""

import os
import socket

from click.testing import CliRunner

from app.cli import cli
from app.commands.init_sleeper import wait_for_mirror


class Mirror:
    """A mirror that is ready at the time `ready_s`. Sleeping advances the clock."""

    def __init__(self, ready_s: float) -> None:
        self._ready_s = ready_s
        self.now = 0.0

    def connect(self) -> None:
        if self.now < self._ready_s:
            raise TimeoutError("timed out")

    def sleep(self, seconds: float) -> None:
        self.now += seconds

    def wait(self) -> str:
        return wait_for_mirror(self.connect, clock=lambda: self.now, sleep=self.sleep)


def test_waits_for_the_mirror():
    """The wait ends as soon as the mirror is ready."""
    mirror = Mirror(7)
    assert (mirror.wait(), mirror.now) == ("this node's mirror is ready", 7)


def test_gives_up():
    """A mirror that never becomes ready delays the pulls by two minutes, and the log has the reason."""
    mirror = Mirror(10_000)
    assert "can't be reached after 120 s (timed out)" in mirror.wait()
    assert mirror.now == 120


def test_copies_the_program(tmp_path):
    """The command copies the sleeping program so that it can run, also over an earlier copy."""
    source, target = tmp_path / "catatonit", tmp_path / "volume"
    source.write_text("program")
    source.chmod(0o755)
    target.mkdir()
    with socket.create_server(("127.0.0.1", 0)) as mirror:
        words = ["init-sleeper", f"--program={target}/sleep", "--host=127.0.0.1", f"--port={mirror.getsockname()[1]}"]
        for _ in range(2):
            assert CliRunner(env={"PATH": str(tmp_path)}).invoke(cli, words).exit_code == 0
        assert "catatonit can't be copied" in CliRunner(env={"PATH": "/missing"}).invoke(cli, words).stderr
    assert os.access(target / "sleep", os.X_OK)
