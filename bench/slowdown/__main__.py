"""The command that checks how much the mirrors delay a pull when links are slow, or mirrors are frozen.

A *case* is a small cluster with one image and its faults (`cases.py`). Each case runs twice. The run without mirrors is
the *baseline*. It sets the *bar* for the run with mirrors: a pull may take twice as long, plus 10 s. Some cases also
have bars for traffic and memory. `verdict.py` compares the two runs.
"""

import argparse
import json
import shlex
import shutil
import tempfile
from fnmatch import fnmatch
from itertools import product
from pathlib import Path

from bench import slowdown
from bench.slowdown.cases import CASES, Case, allowed_s, huge_layer, random_case
from bench.slowdown.trial import Result, Trial
from bench.slowdown.verdict import HEADING, Baseline, Comparison, format_title
from lab.nodes.containerd import RELEASES, Release
from lab.nodes.lab import Lab

_HUGE_CASE = "huge-layer"
#: A pull is ended this long after its bar, so that a miss costs little time.
_WAIT_BEYOND_BAR_S = 3.0
#: A pull without a bar is ended after this long, plus one second for each MB.
_BASE_TIMEOUT_S = 60.0

_MEMORY_DIRECTORY = "/dev/shm"
_DISK_DIRECTORY = tempfile.gettempdir()
#: The files of a lab may take this much memory. To be safe, a lab is taken to need this many times its image's size.
_MAX_LAB_IN_MEMORY_MB = 2000
_IMAGE_COPIES_IN_LAB = 20


def main() -> None:
    """Run the chosen cases and print the table."""
    parser = _build_parser()
    options = parser.parse_args()
    cases = _choose_cases(parser, options)
    releases = [RELEASES[label] for label in options.containerd or ("containerd-1.7", "containerd-2.4")]

    print(HEADING, flush=True)
    misses = 0
    for name, release in product(cases, releases):
        has_met_bars = _run_and_print_case(name, cases[name], release, options)
        if not has_met_bars:
            misses += 1

    if misses:
        raise SystemExit(f"{misses} of {len(cases) * len(releases)} runs have missed a bar")


def _build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "python -m bench.slowdown", description=slowdown.__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    names = f"{', '.join(CASES)}, random-SEED; {_HUGE_CASE} runs only if it is named"
    parser.add_argument("patterns", nargs="*", default=["*"], metavar="PATTERN", help=f"such as 'root-*'. {names}")
    parser.add_argument("--containerd", action="append", choices=RELEASES, help="default: 1.7 and 2.4")
    parser.add_argument("--seeds", type=int, default=8, metavar="N", help="the random cases have the seeds 1 to N")
    parser.add_argument(
        "--options",
        dest="mirror_options",
        metavar="OPTIONS",
        type=shlex.split,
        default=[],
        help="for the mirrors: --options='--no-herd'",
    )
    parser.add_argument("--keep", type=Path, metavar="DIR", help="copy the logs of each case to this directory")
    parser.add_argument(
        "--cache", type=Path, metavar="FILE", help="reuse the times without mirrors; fill it on a quiet machine"
    )
    parser.add_argument(
        "--huge-gb", type=float, default=10, help=f"the size of {_HUGE_CASE} (default: 10); needs 7 times that on disk"
    )
    return parser


def _choose_cases(parser: argparse.ArgumentParser, options: argparse.Namespace) -> dict[str, Case]:
    """Return the cases whose names match a pattern. A pattern that matches none ends the program."""
    available = CASES | {f"random-{seed}": random_case(seed) for seed in range(1, options.seeds + 1)}
    if _HUGE_CASE in options.patterns:
        available[_HUGE_CASE] = huge_layer(options.huge_gb)

    for pattern in options.patterns:
        if not any(fnmatch(name, pattern) for name in available):
            parser.error(f"no case matches {pattern!r}; choose from {', '.join(available)}")

    return {name: case for name, case in available.items() if any(fnmatch(name, each) for each in options.patterns)}


def _run_and_print_case(name: str, case: Case, release: Release, options: argparse.Namespace) -> bool:
    """Run a case in a lab of its own, and print its line. Return whether it has met its bars."""
    title = format_title(name, release)
    tempfile.tempdir = _choose_lab_directory(case)  # the lab puts its files into a temporary directory

    with Lab(release, [f"n{number}" for number in range(case.nodes)]) as lab:
        try:
            baseline = None if case.time_bar == "none" else _load_or_measure_baseline(lab, case, options.cache)
            result = _run_with_mirrors(lab, case, baseline, options.mirror_options)
        except (AssertionError, RuntimeError, OSError) as problem:
            print(f"{title}NOT RUN: {problem}", flush=True)
            return False
        finally:
            for node in lab.nodes.values():
                node.rykte.kill()  # a frozen mirror would delay the end of the lab
            if options.keep:
                _keep_logs(lab, options.keep / f"{name}-{release.label}", case)

    comparison = Comparison(case, baseline, result)
    print(title + comparison.format_columns(), flush=True)
    return not comparison.missed_bars()


def _choose_lab_directory(case: Case) -> str:
    """Keep the files of a small case in memory, so that the disk adds no noise."""
    is_small = _IMAGE_COPIES_IN_LAB * sum(case.layers) < _MAX_LAB_IN_MEMORY_MB
    free_memory_mb = shutil.disk_usage(_MEMORY_DIRECTORY).free / 1e6
    return _MEMORY_DIRECTORY if is_small and free_memory_mb > _MAX_LAB_IN_MEMORY_MB else _DISK_DIRECTORY


def _default_timeouts_s(case: Case) -> dict[int, float]:
    """Return the timeout of each node's pull."""
    return dict.fromkeys(range(case.nodes), _BASE_TIMEOUT_S + sum(case.layers))


def _load_or_measure_baseline(lab: Lab, case: Case, cache_file: Path | None) -> Baseline:
    """Run a case without mirrors, unless the cache has its figures. Raises `RuntimeError` if a pull fails."""
    cache = json.loads(cache_file.read_text()) if cache_file and cache_file.exists() else {}
    key = f"{lab.release.label} {case}"

    if key not in cache:
        result = Trial(lab, case, repository="without").run(_default_timeouts_s(case))
        failures = [outcome for outcome in result.outcomes.values() if not outcome.ok]
        if failures:
            raise RuntimeError(f"a pull has failed without mirrors: {failures[0]}")

        seconds_by_node = {node: outcome.seconds for node, outcome in result.outcomes.items()}
        cache[key] = {"seconds": seconds_by_node, "idle": result.idle_share}
        if cache_file:
            cache_file.write_text(json.dumps(cache, indent=1))

    # JSON has turned the numbers of the nodes into strings.
    return Baseline({int(node): seconds for node, seconds in cache[key]["seconds"].items()}, cache[key]["idle"])


def _run_with_mirrors(lab: Lab, case: Case, baseline: Baseline | None, mirror_options: list[str]) -> Result:
    timeouts_s = _default_timeouts_s(case)
    if baseline and case.time_bar == "holds":
        for node, without_mirrors_s in baseline.seconds.items():
            timeouts_s[node] = allowed_s(without_mirrors_s) + _WAIT_BEYOND_BAR_S

    trial = Trial(lab, case, repository="with")
    trial.start_mirrors(mirror_options)
    return trial.run(timeouts_s)


def _keep_logs(lab: Lab, directory: Path, case: Case) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "case.txt").write_text(f"{case}\n")
    for log in lab.directory.glob("*/*.log"):
        shutil.copy(log, directory / f"{log.parent.name}-{log.name}")


if __name__ == "__main__":
    main()
