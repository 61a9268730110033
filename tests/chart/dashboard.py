"""The queries of the chart's dashboard, as Grafana sends them."""

import json
from pathlib import Path
from typing import Any

DASHBOARD = json.loads((Path(__file__).parents[2] / "helm/files/dashboard.json").read_text())


def panels() -> list[dict[str, Any]]:
    """Return all panels, without the rows that group them."""
    return [panel for panel in DASHBOARD["panels"] if panel["type"] != "row"]


def expressions(rate_interval: str, span: str) -> dict[str, str]:
    """Return the queries with Grafana's variables filled in. A query's key is its panel's title and its letter.

    For example, `Requests A`. The arguments are PromQL durations; `span` is the time that the dashboard shows.
    """
    variables = {"$__rate_interval": rate_interval, "$__range": span, "$job": ".*", "$instance": ".*"}
    queries = {}
    for panel in panels():
        for target in panel["targets"]:
            expression = target["expr"]
            for variable, value in variables.items():
                expression = expression.replace(variable, value)
            queries[f"{panel['title']} {target['refId']}"] = expression
    return queries
