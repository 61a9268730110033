"""Draws copies and time against the number of nodes."""

from pathlib import Path

import matplotlib
from matplotlib.figure import Figure

from bench.fleet.cases import CASES, Results
from bench.peers.plots import STYLE

_COLOURS = "#2f81f7", "#d9730d", "#2da44e", "#a371f7", "#db61a2", "#1b9aaa", "#9aa4af", "#bf8700"
_MARKERS = "osD^vPX*"


def draw(results: Results, path: Path) -> None:
    """Write an SVG file. Each point is the worst of its seeds."""
    with matplotlib.rc_context(STYLE | {"axes.spines.bottom": True, "xtick.color": STYLE["ytick.color"]}):
        figure = Figure(figsize=(9, 4.4), layout="constrained")
        copies, times = figure.subplots(1, 2)
        for (case, (title, _)), colour, marker in zip(CASES.items(), _COLOURS, _MARKERS, strict=True):
            runs = dict(sorted((int(nodes), each) for nodes, each in results.get(case, {}).items()))
            style = {"color": colour, "marker": marker, "fillstyle": "none"}
            copies.plot(list(runs), [max(it["copies"] for it in each) for each in runs.values()], label=title, **style)
            slowest = [max(it["last_s"] / it["alone_s"] for it in each) for each in runs.values()]
            times.plot(list(runs), slowest, **style)
        ticks = sorted({int(nodes) for each in results.values() for nodes in each})
        for axes, title in (copies, "Copies from the registry"), (times, "Time of the last node, in downloads"):
            axes.set_title(title, loc="left", fontsize=11)
            axes.set(xscale="log", xlabel="Nodes", ylim=(-0.1, max(3, 1.1 * axes.get_ylim()[1])))
            axes.set_xticks(ticks, [f"{each:,}" for each in ticks])
            axes.minorticks_off()
        figure.suptitle("Simulated rollouts. Without Rykte, each node downloads its own copy", fontweight="bold")
        figure.legend(loc="outside lower center", ncols=2, frameon=False, fontsize=9.5)
        figure.savefig(path, transparent=True, metadata={"Date": None, "Creator": None})
