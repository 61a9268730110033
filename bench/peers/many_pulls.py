"""Measures one node that pulls many small images at once, as a new or rebooted node does.

Each image has a repository of its own. The figures are the medians of several rounds, each with new images:

  new_s    the time of a node that gets them from a registry without a limit
  held_s   the time of a second node, which can get them from the first, while the registry is slow
  cpu_s    the CPU time of all processes of the candidate, during both
"""

import sys
import time
from collections.abc import Sequence
from statistics import median

from bench.peers.front import SECURE_NAME
from bench.peers.trial import TAG, Result, Trial
from lab.nodes.cri import Call
from lab.nodes.image import Image
from lab.nodes.node import Node
from lab.nodes.upstream import REGISTRY

_ROUNDS = 3
#: On a busy machine, containerd may never finish a hundred pulls, even without a mirror.
_TIMEOUT_S = 60.0
#: After its pulls, a mirror gets this long for each image, to finish the work that it has put off.
_SETTLE_S_PER_IMAGE = 0.1


def pull_many(trial: Trial) -> Result:
    return _measure_rounds(trial, REGISTRY, login="")


def pull_many_with_login(trial: Trial) -> Result:
    return _measure_rounds(trial, SECURE_NAME, login="user:password")


def _measure_rounds(trial: Trial, registry: str, login: str) -> Result:
    # The extra work of a node's first pull from this registry is done before the measurement.
    for node in trial.nodes[:2]:
        _pull_at_once(node, [f"{registry}/{trial.reference}"], login)
    trial.candidate.wait_until_settled()

    rounds = []
    for number in range(_ROUNDS):
        names = [f"{registry}/{reference}" for reference in _push_images(trial, number)]
        cpu_before_s = trial.candidate_cpu_s()
        new_s = _pull_at_once(trial.nodes[0], names, login)
        _let_mirrors_settle(trial)
        with trial.slow_registry():
            held_s = _pull_at_once(trial.nodes[1], names, login)
        _let_mirrors_settle(trial)

        trial.candidate.exit_if_crashed()
        if new_s is None or held_s is None:
            return {"remark": "a pull fails"}
        rounds.append({"new_s": new_s, "held_s": held_s, "cpu_s": trial.candidate_cpu_s() - cpu_before_s})

    result: Result = {figure: median(each[figure] for each in rounds) for figure in rounds[0]}
    if not trial.candidate.processes:
        del result["cpu_s"]
    return result


def _push_images(trial: Trial, round_number: int) -> list[str]:
    """Push new images that are like the case's, and return their references."""
    assert isinstance(trial.image.source, Image)
    sizes = [layer.file_size for layer in trial.image.source.layers]
    references = []
    for number in range(trial.image.count):
        seed = f"{trial.image.repository}-{round_number}-{number}"
        repository = f"private/{seed}"  # the registry with a login refuses these to a client without a secret
        trial.upstream.push(Image.of(seed, *sizes), repository, TAG)
        references.append(f"{repository}:{TAG}")
    return references


def _pull_at_once(node: Node, names: Sequence[str], login: str) -> float | None:
    """Return the seconds until the node has all images, or None if a pull fails."""
    began_at = time.monotonic()
    calls = [Call(node.containerd.socket, "PullImage", name, _TIMEOUT_S, login) for name in names]
    failures = [outcome for outcome in map(Call.outcome, calls) if not outcome.ok]
    if failures:
        print(f"{len(failures)} pulls fail on {node.name}: {failures[0].message}", file=sys.stderr)
        return None
    return time.monotonic() - began_at


def _let_mirrors_settle(trial: Trial) -> None:
    if trial.candidate.processes:
        time.sleep(trial.image.count * _SETTLE_S_PER_IMAGE)
