"""Runs each fuzz target briefly, so that a broken one is noticed without the fuzzer of `make fuzz`.

A *target* passes bytes to a decoder, and raises an exception only if it finds a bug. Its *seeds* are valid inputs.
"""

from random import Random

import pytest

from tests.fuzz.targets import TARGETS


def with_three_random_bytes(seed: bytes, rng: Random) -> bytes:
    changed = bytearray(seed)
    for position in rng.sample(range(len(seed)), min(3, len(seed))):
        changed[position] = rng.randrange(256)
    return bytes(changed)


@pytest.mark.parametrize("name", TARGETS)
def test_a_target_survives_its_seeds_whole_truncated_and_changed(name: str) -> None:
    target = TARGETS[name]
    rng = Random(name)  # the same changes in each run

    for seed in (b"", *target.seeds):
        assert len(seed) <= target.max_input_bytes, "the fuzzer would truncate this seed"
        target.run(seed)
        target.run(seed[: len(seed) // 2])
        target.run(with_three_random_bytes(seed, rng))
