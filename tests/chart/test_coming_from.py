"""docs/how-to/from-spegel.md names only existing values and metrics."""

import re

import pytest
import yaml

from lab.docs.chart_readme import at
from lab.kubernetes.helm import refusal
from tests.chart.conftest import CHART
from tests.chart.test_monitoring import exported

PAGE = (CHART.parent / "docs/how-to/from-spegel.md").read_text()
VALUES = yaml.safe_load((CHART / "values.yaml").read_text())
_WORDS = re.compile(r"`([^`]+)`")
#: Words in the table's second column that look like values of the chart, but are none.
_OTHER = {"sidecar", "operator", "latest", "rykte status", "pulls", "images", "explain"}
_OTHER |= {"debug", "info", "warning", "error"}


def rows() -> list[tuple[str, str]]:
    """Return both columns of the table of values."""
    table = PAGE[PAGE.index("## Values of the chart") : PAGE.index("## Metrics")]
    lines = [line.strip("| ").split(" | ") for line in table.splitlines() if line.startswith("| `")]
    return [(theirs, ours) for theirs, ours in lines]


def named(text: str) -> list[str]:
    """Return the names of the values in a cell. `.name` stands for a value in the same group as the one before."""
    found: list[str] = []
    for word in _WORDS.findall(text):
        found.append(found[-1].rpartition(".")[0] + word if word.startswith(".") else word)
    return found


@pytest.mark.parametrize(("theirs", "ours"), rows())
def test_named_values_exist(theirs, ours):
    """Each of Spegel's values has an existing value of this chart, or a reason why there is none."""
    names = [name.partition(":")[0] for name in named(ours) if name not in _OTHER]
    if ours.startswith("the same name"):
        names += [re.sub(r" \(.*", "", name) for name in named(theirs)]
    else:
        assert names or ours.startswith(("none", "not needed", "always")), "neither a value nor a reason"
    for name in names:
        at(VALUES, name.split("."))


@pytest.mark.helm
def test_refusals_name_the_page():
    """If a group of values exists only in Spegel's chart, Helm refuses it, and names the page."""
    paths = [name.split(".") for theirs, _ in rows() for name in named(theirs)]
    groups = {path[0] for path in paths if path[0][0].islower()} - VALUES.keys()
    groups |= {f"service.{path[1]}" for path in paths if path[0] == "service"}
    message = refusal({name: {} for name in groups})
    assert "spegel" in groups
    assert message.count("docs/how-to/from-spegel.md") == len(groups), message


def test_node_port_is_not_spegels():
    """Both charts are installed during a migration, and Kubernetes gives a NodePort to only one Service."""
    assert VALUES["access"]["nodePort"] not in {30020, 30021}


def test_named_metrics_exist():
    """All metrics on the page exist."""
    names = re.findall(r"\brykte_\w+", PAGE)
    assert {name for name in names if name not in exported() and f"{name}_count" not in exported()} == set()
