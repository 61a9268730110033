"""Simulates clusters that pull images, with the real code of the mirrors. CONTRIBUTING.md says how to run it.

Each mirror is a whole `Node`, built from its options, behind the real `Listener`. So the simulation knows nothing of
the node's parts. It replaces only what is outside:

- `kernel.py`: the clock, the event loop and processes
- `network.py`: sockets and links
- `containerd.py`: containerd's pulls, with its HTTP client (`client.py`), its hosts.toml files (`hosts.py`) and its
  gRPC API (`containerd_api.py`)
- `registry.py`: the registry and its images
- `membership.py`: the gossip engine, since the real one needs a thread

`scenario.py` describes a run, and `world.py` carries it out. Code takes no time here, and a scenario always gives the
same run. `truth.py` compares the images that the pulls have got, and the mirrors' lists of pulls, with what has really
happened. `judge.py` adds the limits on time and copies, and decides whether a run of seeds has passed.

Three modules build larger scenarios from a few figures: `fleet.py` for rollouts on many hosts, `cloud.py` for rollouts
in a cloud, and `moved_tag.py` for outages. `fleet_world.py` runs them, and `load.py` has what their requests cost.
"""

import os
import pickle
import subprocess
import sys
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path

from lab.simulation.pulls.judge import Judgement, judge_outcome
from lab.simulation.pulls.scenario import Outcome, Scenario

#: The type of the tests' `run` fixture.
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

    def run_with_options(self, scenario: Scenario, options: Mapping[str, str]) -> Outcome:
        """Change these options of all mirrors. The outcome has the original scenario, so the same limits apply."""
        hosts = [replace(host, options={**host.options, **options}) for host in scenario.hosts]
        return replace(self.run(replace(scenario, hosts=hosts)), scenario=scenario)

    def judge(self, outcome: Outcome) -> Judgement:
        """Run the outcome's scenario without mirrors too, and compare the two."""
        return judge_outcome(outcome, self.run(replace(outcome.scenario, has_mirrors=False)))

    def problems(self, outcome: Outcome) -> list[str]:
        """Return all failures and misses. A test always gives the same run, so it need not allow any miss."""
        judgement = self.judge(outcome)
        return [*judgement.failures, *(text for _, text in judgement.misses)]

    def close(self) -> None:
        self._process.communicate()
