"""Turns the results into the table of the comparison, with the conditions of the measurements. Pure.

The results have a record for each case. It has the `title`, the `image`, the names of the `figures` to show, the
`conditions`, the share of the CPUs that was `busy` in the pauses of each run, and the `runs` of each candidate. If
Rykte's runs were repeated without the others, `rykte_alone` has their `conditions` and `busy`.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from statistics import mean, median
from typing import Any

from lab.docs.formatting import formatted

Record = Mapping[str, Any]
Runs = Sequence[Mapping[str, Any]]
FIGURES = {
    "seconds": "seconds",
    "first_s": "seconds of the first node",
    "further_s": "seconds of a further node",
    "copies": "copies from the registry",
    "cpu_s": "CPU seconds of the mirrors",
    "memory_mb": "MB of memory on each node",
    "central_memory_mb": "MB of memory of all central parts",
    "disk_mb": "MB of extra disk on each node",
    "central_disk_mb": "MB of disk of all central parts",
}
BEGIN, END = "<!-- `make bench NAME=peers` writes from here -->\n", "<!-- to here -->\n"
#: If other programs use more than this share of the CPUs, times say little.
_MAX_BUSY = 0.3


def number(value: float) -> str:
    return f"{value:.{2 if value < 10 else 1 if value < 100 else 0}f}"


def values(runs: Runs, figure: str) -> list[float]:
    """Return the figure of each run that has it."""
    return [run[figure] for run in runs if figure in run]


def remarks(runs: Runs) -> list[str]:
    """Return the remarks of these runs. One that not all runs have says how many have it."""
    counts = Counter(run["remark"] for run in runs if "remark" in run)
    return [text if count == len(runs) else f"{text} in {count} of {len(runs)} runs" for text, count in counts.items()]


def sample(record: Record) -> str:
    """Return the number of runs, and a warning if the machine was busy."""
    runs, busy = len(record["busy"]), mean(record["busy"])
    warning = " on a busy machine, so the times say little" if busy > _MAX_BUSY else ""
    return f"{runs} run{'s' * (runs > 1)}{warning}"


def with_table(page: str, results: Mapping[str, Record]) -> str:
    """Return the page with the table of these results between its marks."""
    names = list(dict.fromkeys(name for record in results.values() for name in record["runs"]))
    rows = [["Case", "Figure", *names], ["---"] * (2 + len(names))]
    conditions: dict[str, list[str]] = {}
    for case, record in results.items():
        note = f"{sample(record)}. {record['conditions']}"
        if later := record.get("rykte_alone"):
            note += (
                f" Rykte's figures are from a later measurement of Rykte alone: {sample(later)}. {later['conditions']}"
            )
        conditions.setdefault(note, []).append(f"`{case}`")
        for index, figure in enumerate(record["figures"] or [""]):
            cells = [_cell(record["runs"].get(name), figure, with_remarks=not index) for name in names]
            title = f"`{case}`: {record['title']} ({record['image']})"
            rows.append(["" if index else title, FIGURES.get(figure, ""), *cells])
    lines = [f"| {' | '.join(row)} |" for row in rows]
    notes = [f"- {', '.join(cases)}: {text}" for text, cases in conditions.items()]
    return formatted(page[: page.index(BEGIN)] + "\n".join([BEGIN, *lines, "", *notes, "", page[page.index(END) :]]))


def _cell(runs: Runs | None, figure: str, *, with_remarks: bool) -> str:
    if runs is None:
        return "not measured"
    parts = []
    if found := values(runs, figure):
        low, high = number(min(found)), number(max(found))
        parts.append(number(median(found)) + (f" ({low} to {high})" if low != high else ""))
    return "; ".join(parts + (remarks(runs) if with_remarks else [])) or "–"
