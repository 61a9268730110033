"""Simulates clusters that pull images, with the real code of the mirrors. CONTRIBUTING.md says how to run it.

Each mirror is a whole `Node`, built from its options, behind the real `Listener`. So the simulation knows nothing of
the node's parts. It replaces only what is outside:

- `kernel.py`: the clock, the event loop and processes
- `network.py`: sockets and links
- `containerd.py` and `registry.py`: the two other programs of a pull; `hosts.py` has the hosts.toml
- `membership.py`: the gossip engine, since the real one needs a thread

`scenario.py` describes a run, and `world.py` carries it out. Code takes no time here.
`truth.py` compares the images that the pulls have got, and the mirrors' lists of pulls, with what has really happened.
`fleet.py` and `fleet_world.py` do the same for rollouts on up to a thousand hosts, and `cloud.py` for clouds.
"""

import os
import pickle
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from lab.simulation.pulls.scenario import Outcome, Scenario
from lab.simulation.pulls.truth import wrong_digests, wrong_listings

Run = Callable[[Scenario], Outcome]


class Simulator:
    """Runs scenarios in another interpreter, because they need their own clock and sockets."""

    def __init__(self) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-m", "lab.simulation.pulls.server"],
            cwd=Path(__file__).parents[3],
            env=os.environ | {"PYTHONHASHSEED": "0"},  # the order of sets must be the same in each run
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )

    def run(self, scenario: Scenario) -> Outcome:
        pickle.dump(scenario, self._process.stdin)
        self._process.stdin.flush()
        return pickle.load(self._process.stdout)

    def problems(self, outcome: Outcome) -> list[str]:
        """Run the outcome's scenario without mirrors too, and return `Outcome.problems` and those of `truth.py`."""
        if outcome.errors:
            return outcome.errors
        without = self.run(replace(outcome.scenario, has_mirrors=False))
        return [*outcome.problems(without), *wrong_digests(outcome), *wrong_listings(outcome)]

    def close(self) -> None:
        self._process.communicate()
