"""Turns the results into the table of the comparison, with the conditions of the measurements.

A *case* is one situation, and a *candidate* is one of the compared mirrors. The results have a record for each case:

  title, image   texts for the first column
  figures        the names of the figures that the table shows, such as `seconds`
  runs           for each candidate a list, with the figures of each repetition
  conditions     a sentence with the date, the machine and the versions
  busy           for each repetition, the share of the CPUs that other programs have used
  rykte_alone    only if Rykte was measured again without the others: `conditions` and `busy` of that measurement
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from statistics import mean, median
from typing import Any

from lab.docs.formatting import formatted

Record = Mapping[str, Any]
#: One candidate's results in one case: for each run its figures by name, and perhaps a `remark`.
Runs = Sequence[Mapping[str, Any]]
#: How the table names each figure.
_FIGURE_TITLES = {
    "seconds": "seconds",
    "first_s": "seconds of the first node",
    "further_s": "seconds of a further node",
    "new_s": "seconds for new images",
    "held_s": "seconds if another node has them, and the registry is slow",
    "copies": "copies from the registry",
    "cpu_s": "CPU seconds of the mirrors",
    "memory_mb": "MB of memory on each node",
    "central_memory_mb": "MB of memory of all central parts",
    "disk_mb": "MB of extra disk on each node",
    "central_disk_mb": "MB of disk of all central parts",
}
#: The marks in the page, between which the table stands.
BEGIN = "<!-- `make bench NAME=peers` writes from here -->\n"
END = "<!-- to here -->\n"
#: If other programs use more than this share of the CPUs, times say little.
_MAX_BUSY_SHARE = 0.3


def figure_values(runs: Runs, figure: str) -> list[float]:
    """Return the figure of each run that has it."""
    return [run[figure] for run in runs if figure in run]


def format_remarks(runs: Runs) -> list[str]:
    """Return the remarks of these runs. If only some runs have a remark, its text says how many."""
    counts = Counter(run["remark"] for run in runs if "remark" in run)
    return [text if count == len(runs) else f"{text} in {count} of {len(runs)} runs" for text, count in counts.items()]


def describe_runs(record: Record) -> str:
    """Return the number of runs, and a warning if the machine was busy."""
    run_count = len(record["busy"])
    text = f"{run_count} runs" if run_count > 1 else f"{run_count} run"
    if mean(record["busy"]) > _MAX_BUSY_SHARE:
        text += " on a busy machine, so the times say little"
    return text


def with_table(page: str, results: Mapping[str, Record]) -> str:
    """Return the page with the table of these results between its marks, and their conditions below the table."""
    text_before = page[: page.index(BEGIN)]
    text_after = page[page.index(END) :]
    table_lines = [f"| {' | '.join(row)} |" for row in _table_rows(results)]
    return formatted(text_before + "\n".join([BEGIN, *table_lines, "", *_condition_notes(results), "", text_after]))


def _table_rows(results: Mapping[str, Record]) -> Iterator[list[str]]:
    """Yield the heading, and a row for each figure of each case. Each candidate has a column."""
    candidates = list(dict.fromkeys(name for record in results.values() for name in record["runs"]))
    heading = ["Case", "Figure", *candidates]
    yield heading
    yield ["---"] * len(heading)

    for case, record in results.items():
        # A case without figures still needs a row for its remarks.
        for index, figure in enumerate(record["figures"] or [""]):
            is_first_row = index == 0
            title = f"`{case}`: {record['title']} ({record['image']})" if is_first_row else ""
            cells = [_format_cell(record["runs"].get(name), figure, with_remarks=is_first_row) for name in candidates]
            yield [title, _FIGURE_TITLES.get(figure, ""), *cells]


def _condition_notes(results: Mapping[str, Record]) -> list[str]:
    """Return the items of a Markdown list. Cases that were measured under the same conditions share an item."""
    cases_by_note: dict[str, list[str]] = {}
    for case, record in results.items():
        note = f"{describe_runs(record)}. {record['conditions']}"
        later = record.get("rykte_alone")
        if later:
            note += " Rykte's figures are from a later measurement of Rykte alone: "
            note += f"{describe_runs(later)}. {later['conditions']}"
        cases_by_note.setdefault(note, []).append(f"`{case}`")
    return [f"- {', '.join(cases)}: {note}" for note, cases in cases_by_note.items()]


def _format_cell(runs: Runs | None, figure: str, *, with_remarks: bool) -> str:
    if runs is None:
        return ""

    parts = []
    values = figure_values(runs, figure)
    if values:
        parts.append(_format_median_and_range(values))
    if with_remarks:
        parts += format_remarks(runs)
    return "; ".join(parts) or "–"


def _format_median_and_range(values: Sequence[float]) -> str:
    middle = _format_number(median(values))
    lowest = _format_number(min(values))
    highest = _format_number(max(values))
    return middle if lowest == highest else f"{middle} ({lowest} to {highest})"


def _format_number(value: float) -> str:
    """Return about three digits, such as 1.23, 12.3 or 123."""
    if value < 10:
        return f"{value:.2f}"
    if value < 100:
        return f"{value:.1f}"
    return f"{value:.0f}"
