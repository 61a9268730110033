"""Measures one case of `bench.herd`, in which many nodes pull the same new images at the same time.

Ideally the nodes share one download, so that the registry sends each image only once. A `Trial` starts the pulls and
the faults of the case. This module watches them, checks the downloaded blobs, and returns the figures for the table.
"""

import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from bench.herd.cases import Case
from bench.herd.meters import cpu_s_of_mirrors_and_containerds, longest_standstill_s, record_traffic_times
from bench.herd.trial import PlannedPull, Trial
from bench.idle_share import IdleMeter
from lab.nodes.cri import Outcome
from lab.nodes.lab import Lab
from lab.nodes.node import Node


@dataclass(frozen=True, slots=True)
class Result:
    """The figures of one row of the table."""

    #: The bytes that the registry has sent, divided by the size of the images. 1.0 means a single download.
    registry_copies: float
    #: The time until the last node has the last blob. Unpacking comes later, and is not included.
    on_disk_s: float
    #: The time until the last pull has ended.
    done_s: float
    #: The duration of the longest pull that did not begin right at the start, or 0 if there is none.
    longest_late_pull_s: float
    #: The longest time in which no node got a part of a layer.
    longest_standstill_s: float
    mirrors_cpu_s: float
    containerds_cpu_s: float
    #: The share of the machine's CPU time that nothing used.
    cpu_idle_share: float
    #: The pulls that have failed, plus the nodes that lack a blob or have a wrong one.
    failures: int


@dataclass(frozen=True, slots=True)
class _Observation:
    """What was recorded while the pulls ran. Its points in time come from `time.time`, like those of files."""

    began_at: float
    done_s: float
    #: Only the pulls that count. A case may leave out those of the node that it breaks.
    outcomes: Mapping[PlannedPull, Outcome]
    #: The moments at which any node was receiving content.
    traffic_times: Sequence[float]
    mirrors_cpu_s: float
    containerds_cpu_s: float
    cpu_idle_share: float


def measure_pulls(lab: Lab, case: Case) -> Result:
    """Let the nodes pull new images of this case, and delete the images afterwards. Print each problem."""
    trial = Trial(lab, case)
    trial.give_nodes_their_content()
    trial.limit_links()
    earlier_request_count = len(lab.upstream.requests())

    observation = _run_and_observe(lab, trial)

    blobs = trial.expected_blobs(observation.outcomes.keys())
    on_disk_s = _time_until_stored_s(blobs, since=observation.began_at)
    problems = [str(outcome) for outcome in observation.outcomes.values() if not outcome.ok]
    problems += _describe_damaged_nodes(blobs, may_lack_blobs=case.discards_layers)

    # Pulls that don't count may still run. End them first, so that their bytes are in the registry's log too.
    trial.cancel_pulls_and_heal_lab()
    registry_copies = _read_registry_bytes(lab, first_request=earlier_request_count) / trial.distinct_layer_bytes()
    trial.remove_images()

    for problem in problems:
        print(problem)
    return _summarize(observation, registry_copies=registry_copies, on_disk_s=on_disk_s, failures=len(problems))


def _run_and_observe(lab: Lab, trial: Trial) -> _Observation:
    with trial.distant_or_refusing_registry(), record_traffic_times(trial.nodes) as traffic_times:
        mirrors_before_s, containerds_before_s = cpu_s_of_mirrors_and_containerds(lab.nodes.values())
        idle_meter = IdleMeter()

        began_at = time.time()
        outcomes = trial.run_pulls_and_faults(began_at)
        done_s = time.time() - began_at

        mirrors_after_s, containerds_after_s = cpu_s_of_mirrors_and_containerds(lab.nodes.values())
        return _Observation(
            began_at=began_at,
            done_s=done_s,
            outcomes=outcomes,
            traffic_times=traffic_times,
            mirrors_cpu_s=mirrors_after_s - mirrors_before_s,
            containerds_cpu_s=containerds_after_s - containerds_before_s,
            cpu_idle_share=idle_meter.idle_share(),
        )


def _time_until_stored_s(blobs: Collection[tuple[Node, str]], *, since: float) -> float:
    """Return when the last of these blobs has arrived. Each is given by its node and its digest."""
    # A blob's file was last written when its download ended.
    stored_at = [node.containerd.blob(digest).stat().st_mtime for node, digest in blobs if node.has_file(digest)]
    return max(stored_at, default=since) - since


def _describe_damaged_nodes(blobs: Collection[tuple[Node, str]], *, may_lack_blobs: bool) -> list[str]:
    """Return a sentence for each node on which one of these blobs is wrong, or is missing although it may not be."""
    damaged_names = set()
    for node, digest in blobs:
        is_fine = node.has_intact(digest) or (may_lack_blobs and not node.has_file(digest))
        if not is_fine:
            damaged_names.add(node.name)
    return [f"{name} lacks a blob, or has a wrong one" for name in damaged_names]


def _read_registry_bytes(lab: Lab, *, first_request: int) -> int:
    """Return the bytes that the registry has sent for the requests in its log, from this index on."""
    time.sleep(0.5)  # the registry logs a request when it has ended
    return sum(request.sent_bytes for request in lab.upstream.requests()[first_request:])


def _summarize(observation: _Observation, *, registry_copies: float, on_disk_s: float, failures: int) -> Result:
    late_pulls_s = [outcome.seconds for pull, outcome in observation.outcomes.items() if pull.start_s > 0]
    last_blob_at = observation.began_at + on_disk_s
    return Result(
        registry_copies=registry_copies,
        on_disk_s=on_disk_s,
        done_s=observation.done_s,
        longest_late_pull_s=max(late_pulls_s, default=0.0),
        longest_standstill_s=longest_standstill_s(observation.traffic_times, until=last_blob_at),
        mirrors_cpu_s=observation.mirrors_cpu_s,
        containerds_cpu_s=observation.containerds_cpu_s,
        cpu_idle_share=observation.cpu_idle_share,
        failures=failures,
    )
