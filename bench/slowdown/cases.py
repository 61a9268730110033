"""The cases of `bench.slowdown`, and their *bars*: the limits on time, traffic and memory that a run must meet.

A *holder* has the image already. If no node has it, the *root* downloads it from the registry for all others. Only
the *judged* pulls have a bar on their time: twice the time that they take without mirrors, plus 10 s. The name of a
case says which mirror is in trouble: that of the `holder`, of the `root`, or the pulling node's `own`.

Sizes are in MB, speeds in Mbit/s (0 is unlimited), and times in seconds. The nodes are numbered from 0.
"""

import random
from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import Literal

#: With their default settings, the mirrors promise at most this many times the time without them, plus the slack.
_ALLOWED_FACTOR = 2.0
_ALLOWED_SLACK_S = 10.0

Action = Literal[
    "link",  # the node's link gets `value` Mbit/s
    "sends",  # only its outgoing direction does
    "cpu",  # the node's mirror gets a CPU limit of `value` millicores
    "freeze",  # all processes of the mirror stand still
    "freeze_worker",  # only the worker does, so gunicorn's master can notice it
    "thaw",  # a frozen mirror runs on
    "kill",  # the mirror dies
    "restart",  # the mirror ends in order, and starts again
    "stop_registry",  # the registry dies; the node does not matter
    "refuse",  # the registry responds to the node's requests for blobs with the status `value`
]


@dataclass(frozen=True, slots=True)
class Event:
    """Something that happens to a node. Events at 0 s come before all pulls."""

    action: Action
    node: int
    value: int = 0
    at_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Pull:
    """A node pulls the image. A pull that is not judged is cancelled when all others have ended."""

    node: int
    at_s: float = 0.0
    is_judged: bool = True
    cancel_after_s: float = inf


@dataclass(frozen=True, slots=True)
class Case:
    """A cluster, one image, the pulls of that image, and what goes wrong."""

    layers: Sequence[float]
    pulls: Sequence[Pull]
    events: Sequence[Event] = ()
    #: The nodes that have the image already.
    holders: Sequence[int] = ()
    #: The speed of the registry's link, which all nodes share.
    uplink: int = 0
    #: The speed of each node's link.
    links: int = 100
    #: Whether the last node has pulled another image before, so that the mirrors can know the registry's speed.
    has_history: bool = True
    #: Whether all mirrors are then restarted, one after another.
    is_updated: bool = False
    #: `holds`: each judged pull must end within `allowed_s`. `exempt`: a slower pull is only reported. `none`: the
    #: times are not compared, so there is no run without mirrors.
    time_bar: Literal["holds", "exempt", "none"] = "holds"
    #: How often a node may try its pull.
    attempts: int = 1
    #: How many copies of the image the registry may send.
    max_copies: float = inf
    #: How much memory a mirror may gain during the pulls.
    max_growth_mb: float = inf

    @property
    def nodes(self) -> int:
        return 1 + max([*self.holders, *(pull.node for pull in self.pulls)])


def allowed_s(without_s: float) -> float:
    """Return how long a pull may take, given its time without mirrors."""
    return _ALLOWED_FACTOR * without_s + _ALLOWED_SLACK_S


def _pulls_of_all_nodes(nodes: int) -> list[Pull]:
    """Let all nodes pull. Node 0 is a little earlier, so it becomes the root, and node 1 becomes its first child."""
    return [Pull(node, at_s=0.15 * min(node, 2)) for node in range(nodes)]


def _pull_from_holder(*events: Event, layers: Sequence[float] = (8, 8, 8)) -> Case:
    """Return a case in which node 0 has the image, and node 1 pulls it."""
    return Case(layers, pulls=[Pull(node=1)], events=events, holders=[0], uplink=200, links=0)


def _all_pull_new_image(*events: Event, nodes: int = 3) -> Case:
    """Return a case in which all nodes pull a new image, and the registry is as fast as the peers."""
    return Case(layers=[6] * 6, pulls=_pulls_of_all_nodes(nodes), events=events)


def _pull_without_registry(*events: Event, layers: Sequence[float]) -> Case:
    """Return a case in which the registry is of no use to node 1. Its pull must succeed, however long it takes."""
    return replace(_pull_from_holder(*events, layers=layers), time_bar="none", attempts=2)


# The root's own pull is slow without mirrors too, and waiting for it would take long.
_SLOW_ROOT = Case(
    layers=[6] * 4,
    pulls=[Pull(0, is_judged=False), *_pulls_of_all_nodes(3)[1:]],
    events=[Event("link", node=0, value=10)],
)
_FAST_REGISTRY = replace(_all_pull_new_image(nodes=4), max_copies=1.15)
_THIN_UPLINK = Case(layers=[2.5] * 6, pulls=_pulls_of_all_nodes(4), uplink=50, links=200, max_copies=1.05)

CASES = {
    # The only holder is slow or frozen, and the registry is fast.
    "holder-1mbit-8-layers": _pull_from_holder(Event("link", node=0, value=1), layers=[2] * 8),
    "holder-2mbit": _pull_from_holder(Event("link", node=0, value=2), layers=[8]),
    "holder-8mbit": _pull_from_holder(Event("link", node=0, value=8), layers=[24]),
    "holder-20mbit": _pull_from_holder(Event("link", node=0, value=20), layers=[16] * 3),
    "holder-slows": replace(_pull_from_holder(Event("link", node=0, value=4, at_s=0.5)), links=200),
    "holder-cpu-50m": _pull_from_holder(Event("cpu", node=0, value=50)),
    "holder-frozen": _pull_from_holder(Event("freeze", node=0)),
    "holder-freezes": replace(_pull_from_holder(Event("freeze", node=0, at_s=0.5)), links=200),
    # All nodes pull a new image, and the root is slow or fails.
    "root-10mbit": _SLOW_ROOT,
    "root-10mbit-after-update": replace(_SLOW_ROOT, is_updated=True),
    "root-10mbit-first-image": replace(_SLOW_ROOT, layers=[2] * 4, has_history=False, time_bar="exempt"),
    "root-33mbit": replace(_SLOW_ROOT, layers=[6] * 6, events=[Event("link", node=0, value=33)]),
    "root-sends-slowly": replace(_all_pull_new_image(Event("sends", node=0, value=10)), layers=[6] * 4),
    "root-killed": _all_pull_new_image(Event("kill", node=0, at_s=1)),
    "root-frozen": _all_pull_new_image(Event("freeze", node=0, at_s=1)),
    # The pulling node's own mirror is slow or frozen.
    "own-cpu-50m": _pull_from_holder(Event("cpu", node=1, value=50)),
    "own-cpu-50m-40-layers": _pull_from_holder(Event("cpu", node=1, value=50), layers=[0.5] * 40),
    "own-worker-frozen": _pull_from_holder(Event("freeze_worker", node=1)),
    "own-mirror-frozen": _pull_from_holder(Event("freeze", node=1)),
    # Nothing goes wrong, so the mirrors must also save traffic.
    "fast-registry": _FAST_REGISTRY,
    "fast-registry-60-layers": replace(_FAST_REGISTRY, layers=[0.5] * 60, max_copies=1.5),
    "fast-registry-held": replace(_FAST_REGISTRY, pulls=_pulls_of_all_nodes(5)[1:], holders=[0]),
    "thin-uplink": _THIN_UPLINK,
    "thin-uplink-first-image": replace(_THIN_UPLINK, has_history=False),
    "thin-uplink-12mbit-first-image": replace(
        _THIN_UPLINK, layers=[1] * 5, pulls=_pulls_of_all_nodes(3), uplink=12, has_history=False
    ),
    "thin-uplink-held": replace(_THIN_UPLINK, pulls=_pulls_of_all_nodes(4)[1:], holders=[0], max_copies=0),
    # The registry is of no use, so even a slow holder must be waited for.
    "registry-down": _pull_without_registry(
        Event("link", node=0, value=6), Event("stop_registry", node=0), layers=[4, 4]
    ),
    "registry-refuses": _pull_without_registry(
        Event("link", node=0, value=6), Event("refuse", node=1, value=403), layers=[8]
    ),
    "registry-down-2mbit": _pull_without_registry(
        Event("link", node=0, value=2), Event("stop_registry", node=0), layers=[1.5] * 4
    ),
    # Each of these layers needs more than 30 s.
    "registry-down-small-layers": _pull_without_registry(
        Event("link", node=0, value=2), Event("stop_registry", node=0), layers=[3.5] * 3
    ),
    "registry-refuses-8-layers": _pull_without_registry(
        Event("link", node=0, value=8), Event("refuse", node=1, value=403), layers=[2] * 8
    ),
}


def huge_layer(size_gb: float) -> Case:
    """Return the case in which three nodes share one large layer."""
    case = Case(layers=[size_gb * 1000], pulls=_pulls_of_all_nodes(3), uplink=400, links=0, has_history=False)
    return replace(case, time_bar="none", max_copies=1.05, max_growth_mb=50)


_RANDOM_FAULTS: Sequence[Action | Literal["cancel"]] = ("link", "sends", "cpu", "freeze", "kill", "restart", "cancel")


def random_case(seed: int) -> Case:
    """Return a random case with two to four faults. The pull of the last node is always judged."""
    rng = random.Random(seed)
    nodes = rng.randint(3, 4)
    last_node = nodes - 1
    holders = [0] if rng.random() < 0.3 else []

    pulls = {pull.node: pull for pull in _pulls_of_all_nodes(nodes) if pull.node not in holders}
    is_last_node_late = rng.random() < 0.3
    if is_last_node_late:
        pulls[last_node] = Pull(last_node, at_s=round(rng.uniform(0.5, 2), 2))

    events = []
    for fault in rng.choices(_RANDOM_FAULTS, k=rng.randint(2, 4)):
        # These two faults can end the judging of a pull, so they spare the last node.
        node = rng.randrange(last_node if fault in ("link", "cancel") else nodes)
        at_s = round(rng.uniform(0.2, 2), 2)

        if fault == "cancel":
            if node in pulls:
                pulls[node] = replace(pulls[node], is_judged=False, cancel_after_s=at_s)
            continue

        new_events = _random_events(rng, fault, node, at_s)
        events += new_events
        # A pull over such a link is slow without mirrors too, and waiting for it would take long.
        if fault == "link" and new_events[0].value < 50 and node in pulls:
            pulls[node] = replace(pulls[node], is_judged=False)

    layers = rng.choice(([24], [12] * 2, [4] * 6, [1] * 24, [16, 4, 2, 1, 0.5, 0.01]))
    uplink, links = rng.choice(((0, 100), (0, 200), (200, 200)))
    return Case(layers, list(pulls.values()), events, holders=holders, uplink=uplink, links=links)


def _random_events(rng: random.Random, action: Action, node: int, at_s: float) -> list[Event]:
    """Return the event for this action. Half of the limits apply from the start, and half of the freezes end again."""
    if action in ("link", "sends", "cpu"):
        limit = rng.choice((50, 100) if action == "cpu" else (5, 10, 20, 50))
        return [Event(action, node, limit, at_s=rng.choice((0.0, at_s)))]

    events = [Event(action, node, at_s=at_s)]
    if action == "freeze" and rng.random() < 0.5:
        events.append(Event("thaw", node, at_s=round(at_s + rng.uniform(0.5, 3), 2)))
    return events
