"""The alerts and the dashboard are valid PromQL, and use only existing metrics."""

import json
import re
import shutil
import subprocess
from contextlib import closing
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import yaml

from app.doctor.diagnosis import FAULTS, Severity
from app.telemetry.metrics import Metrics
from lab.programs import program
from lab.simulation.pulls import Simulator
from lab.simulation.pulls.scenario import MB, Fault, Host, Image, Mishap, Outcome, Pull, Scenario
from tests.chart.conftest import CHART, Render, only
from tests.chart.dashboard import DASHBOARD, expressions, panels

ALERTS = CHART / "files/alerts.yaml"
_METRIC = re.compile(r"\brykte_\w+")


@cache
def exported() -> dict[str, set[str]]:
    """Return the names of all exported samples, with the names of their labels."""
    metrics = Metrics()
    metrics.register_member_counts(lambda: [("alive", 1)])
    metrics.register_gossip_refusals(lambda: {"foreign": 1})
    metrics.register_node_info(lambda: ("n1", "", "1"))
    metrics.register_registry_states(lambda: {"docker.io": "up"})
    samples: dict[str, set[str]] = {}
    for attribute in vars(metrics).values():
        if labels := getattr(attribute, "_labelnames", ()):
            attribute.labels(*labels)  # a metric with labels has no sample before one of them is used
    for family in metrics.registry.collect():
        for sample in family.samples:
            samples.setdefault(sample.name, set()).update(sample.labels)
    return samples


def alert_rules() -> list[dict[str, Any]]:
    (group,) = yaml.safe_load(ALERTS.read_text())["groups"]
    return group["rules"]


def promtool(*arguments: str | Path, cwd: Path) -> None:
    done = subprocess.run([program("promtool"), *arguments], cwd=cwd, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def unknown(expression: str) -> list[str]:
    """Return the metrics and labels in an expression that no node exports."""
    wrong = [name for name in _METRIC.findall(expression) if name not in exported()]
    for name, selector in re.findall(r"\b(rykte_\w+)\{([^}]*)\}", expression):
        labels = set(re.findall(r"(\w+)\s*(?:=|!=|=~|!~)\s*\"", selector)) - {"job", "instance"}
        wrong += sorted(labels - exported().get(name, set()))
    return wrong


EXPRESSIONS = expressions("5m", "6h") | {rule["alert"]: rule["expr"] for rule in alert_rules()}


@pytest.mark.parametrize("name", EXPRESSIONS)
def test_queries_use_existing_metrics(name):
    """The alerts and the dashboard use only existing metrics and labels. A query for any other would return no data."""
    assert _METRIC.search(EXPRESSIONS[name]) or name == "RykteNodeBlocked"  # it must work without any pod of ours
    assert unknown(EXPRESSIONS[name]) == []


def test_alerts_use_existing_findings():
    """The alerts use only existing findings of the doctor."""
    named = {
        check
        for expression in EXPRESSIONS.values()
        for checks in re.findall(r'name\s*(?:=~|!~|!=|=)\s*"([^"]+)"', expression)
        for check in checks.split("|")
    }
    assert "mirror-not-asked" in named
    assert named <= FAULTS.keys()


def test_unknown_finds_metrics_and_labels():
    """The function `unknown` finds missing metrics and labels."""
    assert unknown('rate(rykte_nothing_total[5m]) / rykte_members{state="x", colour="y"}') == [
        "rykte_nothing_total",
        "colour",
    ]


@pytest.mark.helm
def test_alerts_fire(tmp_path):
    """Prometheus accepts the file, and each alert fires when it should."""
    shutil.copy(ALERTS, tmp_path)
    shutil.copy(Path(__file__).with_name("alerts_test.yaml"), tmp_path)
    promtool("check", "rules", "alerts.yaml", cwd=tmp_path)
    promtool("test", "rules", "alerts_test.yaml", cwd=tmp_path)


_NODES = range(4)
#: An image is rolled out every 30 s. Prometheus scrapes before the first rollout, and after each.
_ROLLOUTS_S = 5, 35, 65, 95
_SCRAPES_S = 1, 30, 60, 90, 120


def _waits(outcome: Outcome) -> list[dict[str, str]]:
    """Return the counts of each mirror's waits as promtool's series. The last value stays for an hour."""
    series: dict[str, list[str]] = {}
    for (at_s, node), documents in outcome.inspected.items():
        for name, value in re.findall(
            r"^(rykte_herd_wait_seconds_count{.*)} (\S+)", documents["metrics"], re.MULTILINE
        ):
            values = series.setdefault(f'{name},job="rykte",instance="{node}"}}', ["_"] * len(_SCRAPES_S))
            values[_SCRAPES_S.index(at_s)] = value
    return [{"series": name, "values": " ".join(values) + "x60"} for name, values in series.items()]


@pytest.mark.helm
@pytest.mark.parametrize(
    ("trouble", "fires"),
    [
        ({"damages_herd_messages": True}, True),
        ({"faults": [Fault(Mishap.RESTART, _ROLLOUTS_S[node] + 0.3, 3, node) for node in _NODES]}, False),
        ({"faults": [Fault(Mishap.CUT, _ROLLOUTS_S[0] + 0.3, 120)]}, False),
    ],
    ids=["coordinators refuse", "rolling restart", "lost node"],
)
def test_alert_for_shared_downloads(tmp_path: Path, trouble: dict[str, Any], fires: bool) -> None:
    """With the metrics of simulated mirrors, the alert fires if coordinators refuse them, but not for usual faults."""
    images = [Image(f"app{at_s}", [3 * MB, 2 * MB, 1000]) for at_s in _ROLLOUTS_S]
    pulls = [Pull(node, f"app{at_s}", at_s) for at_s in _ROLLOUTS_S for node in _NODES]
    with closing(Simulator()) as simulator:
        scenario = Scenario([Host()] * len(_NODES), images, pulls, uplink=5 * MB, looks_s=_SCRAPES_S, **trouble)
        outcome = simulator.run(scenario)
    assert not outcome.errors
    print(*(series := _waits(outcome)), sep="\n")  # pytest shows it if the test fails
    expected = {
        "sum(increase(rykte_herd_wait_seconds_count[1h])) > bool 30": 1,
        'count(ALERTS{alertname="RykteDownloadsNotShared", alertstate="firing"}) or vector(0)': fires,
    }
    checks = [
        {"expr": query, "eval_time": "40m", "exp_samples": [{"labels": "{}", "value": int(value)}]}
        for query, value in expected.items()
    ]
    test = {"interval": "1m", "input_series": series, "promql_expr_test": checks}
    (tmp_path / "test.yaml").write_text(yaml.safe_dump({"rule_files": [str(ALERTS)], "tests": [test]}))
    promtool("test", "rules", "test.yaml", cwd=tmp_path)


def test_alerts_are_tested_and_documented():
    """Each alert is tested, and has a runbook, a severity, a summary and a description."""
    tested = Path(__file__).with_name("alerts_test.yaml").read_text()
    page = (CHART.parent / "docs/how-to/runbooks.md").read_text()
    assert re.findall(r"^## (\w+)\n\n\w", page, re.MULTILINE) == [rule["alert"] for rule in alert_rules()]
    for rule in alert_rules():
        assert rule["alert"] in tested
        assert rule["labels"]["severity"] in ("warning", "critical")
        assert rule["annotations"].keys() == {"summary", "description"}


@pytest.mark.helm
def test_dashboard_queries_are_valid(tmp_path):
    """The dashboard's queries are valid. promtool checks them as recording rules."""
    rules = [
        {"record": f"panel:{number}", "expr": text} for number, text in enumerate(expressions("5m", "6h").values())
    ]
    (tmp_path / "panels.yaml").write_text(yaml.safe_dump({"groups": [{"name": "panels", "rules": rules}]}))
    promtool("check", "rules", "panels.yaml", cwd=tmp_path)


def test_dashboard_panels():
    """Each panel uses the selected data source and has a description. No panels overlap."""
    names = {each["name"] for each in DASHBOARD["templating"]["list"]}
    used = set(re.findall(r"\$\{?(\w+)\}?", json.dumps(DASHBOARD))) - {"__rate_interval", "__range", "__all"}
    assert used == names
    taken: set[tuple[int, int]] = set()
    for panel in DASHBOARD["panels"]:
        place = panel["gridPos"]
        cells = {(place["x"] + x, place["y"] + y) for x in range(place["w"]) for y in range(place["h"])}
        assert not cells & taken
        assert max(x for x, _ in cells) < 24
        taken |= cells
    for panel in panels():
        assert panel["description"]
        assert panel["datasource"]["uid"] == "${datasource}"
        assert all(target["datasource"]["uid"] == "${datasource}" for target in panel["targets"])
    assert len({panel["id"] for panel in DASHBOARD["panels"]}) == len(DASHBOARD["panels"])


def test_stat_panels_have_thresholds():
    """Each number has its own colours. By default, Grafana shows numbers from 80 on in red, and others in green."""
    stats = {panel["title"]: panel["fieldConfig"]["defaults"] for panel in panels() if panel["type"] == "stat"}
    steps = {title: [(it["value"], it["color"]) for it in each["thresholds"]["steps"]] for title, each in stats.items()}
    assert next(iter(steps)) == "Traffic saved"
    assert steps["Traffic saved"][-1][1] == "green"
    assert steps["Nodes with a finding"] == [(None, "green"), (1, "orange")]


def test_notices_are_no_faults():
    """Neither the alert nor the dashboard counts a notice of the doctor as a fault."""
    notices = {name for name, fault in FAULTS.items() if fault.severity is Severity.NOTICE}
    for name in ("RykteDoctorFinding", "Nodes with a finding A", "Nodes by name B"):
        (excluded,) = re.findall(r'name!~"([^"]+)"', EXPRESSIONS[name])
        assert notices <= set(excluded.split("|"))


def test_chart_contains_alerts_and_dashboard(render: Render) -> None:
    """The chart's objects contain the dashboard, and the alerts with the additional labels."""
    common = {"prometheusRule.enabled": True, "prometheusRule.alertLabels": {"team": "x"}}
    objects = render({**common, "grafanaDashboard.enabled": True})
    (group,) = only(objects, "PrometheusRule")["spec"]["groups"]
    wanted = [{**rule, "labels": {**rule["labels"], "team": "x"}} for rule in alert_rules()]
    assert group["rules"] == wanted
    assert json.loads(only(objects, "ConfigMap", "-dashboard")["data"]["rykte.json"]) == DASHBOARD
    operator = {"grafanaDashboard.mode": "operator", "grafanaDashboard.operator.instanceSelector": {"a": "b"}}
    dashboard = only(render({"grafanaDashboard.enabled": True, **operator}), "GrafanaDashboard", "-dashboard")
    assert json.loads(dashboard["spec"]["json"]) == DASHBOARD
    assert dashboard["spec"]["instanceSelector"] == {"matchLabels": {"a": "b"}}
