"""Runs each target of `targets` with its seeds, and with variations of them."""

from random import Random

import pytest

from tests.fuzz.targets import TARGETS


@pytest.mark.parametrize("name", TARGETS)
def test_seeds(name: str) -> None:
    """No target fails with its seeds, and the seeds have the allowed length."""
    target = TARGETS[name]
    rng = Random(name)
    for seed in (b"", *target.seeds):
        assert len(seed) <= target.most
        target.run(seed)
        target.run(seed[: len(seed) // 2])
        changed = bytearray(seed)
        for at in rng.sample(range(len(seed)), min(3, len(seed))):
            changed[at] = rng.randrange(256)
        target.run(bytes(changed))
