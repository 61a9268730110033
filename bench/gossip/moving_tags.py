"""Counts the broadcasts by which nodes say that a tag has moved, for `bench.gossip.rollout --moving-tags`.

Each node that pulls a tag's new image from the registry could say so. The product's rules (`app/tags/news.py`) let
it wait for a random time, and keep silent if it has heard the news by then. So the count depends on how many nodes pull
within the time that a broadcast needs to spread.

Method: one tag moves 20 times, with seed 1, and each time some nodes pull it. Tags don't affect each other, so the
mean is multiplied by the moves of all tags. That leaves out the nodes' token buckets, which could only lower it. A
broadcast reaches the nodes in ten equal steps, and none is lost.
"""

import heapq
from collections.abc import Iterator
from hashlib import sha256
from random import Random

from app.tags.news import Holders, News, NewsBoard, Subject, draw_delay_s, encode

_MOVES_PER_HOUR = 2
_SIMULATED_MOVES = 20
#: The nodes of a group receive a broadcast at the same time.
_GROUPS = 10
#: The time in which a broadcast reaches all nodes: about what `bench.gossip.cluster` measures, and five times that.
_SPREAD_TIMES_S = 0.2, 1.0
#: The share of all nodes that pull after a move, and the time within which their pulls end.
_ROLLOUTS = (0.002, 30.0), (0.1, 30.0), (1.0, 300.0), (1.0, 30.0), (1.0, 1.0)
_SUBJECT = Subject(tag=1, platform=0)


def table_lines(nodes: int, tags: int) -> Iterator[str]:
    """Yield the heading, and a line for each kind of rollout."""
    payload_bytes = len(encode(News(_SUBJECT, image=1, confirmed_at=0), _macs, now=0))
    moves_per_s = tags * _MOVES_PER_HOUR / 3600

    yield "spread s  pulling nodes  within s  broadcasts a move  broadcasts/s  payload B/s"
    for spread_s in _SPREAD_TIMES_S:
        for share, duration_s in _ROLLOUTS:
            pulling = max(1, round(share * nodes))
            per_move = _MovingTag(nodes, spread_s).mean_broadcasts(pulling, duration_s)
            per_s = per_move * moves_per_s
            case = f"{spread_s:8.1f} {pulling:14} {duration_s:9.0f}"
            yield f"{case} {per_move:18.1f} {per_s:13.2f} {per_s * payload_bytes:12.0f}"


def _macs(text: str) -> list[str]:
    return [sha256(text.encode()).hexdigest()]


class _MovingTag:
    def __init__(self, nodes: int, spread_s: float) -> None:
        self._nodes = nodes
        self._step_s = spread_s / _GROUPS
        self._rng = Random(1)
        #: A group hears the same, so its nodes share one board.
        self._boards = [NewsBoard() for _ in range(_GROUPS)]
        #: A heap of the broadcasts on their way: when each arrives, at which group, and its news.
        self._arrivals: list[tuple[float, int, News]] = []

    def mean_broadcasts(self, pulling: int, duration_s: float) -> float:
        """Return the broadcasts for one move, after which so many nodes pull the tag within this time."""
        broadcasts = 0
        for image in range(_SIMULATED_MOVES):
            moved_at = image * 3600 / _MOVES_PER_HOUR
            confirmations = [moved_at + self._rng.uniform(0, duration_s) for _ in range(pulling)]
            plans = sorted((at + draw_delay_s(self._nodes, self._rng), at) for at in confirmations)
            broadcasts += sum(self._broadcast_if_news(News(_SUBJECT, image, at), now) for now, at in plans)
        return broadcasts / _SIMULATED_MOVES

    def _broadcast_if_news(self, news: News, now: float) -> bool:
        """Let a random node, whose wait is over, decide about its confirmation. Return whether it has sent it."""
        while self._arrivals and self._arrivals[0][0] <= now:
            arrived_at, group, heard = heapq.heappop(self._arrivals)
            self._boards[group].record(heard, arrived_at)

        board = self._rng.choice(self._boards)
        if not board.is_news(news, Holders(differ=True), marked_at=None):
            return False

        for turn, group in enumerate(self._rng.sample(range(_GROUPS), _GROUPS), start=1):
            heapq.heappush(self._arrivals, (now + turn * self._step_s, group, news))
        return True
