"""docs/how-to/from-spegel.md names only values and metrics that exist.

The page is for users of Spegel, another peer-to-peer mirror. Its table has values of Spegel's chart in the first
column. The second has the matching values of our chart, or says why there are none.
"""

import re

import pytest
import yaml

from lab.docs.chart_readme import value_at
from lab.kubernetes.helm import CHART, refusal
from tests.chart.exported_metrics import exported_metrics

PAGE = (CHART.parent / "docs/how-to/from-spegel.md").read_text()
DEFAULT_VALUES = yaml.safe_load((CHART / "values.yaml").read_text())
#: The second column also has these words in backticks: choices of a value, commands, and log levels.
NOT_VALUE_NAMES = (
    {"sidecar", "operator", "latest"}
    | {"rykte status", "pulls", "images", "explain"}
    | {"debug", "info", "warning", "error"}
)


def table_rows() -> list[tuple[str, str]]:
    """Return Spegel's cell and our cell of each row."""
    section = PAGE[PAGE.index("## Values of the chart") : PAGE.index("## Metrics")]
    rows = [line.strip("| ").split(" | ") for line in section.splitlines() if line.startswith("| `")]
    return [(spegels_cell, our_cell) for spegels_cell, our_cell in rows]


def names_in_cell(cell: str) -> list[str]:
    """Return the words in backticks. An abbreviation is expanded: after `image.tag`, `.digest` is `image.digest`."""
    names: list[str] = []
    for word in re.findall(r"`([^`]+)`", cell):
        if word.startswith("."):
            previous_group, _, _ = names[-1].rpartition(".")
            names.append(previous_group + word)
        else:
            names.append(word)
    return names


@pytest.mark.parametrize(("spegels_cell", "our_cell"), table_rows())
def test_each_of_spegels_values_has_an_existing_counterpart_or_a_reason(spegels_cell, our_cell):
    # A cell may give an example, as in `name: value`.
    our_paths = [name.partition(":")[0] for name in names_in_cell(our_cell) if name not in NOT_VALUE_NAMES]
    if our_cell.startswith("the same name"):
        our_paths += [name.partition(" (")[0] for name in names_in_cell(spegels_cell)]
    else:
        has_reason = our_cell.startswith(("none", "not needed", "always"))
        assert our_paths or has_reason, "neither a value nor a reason"

    for path in our_paths:
        value_at(DEFAULT_VALUES, path)  # raises KeyError if the chart has no such value


@pytest.mark.helm
def test_helm_refuses_each_group_of_values_that_only_spegel_has_and_names_the_page():
    spegels_paths = [name.split(".") for spegels_cell, _ in table_rows() for name in names_in_cell(spegels_cell)]
    top_level_groups = {path[0] for path in spegels_paths if path[0][0].islower()}
    service_groups = {f"service.{path[1]}" for path in spegels_paths if path[0] == "service"}  # we have `service` too
    foreign_groups = (top_level_groups - DEFAULT_VALUES.keys()) | service_groups
    assert "spegel" in foreign_groups

    error = refusal({group: {} for group in foreign_groups})

    assert error.count("docs/how-to/from-spegel.md") == len(foreign_groups), error


def test_all_metrics_on_the_page_exist():
    named = set(re.findall(r"\brykte_\w+", PAGE))

    histograms = {name.removesuffix("_count") for name in exported_metrics()}  # the page has no suffixes for them

    assert named - exported_metrics().keys() - histograms == set()
