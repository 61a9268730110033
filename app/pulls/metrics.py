"""The metrics and the log line of a pull that has ended."""

import structlog

from app.pulls.record import FallbackReason, Origin, Pull, PullState
from app.telemetry.metrics import Metrics

log = structlog.get_logger()


def report_finished_pull(pull: Pull, metrics: Metrics, now: float, *, has_fallen_back: bool) -> None:
    """Count and log a pull. Call this once for each pull that enters `Pulls.finished`."""
    metrics.pulls.labels(pull.state, "yes" if has_fallen_back else "no").inc()
    seconds = pull.seconds(now)

    # If the mirror has seen no request of the pull, it does not know when the pull began.
    if pull.state is PullState.DONE and any(part.requested_at for part in pull.parts.values()):
        main_origin = Origin.PEERS if pull.from_peers >= pull.from_registry else Origin.REGISTRY
        metrics.pull_duration.labels(main_origin).observe(seconds)

    _log_pull(pull, seconds)


def _log_pull(pull: Pull, seconds: float) -> None:
    parts = pull.parts.values()
    lost_peers = {f"{lost.node}:{lost.reason}" for part in parts for lost in part.losses}
    fallback_reasons = {part.fallback_reason for part in parts if part.fallback_reason and part.from_registry}
    fallback_reasons.discard(FallbackReason.APPROVAL)  # nearly every pull has it, and no peer could have helped
    optional_fields = {
        "problem": pull.problem,
        "slowest_peer": pull.slowest_peer,
        "failovers": sum(part.failovers for part in parts),
        "lost_peers": ",".join(sorted(lost_peers)),
        "fallback_reasons": ",".join(sorted(fallback_reasons)),
    }
    log.info(
        "pull",
        id=pull.id,
        image=pull.name,
        outcome=str(pull.state),
        seconds=round(seconds, 2),
        from_peers=pull.from_peers,
        from_registry=pull.from_registry,
        **{name: value for name, value in optional_fields.items() if value},
    )
