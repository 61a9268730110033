"""Simulates clusters that pull images, with Rykte's real code.

Each host of a cluster runs containerd and a *mirror*, which is Rykte's process. Real clusters are slow to start, and
their races can't be repeated. Here the clock is simulated, so waiting costs nothing, and a scenario always gives the
same run:

    with closing(Simulator()) as simulator:
        outcome = simulator.run(Scenario(hosts=[Host(), Host()], images=[...], pulls=[...]))
        assert simulator.problems(outcome) == []

Start with `scenario/`, which describes what goes into a run and what comes out.

**The run.** `world.py` carries out a scenario, `stage.py` has what its hosts share, and `log.py` collects its log. Each
host is a `computer.py`, whose `mirror.py` is a whole, real `Node` behind the real `Listener`. Only what is outside the
mirror is replaced by a model:

- `kernel.py`: the clock, the event loop and processes
- `network/`: sockets, links and TLS
- `kubelet.py`: starts the pulls, and repeats them
- `containerd.py`: containerd's pulls, with its HTTP client (`client.py`), its hosts.toml files (`hosts.py`) and its
  downloads (`downloader.py`, `ingest.py`)
- `store.py` and `disk.py`: what containerd has stored, and how long the writing and unpacking take
- `containerd_api.py`: containerd's gRPC API, with the registry checks that the mirror starts through it (`checks.py`)
- `registry.py` and `blobs.py`: the registry and its images
- `membership.py`: the gossip by which mirrors find each other, since the real one needs a thread
- `observer.py` and `admin_api.py`: an operator who asks the mirrors what is going on
- `faults.py`: crashes, slow links and the other faults of a host

**The verdict.** `truth/` checks that each pull has got the right image, that none was refused needlessly, that no pod
has got an image without access, and that the mirrors list their pulls correctly. `judge.py` adds limits on the time and
on the registry's traffic.

**Large clusters.** Three modules build a scenario from a few figures: `fleet.py` for rollouts on many hosts, `cloud.py`
for rollouts in a cloud, and `moved_tag.py` for moved tags. `fleet_world.py` runs them, with the CPU costs of `load.py`.
`costs.py` prints the registry's requests in a rollout, and the size of a node's filter. `old_images.py` prints how
many pulls of a moved tag get an old image or are refused.

**Seeds.** `make seeds` runs random scenarios. A *seed* chooses the cluster, the images, their holders and the faults,
all of which heal. The seeds cover these cases, but neither the kubelet's records nor node pools, which only the tests
with real programs have:

- Links waver, disks and holders are slow, and the registry is slow, changes its speed or breaks bodies.
- Nodes pull up to 15 images at once, with shared bases, replicas, and several tags of a repository.
- The registry has a login, and may fail behind it. Some pods have a wrong secret. A *broken pod* keeps failing on that
  or on a missing tag, and the other pulls have the same limits as without it.
- Cells, samples and pools are tiny, so that six hosts meet what six hundred do.
- Tags move, sometimes back, and then the registry fails. Holders of the latest image go and return, kubelets delete
  it, or a mirror misses the move. Half of the seeds have `--stale-tags`.
- *Intruders* keep asking for another pod's image, with no secret, a wrong one or another tenant's, or list its layer in
  a manifest of their own. The registry then responds 503, 429 or 404, hangs, or drops packets.
- Before that outage, a secret is revoked, sometimes by mistake, and pods keep using it.
- In an air gap, operators import updates, rollbacks, old archives, and builds for a second platform. Importers go away,
  and kubelets delete builds. An import takes no time in the model, and each build has only one digest.

**When a seed fails.** `judge.py` lists the *failures*, and the *misses*, of which it only limits the rate. **A rare
miss gets no rule in the product, and no excuse in the judge.** The fixed seeds and named cases in `tests/simulation`
allow no miss. While the registry works, a pull must get the registry's image. If the cluster resolves the tag:

- In an outage, an image is wrong if a running holder has a later one. It is also wrong if some node has pulled a later
  one by that name, unless all running holders of the old image have missed the broadcast. An error is wrong if a
  running holder has the latest confirmation, or if the tag has moved back to the image of all running holders, and each
  has heard that. Errors are judged only if the registry responds 5xx to all requests.
- With `--stale-tags` or `--immutable-tags`, an image is wrong if a running holder has a later one. An error is wrong if
  a running holder has any image for the tag.
- In an air gap, an image is wrong if it is for another platform, if a running importer has another build, or if another
  build was imported later, with the same excuse of a missed broadcast. An error is wrong if the running importers
  agree, and a running holder has the latest import.

The judge takes these facts from the simulation's own record, and never from the mirrors (`truth/history.py`). It allows
3 s for a broadcast, and 25 s until a mirror knows what it has missed. A pod may get an image without access only if
`--immutable-tags` or `--shared-registry` opens the name, or if its manifest lists layers that its host has already.

A revoked secret must get nothing from a working registry, by tag or by digest. Once a mirror has seen it refused for an
image, it must not get that image in an outage either, unless that mirror or a holder's was away then, or a download has
earned the grant again. No other refusal may cost it a grant (`truth/revocations.py`).

The judge allows one failed attempt for a holder that sends wrong bytes. Another can fail in two rare cases: if these
bytes arrive through a parent that copies them, or if that holder is the last source left for the rest of a layer.

**Commands**, each after `.venv/bin/python -m`:

    lab.simulation.pulls SEED --log           prints all mirrors' logs, and each pull's time and bytes from the registry
    lab.simulation.pulls SEED --no-mirrors    sends the same pulls to the registry
    lab.simulation.pulls.costs requests       counts a rollout's requests to the registry; `filter` counts a node's keys
    lab.simulation.pulls.old_images fleets    counts old images and errors on 5,000 nodes; `refusals` does so in seeds

**When you change something:**

- For a case of your own, write a `Scenario` in `tests/simulation/test_pulls.py`, `test_parallel_pulls.py`,
  `test_old_images.py`, `test_revocations.py` or `test_air_gaps.py`, or a `Fleet` in `test_fleets.py`.
- If the product begins to use another system call on sockets, or another call of containerd, add it to the model.
- After a change of the judge, see that it still finds a regression. `--set` changes an option of all mirrors but keeps
  the limits, so each of these must fail: `--count 500 --set max_slowdown off`, `--count 500 --set herd false`, and
  `--count 20 --set shared_registry '*'`, which turns the grants off.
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
    """Runs scenarios in another interpreter (`server.py`), because a run replaces the clock and the sockets."""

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
        """Run a scenario with these options changed in all mirrors.

        The outcome still has the original scenario, so the judge applies the original limits. That shows whether the
        limits would notice a feature that has stopped working.
        """
        hosts = [replace(host, options={**host.options, **options}) for host in scenario.hosts]
        return replace(self.run(replace(scenario, hosts=hosts)), scenario=scenario)

    def judge(self, outcome: Outcome) -> Judgement:
        """Run the outcome's scenario without mirrors too, and compare the two."""
        return judge_outcome(outcome, self.run(replace(outcome.scenario, has_mirrors=False)))

    def problems(self, outcome: Outcome) -> list[str]:
        """Return all that the judge objects to, even what a run of random seeds would tolerate now and then."""
        judgement = self.judge(outcome)
        return [*judgement.failures, *(text for _, text in judgement.misses)]

    def close(self) -> None:
        self._process.communicate()
