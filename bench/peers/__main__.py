"""The command that compares Rykte with other image mirrors, and writes the results into the docs.

A *candidate* is one way to pull images: no mirror, a cache, Rykte, or its peer-to-peer rivals Spegel and Dragonfly. A
*case* is one situation, such as a slow registry. In a *run*, each candidate goes through all cases once. That gives
*figures*, such as the seconds of the slowest pull.

results.json has one *record* for each case, with the figures of all runs. `table.py` describes its fields.
"""

import argparse
import os
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from bench import peers
from bench.idle_share import IdleMeter
from bench.peers import dragonfly, plots, table
from bench.peers.candidates import Cache, Candidate, NoMirror, OtherRykte, Rykte, RykteWithImmutableTags, Spegel
from bench.peers.cases import CASES
from bench.peers.records import Results, describe_conditions, load_results, new_record, save_results
from bench.peers.runner import measure_candidate
from bench.peers.trial import CaseImage
from lab.built_image import ROOT, build_image
from lab.nodes.command import run
from lab.nodes.containerd import RELEASES, Release
from lab.nodes.image import Image

_PAGE = ROOT / "docs/reference/performance.md"
_DRAGONFLY_FILES = ", ".join(dragonfly.FILES)


def main() -> None:
    options = _parse_options()
    try:
        if not options.draw:
            with tempfile.TemporaryDirectory() as directory:
                _measure_cases(options, Path(directory))
    except KeyboardInterrupt:
        raise SystemExit("stopped; the complete runs are saved") from None
    finally:
        # The file has only complete runs, so the docs can follow it even after an error or Ctrl-C.
        if options.save:
            _write_table_and_plot()


def _write_table_and_plot() -> None:
    results = load_results()
    _PAGE.write_text(table.with_table(_PAGE.read_text(), results))
    plots.draw(results, ROOT / "docs/images")
    print(f"wrote {_PAGE.relative_to(ROOT)} and its plot")


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.peers", description=peers.__doc__)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"default: all of {', '.join(CASES)}")
    parser.add_argument("--spegel", type=Path, metavar="PATH", help="Spegel 0.7 or 0.8; without it, none runs")
    parser.add_argument(
        "--dragonfly", type=Path, metavar="PATH", help=f"a directory with Dragonfly's {_DRAGONFLY_FILES}"
    )
    parser.add_argument("--only-rykte", action="store_true", help="repeat saved cases; the others keep their results")
    parser.add_argument(
        "--against", type=Path, metavar="PATH", help="run only no mirror, that checkout and this one; saves nothing"
    )
    parser.add_argument("--images", type=int, default=40, help="for the cases `many` and `many-login` (default: 40)")
    parser.add_argument("--containerd", choices=RELEASES, default="containerd-2.4", help="default: containerd-2.4")
    parser.add_argument("--runs", type=int, default=3, help="how often each candidate runs each case (default: 3)")
    parser.add_argument("--scale", type=int, default=1, help="divide the sizes of the random layers by this number")
    parser.add_argument("--draw", action="store_true", help="only write the table and plot from the saved results")
    parser.add_argument("--no-save", dest="save", action="store_false", help="only print the results")
    options = parser.parse_args()
    options.cases = options.cases or list(load_results() if options.only_rykte else CASES)
    _exit_if_options_are_wrong(parser, options)
    if options.against:
        options.save = False
    return options


def _exit_if_options_are_wrong(parser: argparse.ArgumentParser, options: argparse.Namespace) -> None:
    if unknown := set(options.cases) - CASES.keys():
        parser.error(f"there is no case {min(unknown)}; choose from {', '.join(CASES)}")
    if options.spegel and not (options.spegel.is_file() and os.access(options.spegel, os.X_OK)):
        parser.error(f"{options.spegel} is not a program; set --spegel to the path of Spegel's binary")
    if options.dragonfly:
        for name in dragonfly.FILES:
            if not (options.dragonfly / name).is_file():
                fix = f"set --dragonfly to a directory with {_DRAGONFLY_FILES}"
                parser.error(f"{options.dragonfly} has no file {name}; {fix}")
    if options.only_rykte and (options.spegel or options.dragonfly):
        parser.error("--only-rykte runs no other candidate; leave out --spegel and --dragonfly")
    if options.only_rykte and (unsaved := set(options.cases) - load_results().keys()):
        parser.error(f"the other candidates have no saved results for {min(unsaved)}; run it without --only-rykte")
    if options.against and not (options.against / "app/cli.py").is_file():
        parser.error(f"{options.against} is no checkout of Rykte: make one with `git worktree add`")
    if min(options.runs, options.scale, options.images) < 1:
        parser.error("--runs, --scale and --images must be at least 1")


def _measure_cases(options: argparse.Namespace, directory: Path) -> None:
    """Measure the chosen cases, and save the results after each run."""
    candidates = _choose_candidates(options)
    release = RELEASES[options.containerd]
    containerd_version = release.verified_version()
    case_names = [name for name in CASES if name in options.cases]
    images = {name: _make_image(name, options, directory) for name in case_names}

    # Empty the saved runs that will be repeated. With --only-rykte, a record keeps the runs and the conditions of the
    # other candidates, and gets a second set of conditions for Rykte.
    results = load_results()
    for name in case_names:
        suitable = [candidate for candidate in candidates if CASES[name].suits(candidate)]
        conditions = describe_conditions(containerd_version, suitable)
        if options.only_rykte:
            results[name]["rykte_alone"] = {"conditions": conditions, "busy": []}
        else:
            results[name] = new_record(name, images[name], conditions)
        for candidate in suitable:
            results[name]["runs"][candidate.name] = []

    began_at = time.monotonic()
    for run_number in range(options.runs):
        first = run_number % len(candidates)  # each run begins with another candidate
        candidates_in_order = candidates[first:] + candidates[:first]
        busy_share = _run_candidates(candidates_in_order, images, release, results, began_at=began_at)

        # The table warns of times that were measured on a busy machine.
        for name in case_names:
            record = results[name]["rykte_alone"] if options.only_rykte else results[name]
            record["busy"].append(busy_share)
        if options.save:
            save_results(results)


def _run_candidates(
    candidates: Sequence[Candidate],
    images: dict[str, CaseImage],
    release: Release,
    results: Results,
    began_at: float,
) -> float:
    """Do one run: print its figures, and add them to `results`. `images` has the image of each chosen case.

    Return the highest share of the CPUs that other programs have used before any candidate's turn.
    """
    highest_busy_share = 0.0
    for candidate in candidates:
        highest_busy_share = max(highest_busy_share, _measure_busy_share())
        for name, result in measure_candidate(candidate, images, release):
            figures = {key: value if isinstance(value, str) else round(value, 3) for key, value in result.items()}
            results[name]["runs"][candidate.name].append(figures)
            print(f"{time.monotonic() - began_at:5.0f} s  {name:17}{candidate.name:15}{figures}", flush=True)
    return highest_busy_share


def _choose_candidates(options: argparse.Namespace) -> list[Candidate]:
    if options.against:
        return [NoMirror(), OtherRykte(options.against), Rykte()]

    ours: list[Candidate] = [Rykte(), RykteWithImmutableTags()]
    if options.only_rykte:
        return ours

    candidates: list[Candidate] = [NoMirror(), Cache()]
    if options.spegel:
        candidates.append(Spegel(options.spegel))
    if options.dragonfly:
        candidates.append(dragonfly.Dragonfly(options.dragonfly))
    return [*candidates, *ours]


def _make_image(case_name: str, options: argparse.Namespace, directory: Path) -> CaseImage:
    """Return the image of a case: random layers, or Rykte's own image, which is built in `directory`."""
    layers_mb = CASES[case_name].layers_mb
    if layers_mb:
        image = Image.of(case_name, *(round(size_mb * 1e6 / options.scale) for size_mb in layers_mb))
        count = options.images if CASES[case_name].has_many_images else 1
        return CaseImage(case_name, image, size=sum(layer.size for layer in image.layers), count=count)

    # A case without layer sizes needs a real image. The archive of Rykte's own unpacks to an OCI layout.
    built = build_image(directory)
    run("tar", "--extract", "--file", str(built.archive), "--directory", str(directory))
    return CaseImage(case_name, directory, size=sum(layer["size"] for layer in built.manifest["layers"]))


def _measure_busy_share() -> float:
    """Return the share of the CPUs that other programs use now."""
    time.sleep(0.5)  # the kernel's removal of the previous lab must not count as another program
    idle_meter = IdleMeter()
    time.sleep(0.5)
    return round(1 - idle_meter.idle_share(), 2)


if __name__ == "__main__":
    main()
