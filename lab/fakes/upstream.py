"""Fake upstream registries, and a `TagRule` that uses them."""

import re
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

from app.content.store import ContentStore
from app.oci.key import Key
from app.pulls.start import PullStart
from app.telemetry.metrics import Metrics
from app.upstream.health import ANSWER_TIMEOUT_S, MIN_OUTAGE_S
from app.upstream.registries import Registries
from app.upstream.result import CheckReport, CheckResult
from app.upstream.rule import TagRule
from lab.fakes.clock import FakeClock

NO_TAG = "(?!)"


@dataclass
class _BriefLease:
    """A lease that lists nothing, and ends as soon as the clock moves."""

    clock: FakeClock
    created_at: float
    may_have_digest = False

    @property
    def is_alive(self) -> bool:
        return self.clock.now == self.created_at


@dataclass
class FakeUpstream:
    """Registries whose checks have `result` at once, and the `Registries` that follow them. Call `stop` at the end."""

    result: CheckResult = CheckResult.WORKS
    error: str = ""
    clock: FakeClock = field(default_factory=FakeClock)
    checked: list[Key] = field(default_factory=list)
    #: The starts of pulls. Any other name has a `_BriefLease`.
    starts: dict[Key, PullStart] = field(default_factory=dict)
    #: The attempts that got no digest.
    problems: list[tuple[Key, str]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.registries = Registries(self._check, self, self.clock, Random(0), has_image_from=lambda _registry: False)
        self.stop = self.registries.stop

    def go_down(self, tag: Key) -> None:
        """Let a pull of this tag fail, and let the checks show an outage."""
        self.result = CheckResult.SILENT
        self.registries.referred(tag)
        self.clock.now += ANSWER_TIMEOUT_S
        assert self.registries.confirm_outage(tag)

    def start_of(self, name: Key) -> PullStart:
        return self.starts.get(name) or PullStart(
            name, self.clock.now, leases=[_BriefLease(self.clock, self.clock.now)]
        )

    def unresolved(self, name: Key, began_at: float, problem: str) -> None:
        self.problems.append((name, problem))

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
    """Return a tag rule. By default all tags are fixed, because most tests are not about the rule."""
    return TagRule(
        re.compile(fixed),
        re.compile(fallback),
        (upstream or FakeUpstream()).registries,
        store,
        peer_may_have=peer_may_have,
        metrics=metrics or Metrics(),
        clock=upstream.clock if upstream else time.time,
        policy=policy,
        is_open=is_open,
        on_resolved=lambda _tag, _resolution: None,
        pull_age_s=lambda _tag, _image: 0.0,
    )
