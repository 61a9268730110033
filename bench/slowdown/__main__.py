"""The command: chooses the cases, compares their two runs, and prints the table."""

import argparse
import json
import shlex
import shutil
import tempfile
from dataclasses import dataclass
from fnmatch import fnmatch
from itertools import product
from math import inf
from pathlib import Path

from bench import slowdown
from bench.slowdown.cases import CASES, Case, allowed_s, huge_layer, mixture
from bench.slowdown.stage import Run, Stage
from lab.nodes.containerd import RELEASES, Release
from lab.nodes.lab import Lab

_HUGE = "huge-layer"
#: A pull is ended this long after its bar, so that a miss costs little time.
_OVERTIME_S = 3.0
#: A pull without a bar is ended after this long, plus one second for each MB.
_LIMIT_S = 60.0
_TIMED_OUT = "DEADLINE_EXCEEDED"
#: Small cases keep their files in memory, so that the disk adds no noise. None of them needs more than `_ROOM_MB`.
_MEMORY, _DISK, _ROOM_MB = "/dev/shm", tempfile.gettempdir(), 2000


@dataclass(frozen=True, slots=True)
class Baseline:
    """The run without mirrors: the seconds of each judged pull by node, and the idle share of the CPUs."""

    seconds: dict[int, float]
    idle: float


def main() -> None:
    """Run the chosen cases and print the table."""
    parser = _parser()
    options = parser.parse_args()
    known = CASES | {f"random-{seed}": mixture(seed) for seed in range(1, options.seeds + 1)}
    if _HUGE in options.patterns:
        known[_HUGE] = huge_layer(options.huge_gb)
    for pattern in options.patterns:
        if not any(fnmatch(name, pattern) for name in known):
            parser.error(f"no case matches {pattern!r}; choose from {', '.join(known)}")
    cases = {name: case for name, case in known.items() if any(fnmatch(name, each) for each in options.patterns)}
    releases = [RELEASES[label] for label in options.containerd or ("containerd-1.7", "containerd-2.4")]
    print(f"{'case':31}{'containerd':11}{'seconds':>14}  allowed  {'copies':13}{'idle':12}verdict", flush=True)
    missed = sum(not _compare(name, cases[name], release, options) for name, release in product(cases, releases))
    if missed:
        raise SystemExit(f"{missed} of {len(cases) * len(releases)} runs have missed a bar")


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "python -m bench.slowdown", description=slowdown.__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    names = f"{', '.join(CASES)}, random-SEED; {_HUGE} runs only if it is named"
    parser.add_argument("patterns", nargs="*", default=["*"], metavar="PATTERN", help=f"such as 'root-*'. {names}")
    parser.add_argument("--containerd", action="append", choices=RELEASES, help="default: 1.7 and 2.4")
    parser.add_argument("--seeds", type=int, default=8, metavar="N", help="the random cases have the seeds 1 to N")
    parser.add_argument("--options", type=shlex.split, default=[], help="for the mirrors: --options='--no-herd'")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="copy the logs of each case to this directory")
    parser.add_argument(
        "--cache", type=Path, metavar="FILE", help="reuse the times without mirrors; fill it on a quiet machine"
    )
    parser.add_argument(
        "--huge-gb", type=float, default=10, help=f"the size of {_HUGE} (default: 10); needs 7 times that on disk"
    )
    return parser


def _compare(name: str, case: Case, release: Release, options: argparse.Namespace) -> bool:
    """Run a case in a lab of its own, and print its line. Return whether it has met its bars."""
    size_mb = sum(case.layers)
    fits = 20 * size_mb < _ROOM_MB < shutil.disk_usage(_MEMORY).free / 1e6
    tempfile.tempdir = _MEMORY if fits else _DISK
    title = f"{name:31}{release.label.removeprefix('containerd-'):11}"
    limits_s = dict.fromkeys(range(case.nodes), _LIMIT_S + size_mb)
    with Lab(release, [f"n{number}" for number in range(case.nodes)]) as lab:
        try:
            baseline = None if case.time_bar == "none" else _baseline(lab, case, limits_s, options.cache)
            if baseline and case.time_bar == "holds":
                limits_s |= {node: allowed_s(s) + _OVERTIME_S for node, s in baseline.seconds.items()}
            stage = Stage(lab, case, "with")
            stage.start_mirrors(options.options)
            run = stage.play(limits_s)
        except (AssertionError, RuntimeError, OSError) as problem:
            print(f"{title}NOT RUN: {problem}", flush=True)
            return False
        finally:
            for node in lab.nodes.values():
                node.rykte.kill()  # a frozen mirror would delay the end of the lab
            if options.keep:
                _keep_logs(lab, options.keep / f"{name}-{release.label}", case)
    missed = _missed_bars(case, baseline, run)
    verdict = " ".join(missed) or ("exempt" if _is_slow(baseline, run) else "ok")
    print(f"{title}{_figures(case, baseline, run)}{verdict}{_remarks(case, run)}", flush=True)
    return not missed


def _baseline(lab: Lab, case: Case, limits_s: dict[int, float], cache: Path | None) -> Baseline:
    """Run a case without mirrors, unless the cache has its figures. Raises `RuntimeError` if a pull fails."""
    key = f"{lab.release.label} {case}"
    known = json.loads(cache.read_text()) if cache and cache.exists() else {}
    if key not in known:
        run = Stage(lab, case, "without").play(limits_s)
        if failures := [outcome for outcome in run.outcomes.values() if not outcome.ok]:
            raise RuntimeError(f"a pull has failed without mirrors: {failures[0]}")
        known[key] = {"seconds": {node: outcome.seconds for node, outcome in run.outcomes.items()}, "idle": run.idle}
        if cache:
            cache.write_text(json.dumps(known, indent=1))
    return Baseline({int(node): s for node, s in known[key]["seconds"].items()}, known[key]["idle"])


def _keep_logs(lab: Lab, directory: Path, case: Case) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "case.txt").write_text(f"{case}\n")
    for log in lab.directory.glob("*/*.log"):
        shutil.copy(log, directory / f"{log.parent.name}-{log.name}")


def _overtimes_s(baseline: Baseline, run: Run) -> dict[int, float]:
    """Return by how much each judged pull has exceeded its bar; negative if it was in time."""
    return {node: run.outcomes[node].seconds - allowed_s(s) for node, s in baseline.seconds.items()}


def _is_slow(baseline: Baseline | None, run: Run) -> bool:
    return baseline is not None and max(_overtimes_s(baseline, run).values()) > 0


def _missed_bars(case: Case, baseline: Baseline | None, run: Run) -> list[str]:
    is_slow = case.time_bar == "holds" and _is_slow(baseline, run)
    bars = {
        "FAILED": any(not each.ok and not (is_slow and each.status == _TIMED_OUT) for each in run.outcomes.values()),
        "SLOW": is_slow,
        "TRAFFIC": run.copies > case.max_copies,
        "MEMORY": run.growth_mb > case.max_growth_mb,
    }
    return [name for name, is_missed in bars.items() if is_missed]


def _figures(case: Case, baseline: Baseline | None, run: Run) -> str:
    """Return the columns from `seconds` to `idle`."""
    if baseline:
        overtimes_s = _overtimes_s(baseline, run)
        node = max(overtimes_s, key=overtimes_s.__getitem__)
        without_s = baseline.seconds[node]
        without, allowed, idle = f"{without_s:.1f}", f"{allowed_s(without_s):.1f}", f"{baseline.idle:.0%}"
    else:
        node = max(run.outcomes, key=lambda each: run.outcomes[each].seconds)
        without = allowed = idle = "-"
    outcome = run.outcomes[node]
    seconds = f"n{node} {without:>4} >{outcome.seconds:5.1f}{'+' if outcome.status == _TIMED_OUT else ' '}"
    copies = f"{run.copies:.2f}" + (f" / {case.max_copies:.2f}" if case.max_copies < inf else "")
    return f"{seconds}{allowed:>8}  {copies:13}{idle:>3} >{run.idle:4.0%}   "


def _remarks(case: Case, run: Run) -> str:
    """Return the figures that only some cases have, and the errors of failed pulls."""
    text = f", attempt {run.attempts}" if case.attempts > 1 else ""
    if case.max_growth_mb < inf:
        text += f", a mirror grew by {run.growth_mb:.0f} MB"
    for node, outcome in run.outcomes.items():
        if outcome.status not in ("OK", _TIMED_OUT):
            text += f"\n  n{node}: {outcome.status}: {outcome.message}"
    return text


if __name__ == "__main__":
    main()
