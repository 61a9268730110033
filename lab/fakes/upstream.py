"""Fake upstream registries, and a `TagRule` that uses them."""

import re
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

from app.content.store import ContentStore
from app.oci.key import Key
from app.pulls.table import Pulls
from app.telemetry.metrics import Metrics
from app.upstream.confirmations import Confirmations
from app.upstream.health import MIN_OUTAGE_S
from app.upstream.registries import Registries
from app.upstream.result import CheckReport, CheckResult
from app.upstream.rule import TagRule
from app.upstream.watch import PullWatcher
from lab.fakes.clock import FakeClock
from lab.fakes.permissive import make_admission

NO_TAG = "(?!)"


@dataclass
class FakeUpstream:
    """Registries whose checks have `result` at once, and the `Registries` that follow them. Call `stop` at the end."""

    result: CheckResult = CheckResult.WORKS
    error: str = ""
    clock: FakeClock = field(default_factory=FakeClock)
    checked: list[Key] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.registries = Registries(self._check, self.clock, Random(0), has_image_from=lambda _registry: False)
        self.stop = self.registries.stop

    def go_down(self, tag: Key) -> None:
        """Let a pull of this tag fail, and let the checks show an outage."""
        self.result = CheckResult.SILENT
        assert self.registries.confirm_outage(tag, has_failed=True)

    def _check(self, key: Key, timeout_s: float) -> CheckReport:
        self.checked.append(key)
        self.clock.now += min(timeout_s, MIN_OUTAGE_S) if self.result is CheckResult.SILENT else 0.0
        return CheckReport(self.result, self.error)


def make_tag_rule(
    store: ContentStore,
    metrics: Metrics | None = None,
    *,
    fixed: str = ".",
    fallback: str = NO_TAG,
    upstream: FakeUpstream | None = None,
    peer_may_have: Callable[[Key], bool] = lambda _key: False,
    is_open: bool = False,
    policy: tuple[str, ...] = (),
) -> TagRule:
    """Return a tag rule. By default all tags are fixed, because most tests are not about the rule.

    Its watcher is not started, and its table of pulls knows only what the caller reports.
    """
    metrics = metrics or Metrics()
    clock = upstream.clock if upstream else time.time
    registries = (upstream or FakeUpstream()).registries
    admission = make_admission(policy=policy)
    pulls = Pulls(store, clock, metrics, admission, Random(0), clock)
    return TagRule(
        re.compile(fixed),
        re.compile(fallback),
        admission,
        registries,
        PullWatcher(registries, pulls, clock),
        pulls,
        Confirmations(store, clock),
        store,
        peer_may_have=peer_may_have,
        metrics=metrics,
        clock=clock,
        is_open=is_open,
    )
