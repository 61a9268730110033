"""What the herd knows about the speed of this node's pulls. Pure.

Only `app/deadline` knows how fast each registry should be, so it records its results here when it checks a pull.
"""

from weakref import WeakKeyDictionary

from app.pulls.record import Pull


class PullPaces:
    """Keeps the latest results for a pull for as long as its record exists."""

    def __init__(self) -> None:
        self._is_slow: WeakKeyDictionary[Pull, bool] = WeakKeyDictionary()
        self._root_wait_budgets_s: WeakKeyDictionary[Pull, float] = WeakKeyDictionary()

    def record_registry_download(self, pull: Pull, *, is_slow: bool) -> None:
        self._is_slow[pull] = is_slow

    def record_root_wait_budget(self, pull: Pull, budget_s: float) -> None:
        self._root_wait_budgets_s[pull] = budget_s

    def is_slow_at_registry(self, pull: Pull) -> bool:
        """Return whether this pull downloads from the registry much more slowly than expected."""
        return self._is_slow.get(pull, False)

    def root_wait_budget_s(self, pull: Pull) -> float:
        """Return how long this pull can afford to wait for a root whose mirror restarts. 0 until it is recorded."""
        return self._root_wait_budgets_s.get(pull, 0.0)
