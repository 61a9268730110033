"""Draws the results as an SVG file. It has no background, and its colours are readable on light and dark pages."""

import math
from collections.abc import Mapping
from pathlib import Path
from statistics import median

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from bench.peers.table import Record, remarks, sample, values

_INK, _OURS, _OTHERS = "#757e89", "#2f81f7", "#9aa4af"
STYLE = {
    **dict.fromkeys(("text.color", "axes.edgecolor", "axes.labelcolor", "ytick.color"), _INK),
    **{f"axes.spines.{side}": False for side in ("top", "right", "bottom")},
    "font.size": 11,
    "svg.hashsalt": "same file for the same results",
}
#: The cases in which all nodes pull a new image, in two columns.
_ROLLOUTS = ("new", "links", "connections", "chunks", "downloader-lost", "fast-registry")


def draw(results: Mapping[str, Record], directory: Path) -> None:
    """Write the README's plot, which has a panel for each rollout. All panels have the same scale."""
    records = [results[case] for case in _ROLLOUTS if case in results]
    times_s = [value for record in records for runs in record["runs"].values() for value in values(runs, "seconds")]
    rows = math.ceil(len(records) / 2)
    with matplotlib.rc_context(STYLE):
        figure = Figure(figsize=(9.5, 0.8 + 1.8 * rows), layout="constrained")
        for index, record in enumerate(records):
            axes = figure.add_subplot(rows, 2, index + 1)
            _bars(axes, record, max(times_s, default=1))
            if index % 2 and list(record["runs"]) == list(records[index - 1]["runs"]):
                axes.tick_params(labelleft=False)  # the left neighbour has the same names
        runs = " or ".join(sorted({sample(record) for record in records}))
        figure.suptitle("Four nodes pull a new image: time of the last node, and copies from the registry", fontsize=12)
        figure.supxlabel(f"Less is better. Bars are medians of {runs}, and lines show the range.", fontsize=9)
        figure.savefig(directory / "comparison.svg", transparent=True, metadata={"Date": None, "Creator": None})


def _bars(axes: Axes, record: Record, longest_s: float) -> None:
    """Draw a bar for the median of each candidate, and a line from its lowest to its highest value."""
    for row, (name, runs) in enumerate(record["runs"].items()):
        labels = remarks(runs)
        if found := values(runs, "seconds"):
            axes.barh(row, median(found), height=0.65, color=_OURS if name == "Rykte" else _OTHERS)
            axes.plot([min(found), max(found)], [row, row], color="#d9730d", marker="|", linewidth=1.5)
            labels.insert(0, f"{median(found):.1f} s, {median(values(runs, 'copies')):.1f} copies")
        size = 10 if len(labels) == 1 else 7
        axes.text(max(found, default=0) + longest_s / 40, row, "\n".join(labels), va="center", fontsize=size)
    axes.set_title(f"{record['title']}\n({record['image']})", loc="left", fontsize=10, fontweight="bold")
    axes.set(xlim=(0, 1.5 * longest_s), ylim=(len(record["runs"]) - 0.4, -0.6), xticks=[])
    axes.set_yticks(range(len(record["runs"])), list(record["runs"]))
    axes.tick_params(length=0)
