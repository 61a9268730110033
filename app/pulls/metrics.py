"""The metrics and the log line of a pull that has ended."""

import structlog

from app.pulls.record import Origin, Pull, PullState
from app.telemetry.metrics import Metrics

log = structlog.get_logger()


def count_pull(pull: Pull, metrics: Metrics, now: float, *, has_fallen_back: bool) -> None:
    """Call this once for each pull that is listed as finished."""
    metrics.pulls.labels(pull.state, "yes" if has_fallen_back else "no").inc()
    seconds = pull.seconds(now)
    parts = pull.parts.values()
    # Record the duration only if the mirror has seen a request of the pull. Otherwise it does not know when the
    # pull began, and the duration would be wrong.
    if pull.state is PullState.DONE and any(part.requested_at for part in parts):
        source = Origin.PEERS if pull.from_peers >= pull.from_registry else Origin.REGISTRY
        metrics.pull_duration.labels(source).observe(seconds)
    reasons = {part.fallback_reason for part in parts if part.fallback_reason and part.from_registry}
    details = {
        "problem": pull.problem,
        "slowest_peer": pull.slowest_peer,
        "failovers": sum(part.failovers for part in parts),
        "lost_peers": ",".join(sorted({f"{each.node}:{each.reason}" for part in parts for each in part.losses})),
        "fallback_reasons": ",".join(sorted(reasons)),
    }
    log.info(
        "pull",
        id=pull.id,
        image=pull.name,
        outcome=str(pull.state),
        seconds=round(seconds, 2),
        from_peers=pull.from_peers,
        from_registry=pull.from_registry,
        **{name: value for name, value in details.items() if value},
    )
