"""A real Prometheus evaluates the dashboard's queries and the alerts with data from the lab."""

import json
import math
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from lab.nodes.http import ask
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab
from lab.nodes.process import Process
from lab.waiting import wait_until, wait_until_equal
from tests.chart.dashboard import expressions

PORT = 9099
_ALERTS = Path(__file__).parents[2] / "helm/files/alerts.yaml"
_CONFIG = """\
global: {{scrape_interval: 1s, scrape_timeout: 1s, evaluation_interval: 1s}}
rule_files: [{alerts}]
scrape_configs:
  - job_name: rykte
    static_configs: [{{targets: [{targets}]}}]
"""


class Prometheus:
    """Debian's Prometheus on the registry's host. It scrapes every node each second."""

    def __init__(self, lab: Lab, home: Path, hosts: Path) -> None:
        targets = ", ".join(f"'{node.namespace.address}:7951'" for node in lab.nodes.values())
        (home / "prometheus.yml").write_text(_CONFIG.format(alerts=_ALERTS, targets=targets))
        self._namespace = lab.upstream.namespace
        flags = [f"--config.file={home}/prometheus.yml", f"--storage.tsdb.path={home}/data"]
        command = ["prometheus", *flags, f"--web.listen-address=127.0.0.1:{PORT}"]
        self.process = Process(command, self._namespace, hosts, home / "prometheus.log")

    def api(self, question: str) -> Any:
        """Return the data of `/api/v1/<question>`. Raises `AssertionError` if it refuses the query."""
        answer = json.loads(ask(self._namespace, PORT, "GET", f"/api/v1/{question}").body)
        assert answer["status"] == "success", answer
        return answer["data"]

    def values(self, expression: str) -> list[float]:
        """Return the current numbers of a query, without NaN."""
        found = (float(each["value"][1]) for each in self.api(f"query?query={quote(expression)}")["result"])
        return [value for value in found if not math.isnan(value)]

    def total(self, title: str) -> float:
        """Return the sum of a panel's query. A rate becomes the exact increase, since Prometheus would extrapolate."""
        query = expressions("1h", "1h")[title]
        return sum(self.values(re.sub(r"(?:rate|increase)\(([^()]+)\[1h]\)", r"(\1 - min_over_time(\1[1h]))", query)))

    def has_scraped(self) -> bool:
        try:
            is_ready = ask(self._namespace, PORT, "GET", "/-/ready").status == 200
            return is_ready and len(self.values("up == 1")) == 3
        except OSError:
            return False


@pytest.fixture
def prometheus(shared_lab: Lab, tmp_path: Path) -> Iterator[Prometheus]:
    """A Prometheus that has scraped all three mirrors."""
    shared_lab.heal()
    shared_lab.start_mirrors()
    prometheus = Prometheus(shared_lab, tmp_path, Path("/etc/hosts"))
    prometheus.process.start()
    try:
        wait_until(f"Prometheus has scraped all: {prometheus.process.tail()}", prometheus.has_scraped, timeout_s=30)
        yield prometheus
    finally:
        prometheus.process.stop()
        shared_lab.upstream.namespace.full_speed()


@pytest.mark.containerd("containerd-2")
def test_every_panel_has_data_and_every_alert_can_be_evaluated(shared_lab: Lab, prometheus: Prometheus):
    """After some pulls and a node that has left, each query has data and the true value, and no alert fires."""
    first, second, third = (shared_lab.nodes[name] for name in ("n1", "n2", "n3"))
    image = Image.of("panel", 1000, 5 * MEBIBYTE)
    shared_lab.upstream.push(image, "team/app", "v1")
    earlier = len(shared_lab.upstream.requests())
    shared_lab.upstream.namespace.slow_down(20)  # so that the nodes share the running download
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda node: node.pull("team/app:v1"), (first, second, third)))
    downloads = [
        each for each in shared_lab.upstream.requests()[earlier:] if each.method == "GET" and "sha256:" in each.path
    ]
    truth = true_values(len(downloads), sum(each.sent_bytes for each in downloads))

    def all_are_true() -> bool:
        if wrong := {
            title: (shown, value) for title, value in truth.items() if (shown := prometheus.total(title)) != value
        }:
            raise LookupError(wrong)
        return True

    wait_until("the panels show the true values", all_are_true, timeout_s=30)
    # All series began at 0, so `increase` sees the very first requests.
    pulled = f'sum(increase(rykte_mirror_requests_total{{source="peer"}}[1h])) >= {second_hand(shared_lab)}'
    wait_until("the pulls are scraped", lambda: prometheus.values(pulled))
    # Nodes that pull together may get each part from a running download. Then no search has found a holder yet.
    second.containerd.ctr("content", "remove", layer := image.layers[0].digest)
    found = partial(second.rykte.sample, "rykte_resolve_duration_seconds_count", outcome="hit")
    wait_until("n2 finds a holder", lambda: second.rykte.registry("HEAD", f"team/app/blobs/{layer}") and found())
    third.rykte.stop()
    without_data = expressions("1h", "1h")

    def all_have_data() -> bool:
        for title, query in list(without_data.items()):
            if prometheus.values(query):
                del without_data[title]
        if without_data:
            raise LookupError(list(without_data))
        return True

    wait_until("all panels have data", all_have_data, timeout_s=20)

    def names() -> set[str]:
        states = prometheus.api(f"query?query={quote(expressions('1h', '1h')['Nodes by name A'])}")["result"]
        return {each["metric"]["node"] for each in states}

    wait_until_equal("the panel names all nodes", lambda: names(), {"n1", "n2", "n3"}, timeout_s=20)

    def down() -> set[str]:
        labels = [alert["labels"] for alert in prometheus.api("alerts")["alerts"]]
        return {each.get("node", "") for each in labels if each["alertname"] == "RykteMirrorDown"}

    wait_until_equal("the alert for n3 is pending", lambda: down(), {"n3"}, timeout_s=20)
    assert (prometheus.total("Mirrors A"), prometheus.total("Mirrors down A")) == (2, 1)

    def rules() -> list[Any]:
        return [rule for group in prometheus.api("rules")["groups"] for rule in group["rules"]]

    wait_until("all alerts were evaluated", lambda: all(rule["health"] != "unknown" for rule in rules()), timeout_s=20)
    assert [rule["name"] for rule in rules() if rule["health"] != "ok"] == []
    assert len(rules()) == _ALERTS.read_text().count("- alert:")
    # no alert is firing, because node n3 has only just left and the two others are healthy
    assert [alert for alert in prometheus.api("alerts")["alerts"] if alert["state"] == "firing"] == []


@pytest.mark.containerd("containerd-2")
def test_unused_mirror_raises_an_alert(shared_lab: Lab, prometheus: Prometheus):
    """If a mirror starts without hosts.toml files, the doctor reports it, and Prometheus has an alert for the node."""
    node = shared_lab.nodes["n2"]
    files = {file: file.read_bytes() for file in node.containerd.certs.glob("*/hosts.toml")}
    try:
        for file in files:
            file.unlink()
        node.rykte.stop()
        node.rykte.start()

        def alerts() -> set[tuple[str, str, str]]:
            labels = [alert["labels"] for alert in prometheus.api("alerts")["alerts"]]
            return {(each["alertname"], each["instance"], each.get("name", "")) for each in labels}

        wanted = {
            ("RykteNotAsked", f"{node.namespace.address}:7951", "mirror-not-asked"),
            ("RykteDoctorFinding", f"{node.namespace.address}:7951", "hosts-missing"),
        }
        wait_until("the alerts are pending", lambda: wanted <= alerts(), timeout_s=60)
        (found,) = (
            query for title, query in expressions("1m", "5m").items() if title.startswith("Nodes with a finding")
        )
        wait_until_equal("the dashboard shows the node", lambda: prometheus.values(found), [1])
    finally:
        for file, content in files.items():
            file.write_bytes(content)


def true_values(downloads: int, from_registry: int) -> dict[str, object]:
    """Return what the panels must show, by the registry's log. Three nodes have pulled 5 MiB in four parts."""
    from_peers = 15 * MEBIBYTE - from_registry
    about = partial(pytest.approx, abs=MEBIBYTE / 2)
    rows = (
        (pytest.approx(from_peers / (15 * MEBIBYTE), abs=0.05), "Traffic saved A"),
        (pytest.approx(1 - downloads / 12, abs=0.1), "Found at peers A"),
        (about(from_peers), "From peers A", "Pulled bytes A", "Nodes by name C", "Bytes sent A"),
        (about(from_registry), "From registries A", "Pulled bytes B", "Nodes by name D"),
        (3, "Mirrors A", "Nodes by name A", "Pulls A", "Members A", "Members B"),
        (2, "Filters A", "Filters B"),
        (0, "Mirrors down A", "Registries down A", "Registry outages A", "Registry outages B", "Across zones A"),
        (0, "Pulls B", "Unused mirrors A", "Uploads A", "Gossip refused A", "Damaged content A", "Damaged content C"),
    )
    return {title: value for value, *titles in rows for title in titles}


def second_hand(lab: Lab) -> float:
    """Return how many requests all nodes served from peers."""
    return sum(node.rykte.sample("rykte_mirror_requests_total", source="peer") for node in lab.nodes.values())
