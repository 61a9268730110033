"""Pulls that wait for other nodes (*peers*), and questions to the `Lag` that says whether such a pull is late.

`Lag` does not return yes or no, but the *break-even rate*: the registry's speed at which the pull would be exactly at
its deadline. The pull is late if the registry is expected to be faster than that.
"""

import pytest

from app.deadline.lag import Lag
from app.oci.key import Digest, Key
from app.pulls.record import Part, Pull

MB = 1_000_000
EXPECTED_RATE = 10 * MB


def make_pull(size: int, name: str = "app", began_at: float = 0.0) -> Pull:
    """Return a pull that requests its only layer when it begins. Pulls with the same name have the same layer."""
    digest = Digest.of(name.encode())
    pull = Pull(
        Key("registry.example", name, digest),
        name,
        manifest=None,
        began_at=began_at,
        id="1",
        first_layer_requested_at=began_at,
    )
    pull.parts[digest] = Part(size=size)
    return pull


def wait_for_peers(lag: Lag, seconds: float, *, new_bytes: dict[Pull, int] | None = None) -> None:
    """Let the pull wait. `new_bytes` has each pull that runs meanwhile, with the bytes that it gets."""
    new_bytes = new_bytes or {}
    for pull, size in new_bytes.items():
        (layer,) = pull.parts.values()
        layer.offset += size
        layer.from_peers = layer.offset
    lag.record_wait(seconds, new_bytes)


def break_even_rate(lag: Lag, max_slowdown: float = 2, **counts: int) -> float:
    """The `counts` are the cluster's `pulling_nodes` and this node's `running_pulls`. Both are 1 by default."""
    return lag.break_even_rate(lambda _pull: EXPECTED_RATE, max_slowdown, **counts)


def is_late(lag: Lag, max_slowdown: float = 2) -> bool:
    return break_even_rate(lag, max_slowdown) < EXPECTED_RATE


def has_time_left(lag: Lag) -> bool:
    return break_even_rate(lag) > EXPECTED_RATE


def assert_is_exactly_at_its_deadline(lag: Lag, pulling_nodes: int = 1) -> None:
    rate = break_even_rate(lag, pulling_nodes=pulling_nodes)
    assert rate == pytest.approx(EXPECTED_RATE), f"the break-even rate is {rate}, and not {EXPECTED_RATE}"
