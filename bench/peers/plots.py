"""Draws the results as an SVG file. It has no background, and its colours are readable on light and dark pages."""

import math
from collections.abc import Mapping
from pathlib import Path
from statistics import median

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from bench.peers.table import Record, describe_runs, figure_values, format_remarks

_TEXT_COLOUR = "#757e89"
_RYKTE_COLOUR = "#2f81f7"
_OTHERS_COLOUR = "#9aa4af"
_RANGE_COLOUR = "#d9730d"
#: Settings of matplotlib.
STYLE = {
    "text.color": _TEXT_COLOUR,
    "axes.edgecolor": _TEXT_COLOUR,
    "axes.labelcolor": _TEXT_COLOUR,
    "ytick.color": _TEXT_COLOUR,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.spines.bottom": False,
    "font.size": 11,
    "svg.hashsalt": "same file for the same results",
}
#: The cases in which all nodes pull a new image, in two columns.
_ROLLOUTS = ("new", "links", "connections", "chunks", "downloader-lost", "fast-registry")


def draw(results: Mapping[str, Record], directory: Path) -> None:
    """Write the README's plot, which has a panel for each rollout. All panels have the same scale."""
    records = [results[case] for case in _ROLLOUTS if case in results]
    all_runs = [run for record in records for runs in record["runs"].values() for run in runs]
    longest_s = max(figure_values(all_runs, "seconds"), default=1)
    rows = math.ceil(len(records) / 2)

    with matplotlib.rc_context(STYLE):
        figure = Figure(figsize=(9.5, 0.8 + 1.8 * rows), layout="constrained")
        for index, record in enumerate(records):
            panel = figure.add_subplot(rows, 2, index + 1)
            _draw_panel(panel, record, longest_s)

            is_right_column = index % 2 == 1
            if is_right_column and list(record["runs"]) == list(records[index - 1]["runs"]):
                panel.tick_params(labelleft=False)  # the left neighbour shows the same candidates

        runs = " or ".join(sorted({describe_runs(record) for record in records}))
        figure.suptitle("Four nodes pull a new image: time of the last node, and copies from the registry", fontsize=12)
        figure.supxlabel(f"Less is better. Bars are medians of {runs}, and lines show the range.", fontsize=9)
        figure.savefig(directory / "comparison.svg", transparent=True, metadata={"Date": None, "Creator": None})


def _draw_panel(panel: Axes, record: Record, longest_s: float) -> None:
    """Draw a bar for the median of each candidate, and a line from its lowest to its highest value."""
    for row, (candidate, runs) in enumerate(record["runs"].items()):
        labels = format_remarks(runs)
        times_s = figure_values(runs, "seconds")
        if times_s:
            colour = _RYKTE_COLOUR if candidate == "Rykte" else _OTHERS_COLOUR
            panel.barh(row, median(times_s), height=0.65, color=colour)
            panel.plot([min(times_s), max(times_s)], [row, row], color=_RANGE_COLOUR, marker="|", linewidth=1.5)
            labels.insert(0, f"{median(times_s):.1f} s, {median(figure_values(runs, 'copies')):.1f} copies")

        right_of_line = max(times_s, default=0) + longest_s / 40
        panel.text(right_of_line, row, "\n".join(labels), va="center", fontsize=10 if len(labels) == 1 else 7)

    candidates = list(record["runs"])
    panel.set_title(f"{record['title']}\n({record['image']})", loc="left", fontsize=10, fontweight="bold")
    # The x axis leaves room for the labels. The y axis points down, so that the first candidate is at the top.
    panel.set(xlim=(0, 1.5 * longest_s), ylim=(len(candidates) - 0.4, -0.6), xticks=[])
    panel.set_yticks(range(len(candidates)), candidates)
    panel.tick_params(length=0)
