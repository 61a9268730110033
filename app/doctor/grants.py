"""Notices what keeps a node from knowing who may have its private images in an outage.

Nothing fails while the registries work, so without these findings the operator would learn of it in the outage.
"""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from app.hosts.exchange import load_pool, load_records_problem

#: A new node may take this long to reach the API server and to get its labels.
POOL_TIMEOUT_S = 120.0


@dataclass(frozen=True, slots=True)
class UnusableRecords:
    """Passes on what `rykte mirror add` has found wrong with the kubelet's records."""

    exchange_dir: Path | None

    @property
    def problem(self) -> str:
        return load_records_problem(self.exchange_dir) if self.exchange_dir else ""


class UnknownPool:
    """Notices that `rykte mirror add` has not told the mirror its node's pool."""

    def __init__(self, exchange_dir: Path | None, clock: Callable[[], float]) -> None:
        self._exchange_dir = exchange_dir
        self._clock = clock
        self._due_at = clock() + POOL_TIMEOUT_S

    @property
    def problem(self) -> str:
        if self._exchange_dir is None or self._clock() < self._due_at:
            return ""
        if load_pool(self._exchange_dir) is not None:
            return ""
        return f"the mirror finds no pool in {self._exchange_dir}"
