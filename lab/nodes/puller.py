"""Pulls images continuously with one node's containerd: a separate program, and the class that starts it.

python puller.py SOCKET IMAGE...    pull and remove the images in turn until SIGTERM

It prints an empty line when it has started, then a line of JSON for each pull.
"""

import json
import os
import signal
import subprocess
import sys
import tempfile
from dataclasses import asdict
from itertools import cycle
from pathlib import Path
from types import FrameType

# As a program, this file has only its own directory in the path, and would not find `lab`.
sys.path.insert(0, str(Path(__file__).parents[2]))

from lab.nodes.cri import Call, Outcome
from lab.waiting import wait_until

_PULL_TIMEOUT_S = 60.0
_REMOVAL_TIMEOUT_S = 30.0
#: Enough for the last pull and its removal, with a minute to spare.
_EXIT_TIMEOUT_S = _PULL_TIMEOUT_S + _REMOVAL_TIMEOUT_S + 60


class Puller:
    """Starts this file as a program, which pulls until `finish` or `kill`."""

    def __init__(self, socket: Path, images: list[str]) -> None:
        descriptor, output_path = tempfile.mkstemp(prefix="puller-")
        self._output = Path(output_path)
        self._process = subprocess.Popen([sys.executable, __file__, str(socket), *images], stdout=descriptor)
        os.close(descriptor)
        wait_until("puller.py has started", self._output.read_text, timeout_s=60)

    def outcomes(self) -> list[Outcome]:
        """Return the results of the pulls so far."""
        # The first line only announces the start, and the last may be incomplete.
        lines = self._output.read_text().split("\n")[1:-1]
        return [Outcome(**json.loads(line)) for line in lines]

    def wait_for_pulls(self, count: int) -> None:
        """Wait until this many further pulls have ended."""
        wanted_count = len(self.outcomes()) + count
        wait_until(
            f"{wanted_count} pulls have ended",
            lambda: len(self.outcomes()),
            satisfies=lambda ended: ended >= wanted_count,
            timeout_s=60,
        )

    def finish(self) -> list[Outcome]:
        """Stop the program after the current pull. Return the results of all pulls."""
        self._process.terminate()
        if self._process.wait(_EXIT_TIMEOUT_S) != 0:
            raise RuntimeError(f"puller.py ended with {self._process.returncode}: {self._output.read_text()}")
        return self.outcomes()

    def kill(self) -> None:
        """Kill the program if it still runs, and delete its output."""
        self._process.kill()
        self._process.wait()
        self._output.unlink(missing_ok=True)


def _pull_until_terminated(socket: str, images: list[str]) -> None:
    is_terminated = False

    def note_termination(signum: int, frame: FrameType | None) -> None:
        nonlocal is_terminated
        is_terminated = True

    signal.signal(signal.SIGTERM, note_termination)
    print(flush=True)
    for image in cycle(images):
        outcome = Call(Path(socket), "PullImage", image, timeout_s=_PULL_TIMEOUT_S).outcome()
        print(json.dumps(asdict(outcome)), flush=True)
        Call(Path(socket), "RemoveImage", image, timeout_s=_REMOVAL_TIMEOUT_S).outcome()
        if is_terminated:
            return


if __name__ == "__main__":
    _pull_until_terminated(sys.argv[1], sys.argv[2:])
