"""When a pull is late: the mirror keeps its requests only while the registry could still finish in time. Pure.

    behind  = seconds that the pull has waited for peers - work done in that time
    allowed = (--max-slowdown - 1) * work * `fleet_factor` + `SLACK_S`

The *work* is the time that the node would download from the registry until the pull is complete: bytes / expected rate.
It includes the bytes that the node's other pulls would get meanwhile; see `Lag.late_above`. The *expected rate* is the
speed that this node would get from the registry if all pulling nodes went there. Speeds are in bytes per second.

While `behind > allowed`, the pull is *late*. If it is then handed back, it takes `--max-slowdown` times as long as
without the mirror, plus `SLACK_S`. The cause does not matter, so no other part of the mirror has to ask whether a peer
is too slow.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from itertools import islice
from math import inf, log2

from app.limited_dict import LimitedDict
from app.pulls import settings
from app.pulls.record import Pull
from app.source import DOWNLOAD_SLOTS, PIECE_BYTES


def fleet_factor(nodes: int) -> float:
    """Return the factor for the allowed time while this many nodes pull: 1 for up to 8, 2 for 16, 3 for 32, and so on.

    Each doubling of a fleet adds a level to its tree, and makes it less likely that the registry can feed all nodes.
    """
    return 1 + log2(max(1, nodes / settings.MAX_SMALL_ROLLOUT_NODES))


@dataclass(slots=True)
class _Rival:
    """Another pull of the node, which has run while this one waited."""

    met_s: float  # `Lag.spent_s` when it was first seen
    received: int = 0  # while this pull waited
    head_start: int = 0  # the part of it before this pull had a download slot for a layer


@dataclass(slots=True)
class Lag:
    """How far one pull is behind."""

    pull: Pull
    spent_s: float = 0.0
    received: int = 0
    _rivals: LimitedDict[Pull, _Rival] = field(default_factory=lambda: LimitedDict(settings.MAX_RIVALS))
    #: How far a download from the registry is behind `MIN_DOWNLOAD_SHARE` of the expected rate. It is a time, not a
    #: number of bytes, so that a moment with much too high a rate counts only as a moment.
    _lost_s: float = 0.0

    def waited(self, seconds: float, received: Mapping[Pull, int]) -> None:
        """Record a time in which the mirror held requests of the pull, or all download slots that the pull may use.

        At other times, the mirror delays nothing. `received`: the bytes that each running pull got in that time.
        """
        for other, more in received.items():
            if other is self.pull:
                self.received += more
            elif other.held or other.active_at >= self.pull.began_at:  # a killed client's pull stays listed
                rival = self._rivals.setdefault(other, _Rival(self.spent_s))
                rival.received += more
                rival.head_start += more if self.pull.layers_at == inf else 0
        self.spent_s += seconds

    @property
    def speed(self) -> float:
        """What the peers have sent while the pull waited for them."""
        return self.received / (self.spent_s or inf)

    def late_above(
        self, rate_of: Callable[[Pull], float], max_slowdown: float, nodes: int = 1, pulls: int = 1
    ) -> float:
        """Return the expected rate above which the pull is late. It is infinite at first, and falls during a wait.

        `nodes` pull from the same registry. `pulls` are running on this node.

        Without the mirror, a rival would get about as many bytes as this pull while both run. If they share their
        download slots, a rival that is ahead in containerd's queue goes first until this pull has a slot (case:
        `test_an_endless_pull_leaves_others_their_deadline`). These bytes count like the pull's own, so it does not
        matter in which order the peers send the images.
        """
        if self.spent_s <= settings.SLACK_S:
            return inf
        pull, expected_rate = self.pull, rate_of(self.pull)
        work_s = own_s = (pull.received + pull.missing) / expected_rate
        done_s = self.received / expected_rate
        max_parts = settings.MAX_RIVAL_PARTS // max(1, pulls * len(self._rivals))
        queued_at = min(pull.layers_at, pull.began_at + settings.MAX_OVERTAKE_S)
        for other, rival in self._rivals.items():
            max_s = max(0.0, min(own_s, work_s - rival.met_s))
            if pull.shares_slots and other.began_at < queued_at:
                max_s += inf if pull.layers_at == inf else rival.head_start / rate_of(other)
            parts_to_come = () if other.state.is_over else islice(other.parts.items(), max_parts)
            missing = sum(part.missing for digest, part in parts_to_come if digest not in pull.parts)
            work_s += min((rival.received + missing) / rate_of(other), max_s)
            done_s += min(rival.received / rate_of(other), max_s)
        allowed_s = (max_slowdown - 1) * work_s * fleet_factor(nodes)
        return expected_rate * (done_s + allowed_s) / (self.spent_s - settings.SLACK_S)

    def downloaded(self, seconds: float, received: Mapping[Pull, int], expected_rate: float) -> bool:
        """Record a time in which the pull waited only for the registry. Return whether this node is slow.

        All its pulls from registries count together, since one may wait for the download slots of another. Each pull
        from peers may take its share of the link, but its bytes say nothing about the way to the registry.
        """
        minimum = settings.MIN_DOWNLOAD_SHARE * expected_rate
        share = 1 / (1 + sum(bool(each.held) for each in received))
        direct = sum(more for each, more in received.items() if not each.held)
        self._lost_s = max(0.0, self._lost_s + seconds * share - direct / minimum)
        work_s = (self.pull.received + self.pull.missing) / expected_rate
        unseen_s = DOWNLOAD_SLOTS * PIECE_BYTES / minimum
        return self._lost_s > settings.MAX_LOST_S + settings.MAX_LOST_SHARE * work_s + unseen_s
