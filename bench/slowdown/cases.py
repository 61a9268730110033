"""The cases and their bars. Sizes are in MB, speeds in Mbit/s (0 is unlimited), times in seconds. Nodes are numbers."""

import random
from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import Literal

#: The default of the mirrors promises at most this many times the time without them, plus `_SLACK_S`.
_FACTOR, _SLACK_S = 2.0, 10.0

Action = Literal[
    "link", "sends", "cpu", "freeze", "freeze_worker", "thaw", "kill", "restart", "stop_registry", "refuse"
]


@dataclass(frozen=True, slots=True)
class Event:
    """Something that happens to a node; `Stage.apply` explains the actions. Events at 0 come before all pulls."""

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
    #: What counts about time. `exempt` only reports it. With `none`, there is no run without mirrors.
    time_bar: Literal["holds", "exempt", "none"] = "holds"
    #: How often a node may try its pull.
    attempts: int = 1
    max_copies: float = inf
    #: How much memory a mirror may gain during the pulls.
    max_growth_mb: float = inf

    @property
    def nodes(self) -> int:
        return 1 + max([*self.holders, *(pull.node for pull in self.pulls)])


def allowed_s(without_s: float) -> float:
    """Return how long a pull may take, given its time without mirrors."""
    return _FACTOR * without_s + _SLACK_S


def _together(nodes: int) -> list[Pull]:
    """Let all nodes pull. Node 0 is a little earlier, so it becomes the root, and node 1 becomes its first child."""
    return [Pull(node, 0.15 * min(node, 2)) for node in range(nodes)]


def _hit(*events: Event, layers: Sequence[float] = (8, 8, 8)) -> Case:
    """Return a case in which node 0 has the image, and node 1 pulls it."""
    return Case(layers, [Pull(1)], events, holders=[0], uplink=200, links=0)


def _herd(*events: Event, nodes: int = 3) -> Case:
    """Return a case in which all nodes pull a new image, and the registry is as fast as the peers."""
    return Case([6] * 6, _together(nodes), events)


def _without_time_bar(case: Case) -> Case:
    return replace(case, time_bar="none", attempts=2)


# The root's own pull is slow without mirrors too, and waiting for it would take long.
_SLOW_ROOT = Case([6] * 4, [Pull(0, is_judged=False), *_together(3)[1:]], [Event("link", 0, 10)])
_FAST = replace(_herd(nodes=4), max_copies=1.15)
_THIN = Case([2.5] * 6, _together(4), uplink=50, links=200, max_copies=1.05)

CASES = {
    "holder-1mbit-8-layers": _hit(Event("link", 0, 1), layers=[2] * 8),
    "holder-2mbit": _hit(Event("link", 0, 2), layers=[8]),
    "holder-8mbit": _hit(Event("link", 0, 8), layers=[24]),
    "holder-20mbit": _hit(Event("link", 0, 20), layers=[16] * 3),
    "holder-slows": replace(_hit(Event("link", 0, 4, at_s=0.5)), links=200),
    "holder-cpu-50m": _hit(Event("cpu", 0, 50)),
    "holder-frozen": _hit(Event("freeze", 0)),
    "holder-freezes": replace(_hit(Event("freeze", 0, at_s=0.5)), links=200),
    "root-10mbit": _SLOW_ROOT,
    "root-10mbit-after-update": replace(_SLOW_ROOT, is_updated=True),
    "root-10mbit-first-image": replace(_SLOW_ROOT, layers=[2] * 4, has_history=False, time_bar="exempt"),
    "root-33mbit": replace(_SLOW_ROOT, layers=[6] * 6, events=[Event("link", 0, 33)]),
    "root-sends-slowly": replace(_herd(Event("sends", 0, 10)), layers=[6] * 4),
    "root-killed": _herd(Event("kill", 0, at_s=1)),
    "root-frozen": _herd(Event("freeze", 0, at_s=1)),
    "own-cpu-50m": _hit(Event("cpu", 1, 50)),
    "own-cpu-50m-40-layers": _hit(Event("cpu", 1, 50), layers=[0.5] * 40),
    "own-worker-frozen": _hit(Event("freeze_worker", 1)),
    "own-mirror-frozen": _hit(Event("freeze", 1)),
    "fast-registry": _FAST,
    "fast-registry-60-layers": replace(_FAST, layers=[0.5] * 60, max_copies=1.5),
    "fast-registry-held": replace(_FAST, pulls=_together(5)[1:], holders=[0]),
    "thin-uplink": _THIN,
    "thin-uplink-first-image": replace(_THIN, has_history=False),
    "thin-uplink-12mbit-first-image": replace(_THIN, layers=[1] * 5, pulls=_together(3), uplink=12, has_history=False),
    "thin-uplink-held": replace(_THIN, pulls=_together(4)[1:], holders=[0], max_copies=0),
    "registry-down": _without_time_bar(_hit(Event("link", 0, 6), Event("stop_registry", 0), layers=[4, 4])),
    "registry-refuses": _without_time_bar(_hit(Event("link", 0, 6), Event("refuse", 1, 403), layers=[8])),
    "registry-down-2mbit": _without_time_bar(_hit(Event("link", 0, 2), Event("stop_registry", 0), layers=[1.5] * 4)),
    "registry-down-small-layers": _without_time_bar(
        _hit(Event("link", 0, 2), Event("stop_registry", 0), layers=[3.5] * 3)  # each needs more than 30 s
    ),
    "registry-refuses-8-layers": _without_time_bar(_hit(Event("link", 0, 8), Event("refuse", 1, 403), layers=[2] * 8)),
}


def huge_layer(size_gb: float) -> Case:
    """Return the case in which three nodes share one large layer."""
    case = Case([size_gb * 1000], _together(3), uplink=400, links=0, has_history=False)
    return replace(case, time_bar="none", max_copies=1.05, max_growth_mb=50)


def mixture(seed: int) -> Case:
    """Return a random case with two to four faults. The pull of the last node is always judged."""
    rng = random.Random(seed)
    nodes = rng.randint(3, 4)
    holders = [0] if rng.random() < 0.3 else []
    pulls = {pull.node: pull for pull in _together(nodes) if pull.node not in holders}
    if rng.random() < 0.3:
        pulls[nodes - 1] = Pull(nodes - 1, round(rng.uniform(0.5, 2), 2))
    events = []
    for action in rng.choices(("link", "sends", "cpu", "freeze", "kill", "restart", "cancel"), k=rng.randint(2, 4)):
        node = rng.randrange(nodes - 1 if action in ("link", "cancel") else nodes)
        at_s = round(rng.uniform(0.2, 2), 2)
        if action in ("link", "sends", "cpu"):
            value = rng.choice((50, 100) if action == "cpu" else (5, 10, 20, 50))
            events.append(Event(action, node, value, rng.choice((0.0, at_s))))
            if action == "link" and value < 50 and node in pulls:  # as in `_SLOW_ROOT`
                pulls[node] = replace(pulls[node], is_judged=False)
        elif action != "cancel":
            events.append(Event(action, node, at_s=at_s))
        elif node in pulls:
            pulls[node] = replace(pulls[node], is_judged=False, cancel_after_s=at_s)
        if action == "freeze" and rng.random() < 0.5:
            events.append(Event("thaw", node, at_s=round(at_s + rng.uniform(0.5, 3), 2)))
    layers = rng.choice(([24], [12] * 2, [4] * 6, [1] * 24, [16, 4, 2, 1, 0.5, 0.01]))
    uplink, links = rng.choice(((0, 100), (0, 200), (200, 200)))
    return Case(layers, list(pulls.values()), events, holders, uplink, links)
