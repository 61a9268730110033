"""The command: runs the candidates in turn, saves the results, and writes the table and the plot."""

import argparse
import json
import os
import platform
import re
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from bench import peers
from bench.herd import machine_ticks
from bench.peers import dragonfly, plots, table
from bench.peers.candidates import Cache, NoMirror, Rykte, Spegel
from bench.peers.cases import CASES, Content, measure
from lab.built_image import ROOT, build_image
from lab.nodes.command import run
from lab.nodes.containerd import RELEASES
from lab.nodes.image import Image

_RESULTS = Path(__file__).with_name("results.json")
_PAGE = ROOT / "docs/explanation/comparison.md"


def main() -> None:
    """Measure the chosen cases, and write the results."""
    options = _options()
    try:
        with tempfile.TemporaryDirectory() as directory:
            if not options.draw:
                _measure(options, json.loads(_RESULTS.read_text()), Path(directory))
    except KeyboardInterrupt:
        raise SystemExit("stopped; the complete runs are saved") from None
    finally:
        if options.save:
            results = json.loads(_RESULTS.read_text())
            _PAGE.write_text(table.with_table(_PAGE.read_text(), results))
            plots.draw(results, ROOT / "docs/images")
            print(f"wrote {_PAGE.relative_to(ROOT)} and its plot")


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.peers", description=peers.__doc__)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"default: all of {', '.join(CASES)}")
    parser.add_argument("--spegel", type=Path, metavar="PATH", help="Spegel 0.7 or 0.8; without it, none runs")
    files = ", ".join(dragonfly.FILES)
    parser.add_argument("--dragonfly", type=Path, metavar="PATH", help=f"a directory with Dragonfly's {files}")
    parser.add_argument("--only-rykte", action="store_true", help="the other candidates keep their saved results")
    parser.add_argument("--runs", type=int, default=3, help="how often each candidate runs each case (default: 3)")
    parser.add_argument("--scale", type=int, default=1, help="divide the sizes of the random layers by this number")
    parser.add_argument("--draw", action="store_true", help="only write the table and plot from the saved results")
    parser.add_argument("--no-save", dest="save", action="store_false", help="only print the results")
    options = parser.parse_args()
    if unknown := set(options.cases) - CASES.keys():
        parser.error(f"there is no case {min(unknown)}; choose from {', '.join(CASES)}")
    if options.spegel and not (options.spegel.is_file() and os.access(options.spegel, os.X_OK)):
        parser.error(f"{options.spegel} is not a program; set --spegel to the path of Spegel's binary")
    for name in dragonfly.FILES if options.dragonfly else ():
        if not (options.dragonfly / name).is_file():
            parser.error(f"{options.dragonfly} has no file {name}; set --dragonfly to a directory with {files}")
    if options.only_rykte and (options.spegel or options.dragonfly):
        parser.error("--only-rykte runs no other candidate; leave out --spegel and --dragonfly")
    if min(options.runs, options.scale) < 1:
        parser.error("--runs and --scale must be at least 1")
    return options


def _measure(options: argparse.Namespace, results: dict[str, Any], directory: Path) -> None:
    """Put the records of the chosen cases into `results`, and save them after each run."""
    candidates = [NoMirror(), Cache()]
    candidates += [Spegel(options.spegel)] if options.spegel else []
    candidates += [dragonfly.Dragonfly(options.dragonfly)] if options.dragonfly else []
    candidates = [Rykte()] if options.only_rykte else [*candidates, Rykte()]
    release = RELEASES["containerd-2.4"]
    containerd = release.check()
    contents = {name: _content(name, options.scale, directory) for name in CASES if name in (options.cases or CASES)}
    busy_shares = {}
    for name, content in contents.items():
        able = [each for each in candidates if CASES[name].suits(each)]
        sample = {"conditions": _conditions(containerd, able), "busy": []}
        busy_shares[name] = sample["busy"]
        if options.only_rykte:
            results[name]["rykte_alone"] = sample
        else:
            results[name] = {"title": CASES[name].title, "image": _describe(content), "figures": CASES[name].figures}
            results[name] |= sample | {"runs": {}}
        results[name]["runs"] |= {each.name: [] for each in able}
    began = time.monotonic()
    for turn in range(options.runs):
        first = turn % len(candidates)
        busy = 0.0
        for candidate in candidates[first:] + candidates[:first]:
            busy = max(busy, _busy())
            for name, result in measure(candidate, contents, release):
                figures = {key: value if key == "remark" else round(value, 3) for key, value in result.items()}
                results[name]["runs"][candidate.name].append(figures)
                print(f"{time.monotonic() - began:5.0f} s  {name:17}{candidate.name:15}{figures}", flush=True)
        for name in contents:
            busy_shares[name].append(busy)
        if options.save:
            _save(results)


def _content(case: str, scale: int, directory: Path) -> Content:
    if layers_mb := CASES[case].layers_mb:
        image = Image.of(case, *(round(each * 1e6 / scale) for each in layers_mb))
        return Content(case, image, sum(layer.size for layer in image.layers))
    built = build_image(directory)
    run("tar", "--extract", "--file", str(built.archive), "--directory", str(directory))
    return Content(case, directory, sum(layer["size"] for layer in built.manifest["layers"]))


def _describe(content: Content) -> str:
    size = f"{content.size / 1e6:.2g} MB"
    if not isinstance(content.source, Image):
        return f"a real image of {size}"
    count = len(content.source.layers)
    return f"one layer of {size}" if count == 1 else f"{size} in {count} layers"


def _save(results: dict[str, Any]) -> None:
    """Write one line for each case, in the order of the table."""
    lines = (f'"{name}": {json.dumps(results[name])}' for name in CASES if name in results)
    _RESULTS.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def _conditions(containerd: str, candidates: Sequence[NoMirror]) -> str:
    versions = ", ".join(filter(None, (candidate.version() for candidate in candidates)))
    linux = ".".join(platform.release().split(".")[:2])
    # Hashing and unpacking take several times as long on an old processor, so the architecture alone says too little.
    model = re.search(r"^model name\s*: (.+)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    machine = f"{os.cpu_count()} cores ({model[1] if model else platform.machine()}) and Linux {linux}"
    containerd = containerd.lstrip("v").partition("+")[0]
    return f"Measured on {time.strftime('%Y-%m-%d')} with {machine}, containerd {containerd}, {versions}."


def _busy() -> float:
    """Return the share of the CPUs that other programs use now."""
    time.sleep(0.5)  # the kernel still deletes the last lab
    before = machine_ticks()
    time.sleep(0.5)
    idle, total = (now - then for now, then in zip(machine_ticks(), before, strict=True))
    return round(1 - idle / total, 2)


if __name__ == "__main__":
    main()
