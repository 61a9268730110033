"""Runs one target of `targets` under a coverage-guided fuzzer: `python -m tests.fuzz.guided NAME SECONDS`.

It needs atheris (libFuzzer for Python), which `make fuzz` installs. It stops with an error if an input raises an
exception, uses more than `_MEMORY_MB`, or takes longer than `_TIMEOUT_S`. Then it prints the name of a file with the
input. To make a test of this input, add it to the target's seeds in `targets.py`. Without arguments,
it prints the names of all targets.
"""

import sys
from pathlib import Path

import atheris

with atheris.instrument_imports(include=["app", "gossip"]):
    from tests.fuzz.targets import TARGETS

ROOT = Path(__file__).parent.parent.parent / ".cache" / "fuzz"
_MEMORY_MB = 512
_TIMEOUT_S = 10


def main() -> None:
    """Fuzz until the time is over, starting with the seeds and the inputs of earlier runs."""
    if len(sys.argv) == 1:
        print(*TARGETS)
        return
    name, seconds = sys.argv[1], int(sys.argv[2])
    target = TARGETS[name]
    corpus, seeds = ROOT / name / "corpus", ROOT / name / "seeds"
    for directory, contents in ((corpus, ()), (seeds, target.seeds)):
        directory.mkdir(parents=True, exist_ok=True)
        for number, content in enumerate(contents):
            (directory / str(number)).write_bytes(content)
    limits = [f"-max_total_time={seconds}", f"-max_len={target.most}", f"-rss_limit_mb={_MEMORY_MB}"]
    words = [f"-timeout={_TIMEOUT_S}", f"-artifact_prefix={ROOT / name}/", "-print_final_stats=1", "-verbosity=0"]
    atheris.Setup([sys.argv[0], *limits, *words, str(corpus), str(seeds)], target.run)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
