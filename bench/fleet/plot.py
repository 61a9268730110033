"""Draws the results of `sizes.py` against the number of nodes: the copies from the registry, and the time."""

from pathlib import Path

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from bench.fleet.sizes import SIZED_CASES, Results, runs_by_size
from bench.peers.plots import STYLE

#: One colour and one marker for each case.
_COLOURS = "#2f81f7", "#d9730d", "#2da44e", "#a371f7", "#db61a2", "#1b9aaa", "#9aa4af", "#bf8700"
_MARKERS = "osD^vPX*"
_STYLE_WITH_X_AXIS = STYLE | {"axes.spines.bottom": True, "xtick.color": STYLE["ytick.color"]}


def draw(results: Results, path: Path) -> None:
    """Write an SVG file with two panels, and a line for each case in both. Each point is the worst of its seeds."""
    with matplotlib.rc_context(_STYLE_WITH_X_AXIS):
        figure = Figure(figsize=(9, 4.4), layout="constrained")
        copies_panel, time_panel = figure.subplots(1, 2)

        for name, colour, marker in zip(SIZED_CASES, _COLOURS, _MARKERS, strict=True):
            sizes, most_copies, longest_times = _worst_figures(results, name)
            line_style = {"color": colour, "marker": marker, "fillstyle": "none"}
            copies_panel.plot(sizes, most_copies, label=SIZED_CASES[name].title, **line_style)
            time_panel.plot(sizes, longest_times, **line_style)

        all_sizes = sorted({int(nodes) for saved in results.values() for nodes in saved})
        _label_panel(copies_panel, "Copies from the registry", all_sizes)
        _label_panel(time_panel, "Time of the last node, in downloads", all_sizes)
        figure.suptitle("Simulated rollouts. Without Rykte, each node downloads its own copy", fontweight="bold")
        figure.legend(loc="outside lower center", ncols=2, frameon=False, fontsize=9.5)
        # Without a date, the same results give the same file.
        figure.savefig(path, transparent=True, metadata={"Date": None, "Creator": None})


def _worst_figures(results: Results, case_name: str) -> tuple[list[int], list[float], list[float]]:
    """Return a case's sizes, and for each the most copies and the longest time, in multiples of a single download."""
    runs_of_size = runs_by_size(results, case_name)
    most_copies = []
    longest_times = []
    for runs in runs_of_size.values():
        most_copies.append(max(run["copies"] for run in runs))
        longest_times.append(max(run["last_s"] / run["alone_s"] for run in runs))
    return list(runs_of_size), most_copies, longest_times


def _label_panel(panel: Axes, title: str, sizes: list[int]) -> None:
    panel.set_title(title, loc="left", fontsize=11)
    # The axis goes to 3 at least, so that small differences look small.
    top = max(3, 1.1 * panel.get_ylim()[1])
    panel.set(xscale="log", xlabel="Nodes", ylim=(-0.1, top))
    panel.set_xticks(sizes, [f"{nodes:,}" for nodes in sizes])
    panel.minorticks_off()
