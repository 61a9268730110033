"""Draws the results as SVG files. They have no background, and their colours are readable on light and dark pages."""

import math
import textwrap
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from bench.peers.table import FIGURES, Record, number, remarks, sample, values

_INK, _OURS, _OTHERS = "#757e89", "#2f81f7", "#9aa4af"
STYLE = {
    **dict.fromkeys(("text.color", "axes.edgecolor", "axes.labelcolor", "ytick.color"), _INK),
    **{f"axes.spines.{side}": False for side in ("top", "right", "bottom")},
    "font.size": 11,
    "svg.hashsalt": "same file for the same results",
}
#: The README shows these cases, and quotes the times of the first one. In the second one, Rykte is the slowest.
_README_CASES = ("new", "fast-registry")


def draw(results: Mapping[str, Record], directory: Path) -> None:
    """Write the plot for the README, and one with all other cases that have figures."""
    with matplotlib.rc_context(STYLE):
        if records := [results[case] for case in _README_CASES if case in results]:
            _draw_for_readme(records, directory / "comparison.svg")
        panels = [
            (record, name)
            for case, record in results.items()
            if case not in _README_CASES
            for name in (record["figures"] if case == "idle" else record["figures"][:1])
        ]
        if panels:
            _draw_panels(panels, directory / "comparison-cases.svg")


def _draw_for_readme(records: Sequence[Record], path: Path) -> None:
    """Draw a row for each case, with its two figures side by side."""
    figure = Figure(figsize=(9, 0.6 + 2.0 * len(records)), layout="constrained")
    for row, record in zip(figure.subfigures(len(records), 1, squeeze=False).flat, records, strict=True):
        row.set_facecolor("none")
        row.suptitle(record["title"], fontweight="bold", fontsize=12)
        for axes, name in zip(row.subplots(1, 2, sharey=True), record["figures"], strict=True):
            _bars(axes, record, name)
            axes.set_title(FIGURES[name].capitalize(), loc="left", fontsize=11)
    _save(figure, records, path)


def _draw_panels(panels: Sequence[tuple[Record, str]], path: Path) -> None:
    """Draw a panel for each pair of a case and the name of a figure, in two columns."""
    rows = math.ceil(len(panels) / 2)
    figure = Figure(figsize=(9, 0.4 + 2.1 * rows), layout="constrained")
    for index, (record, name) in enumerate(panels, 1):
        axes = figure.add_subplot(rows, 2, index)
        _bars(axes, record, name)
        if index % 2 == 0 and list(record["runs"]) == list(panels[index - 2][0]["runs"]):
            axes.tick_params(labelleft=False)  # the left neighbour has the same names
        title = textwrap.fill(f"{record['title']}: {FIGURES[name]}", 44)
        axes.set_title(title, loc="left", fontsize=9.5, fontweight="bold")
    _save(figure, [record for record, _ in panels], path)


def _bars(axes: Axes, record: Record, figure: str) -> None:
    """Draw a bar for the median of each candidate, and a line from its lowest to its highest value."""
    longest = max((value for runs in record["runs"].values() for value in values(runs, figure)), default=0) or 1
    for row, (name, runs) in enumerate(record["runs"].items()):
        found = values(runs, figure)
        if found:
            axes.barh(row, median(found), height=0.65, color=_OURS if name == "Rykte" else _OTHERS)
        if len(found) > 1:
            axes.plot([min(found), max(found)], [row, row], color="#d9730d", marker="|", linewidth=1.5)
        label = "\n".join(([number(median(found))] if found else []) + remarks(runs)) or "–"
        axes.text(max(found, default=0) + longest / 40, row, label, va="center", fontsize=8.5 if "\n" in label else 11)
    axes.set(xlim=(0, 1.35 * longest), ylim=(len(record["runs"]) - 0.4, -0.6), xticks=[])
    axes.set_yticks(range(len(record["runs"])), list(record["runs"]))
    axes.tick_params(length=0)


def _save(figure: Figure, records: Sequence[Record], path: Path) -> None:
    runs = " or ".join(sorted({sample(record) for record in records}))
    note = f"Less is better. Bars are medians, and lines show the range.\nmake bench NAME=peers: {runs}"
    figure.supxlabel(note, fontsize=9)
    path.parent.mkdir(exist_ok=True)
    figure.savefig(path, transparent=True, metadata={"Date": None, "Creator": None})
