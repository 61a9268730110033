"""Runs one target of `targets` under a coverage-guided fuzzer: `python -m tests.fuzz.guided NAME SECONDS`.

A *target* passes bytes to a decoder. The fuzzer starts with the target's *seeds*, which are valid inputs, changes them
at random, and keeps each variant that reaches new code.

It needs atheris (libFuzzer for Python), which `make fuzz` installs. It stops with an error if an input raises an
exception, uses more than `_MEMORY_MB`, or takes longer than `_TIMEOUT_S`. Then it prints the name of a file with the
input. To make a test of this input, add it to the target's seeds.

Without arguments, it prints the names of all targets.
"""

import sys
from pathlib import Path

import atheris

with atheris.instrument_imports(include=["app", "gossip"]):
    from tests.fuzz.targets import TARGETS

_CACHE = Path(__file__).parents[2] / ".cache/fuzz"
_MEMORY_MB = 512
_TIMEOUT_S = 10


def fuzz(name: str, seconds: int) -> None:
    target = TARGETS[name]

    # libFuzzer starts with the files of both directories, and saves inputs that reach new code in the first one.
    corpus_dir = _CACHE / name / "corpus"
    seeds_dir = _CACHE / name / "seeds"
    corpus_dir.mkdir(parents=True, exist_ok=True)
    seeds_dir.mkdir(exist_ok=True)
    for number, seed in enumerate(target.seeds):
        (seeds_dir / str(number)).write_bytes(seed)

    options = [
        f"-max_total_time={seconds}",
        f"-max_len={target.max_input_bytes}",
        f"-rss_limit_mb={_MEMORY_MB}",
        f"-timeout={_TIMEOUT_S}",
        f"-artifact_prefix={_CACHE / name}/",
        "-print_final_stats=1",
        "-verbosity=0",
    ]
    atheris.Setup([sys.argv[0], *options, str(corpus_dir), str(seeds_dir)], target.run)
    atheris.Fuzz()


if __name__ == "__main__":
    if len(sys.argv) == 1:
        print(*TARGETS)
    else:
        fuzz(sys.argv[1], seconds=int(sys.argv[2]))
