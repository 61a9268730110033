"""Checks the table of outages in docs/explanation/tags.md, with real pods and the chart on a cluster with two nodes.

When a registry fails, the mirror can give containerd an image that another node has. But it must not override a
registry that refuses a pull on purpose. The table says where that line is. A row is an *incident* of a registry, such
as a 503 for everybody, and a column is a setting of the chart. A cell says what becomes of a new pod: it "starts", it
starts "on retry", it "fails", and so on. The test reads its expected results from these cells.

The node `HOLDER` pulls all images while the registries work. Then the incidents begin, and the node `PULLER` runs one
pod for each cell. Each incident has a registry of its own, so all of them happen at once.

All tags move when the incidents begin. So a pod that starts with the old image has got it from the holder, and not from
a registry that works by mistake.
"""

import re
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import pytest

from lab.built_image import build_image
from lab.docs.blocks import ROOT
from lab.kubernetes.cluster import DEFAULT_NAMESPACE, Cluster
from lab.kubernetes.disk import EKS
from lab.kubernetes.node import Node
from lab.kubernetes.release import Release
from lab.nodes import leftovers
from lab.nodes.cri import Call
from lab.nodes.upstream import LOGIN
from lab.waiting import wait_until
from tests.e2e.certs_dirs import wait_for_hosts_toml
from tests.e2e.incident_registry import LOOPBACK_HOSTS, Incident, IncidentRegistry, create_certificates
from tests.e2e.workloads import create_pull_secret, running_digest
from tests.integration.scripted import HANG

pytestmark = pytest.mark.timeout(900)  # includes the cluster, the image and the install

HOLDER = "n1"
PULLER = "n2"

#: Each registry has one repository for each column. `CHART_VALUES` applies the column's setting to that repository:
#: `staleTags` allows an old image after more kinds of failure, and `immutableTags` declares that a tag never moves.
REPOSITORY_BY_COLUMN = {"Default": "default", "`staleTags`": "stale", "`immutableTags`": "immutable"}
CHART_VALUES = {"staleTags": "/stale:", "immutableTags": "/immutable:"}
#: The puller pulls this from each registry in advance, since a node's first pull from a registry costs an attempt.
WARM_UP_REPOSITORY = "other"

#: A pod "fails" after this many attempts. That is one more than a pod needs that starts "on retry".
MAX_ATTEMPTS = 3
#: For this long, Go's resolver goes on using an /etc/hosts that has changed.
HOSTS_CACHE_S = 5
FIRST_REGISTRY_PORT = 6000

#: The keys are the first cells of the table's rows, word for word. By default, an incident's registry is private, and
#: the pod has the right secret. `status_behind_login` is what a client gets after it has logged in. Each failed attempt
#: of the pod must match `error_pattern`.
INCIDENTS_BY_ROW = {
    "The registry or its token service (which checks logins) responds 5xx to everybody": [
        Incident("server-error", status=503),
        Incident("token-error", token_status=502),
    ],
    "No connection, no DNS record, or an expired certificate": [
        Incident("no-connection", is_listening=False),
        Incident("no-record", has_dns_record=False),
        Incident("expired", certificate="expired"),
    ],
    "The login works, and then the registry responds 5xx (conditions)": [
        Incident("error-behind-login", status_behind_login=500)
    ],
    "The registry hangs, with containerd 2.3 or later": [Incident("hang", status=HANG)],
    "The same, but only behind its login": [Incident("hang-behind-login", status_behind_login=HANG)],
    "A rate limit that responds 429 (not 503), a deleted tag (404), or an unknown CA": [
        Incident("rate-limit", status=429, error_pattern="429 Too Many Requests"),
        Incident("deleted", status_behind_login=404, error_pattern="not found"),
        Incident("unknown-ca", certificate="self-signed", error_pattern="unknown authority"),
    ],
    "A public registry responds 403 to one node's address": [
        Incident("blocked", status=403, is_public=True, pod_login="", error_pattern="403 Forbidden")
    ],
    "The node's credential provider fails too, as on a new node while ECR's token API is down, so the pod has no "
    "secret": [Incident("no-provider", status_behind_login=500, pod_login="", error_pattern="pull access denied")],
    "The registry wrongly refuses good secrets, which also costs their grants": [
        Incident("good-secret", token_status=401, error_pattern="401 Unauthorized")
    ],
    "Any outage of a registry that is named `localhost` or `127.0.0.1`, as with Zarf": [
        # The mirror does not check such a registry, so its part of the pod's error can't name the cause.
        Incident(host, is_listening=False, error_pattern=f"fell back to {host}")
        for host in LOOPBACK_HOSTS
    ],
    "No incident: the pod's secret is wrong or revoked": [
        Incident("wrong-secret", pod_login="puller:wrong", error_pattern="401 Unauthorized")
    ],
    "No incident: the pod has no secret for a private image": [
        Incident("no-secret", pod_login="", error_pattern="pull access denied")
    ],
    "No incident: the tag has moved": [Incident("moved")],
}
#: The cells of the row that the cluster's containerd can't show. tests/simulation/test_outages.py covers it.
SIMULATED_ROWS = {
    "The registry hangs, with an older containerd": ["hangs for 5 min or more", "hangs for 5 min or more", "starts"]
}
#: The table's other words for an outcome. All tags have moved, so a pod that "starts" always has the old image.
SYNONYMS = {
    "refused": "fails",
    "refused (conditions)": "fails",
    "only with a pool's grant": "fails",  # the holder pulls with a secret, which earns none
    "old image": "starts",
}


# --- The table in the docs


def read_table() -> dict[str, list[str]]:
    """Return the table as {first cell: [other cells]}, including its header, and without links and emphasis."""
    page = (ROOT / "docs/explanation/tags.md").read_text()
    section = page.partition("\n## Outages\n")[2].partition("\n## ")[0]
    without_links = re.sub(r"\[(.*?)]\(.*?\)", r"\1", section)
    plain_text = without_links.replace("*", "")

    (table,) = re.findall(r"(?:^\|.*\n)+", plain_text, re.MULTILINE)
    header, _rule, *rows = (line.strip("| ").split(" | ") for line in table.splitlines())
    return {first_cell: other_cells for first_cell, *other_cells in (header, *rows)}


def test_this_file_covers_each_row_and_column_of_the_table() -> None:
    """So nobody can add a promise to the table without a test."""
    table = read_table()

    assert table.pop("Incident") == list(REPOSITORY_BY_COLUMN)
    assert table.keys() == INCIDENTS_BY_ROW.keys() | SIMULATED_ROWS.keys()
    assert {row: table[row] for row in SIMULATED_ROWS} == SIMULATED_ROWS


# --- Before the incidents: all registries work, and the holder pulls the images


def set_resolvable_registries(cluster: Cluster, registries: list[IncidentRegistry]) -> None:
    """Write just these registries into each node's /etc/hosts. The DNS server knows none of them."""
    address = cluster.system.namespace.address
    records = [f"{address} {registry.host}\n" for registry in registries if not registry.is_on_loopback]
    for node in cluster.nodes.values():
        (node.root / "etc/hosts").write_text("".join(["127.0.0.1 localhost\n", *records]))
    time.sleep(HOSTS_CACHE_S)


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    # By default, the kubelet fails an attempt by itself if more than ten pulls begin at once.
    settings = replace(EKS, kubelet={**EKS.kubelet, "registryPullQPS": 0})
    with Cluster((HOLDER, PULLER), settings) as cluster:
        yield cluster
    assert leftovers.remains(cluster.name) == {}  # the cluster has left nothing on this machine


@pytest.fixture
def registries(cluster: Cluster) -> Iterator[list[IncidentRegistry]]:
    """A registry for each incident. They all still work, and the nodes can resolve their names."""
    certificates = cluster.directory / "certificates"
    create_certificates(certificates, authority=cluster.system.certificate, authority_key=cluster.system.key)
    incidents = [incident for row in INCIDENTS_BY_ROW.values() for incident in row]
    repositories = [*REPOSITORY_BY_COLUMN.values(), WARM_UP_REPOSITORY]
    registries = [
        IncidentRegistry(incident, port, repositories, certificates)
        for port, incident in enumerate(incidents, FIRST_REGISTRY_PORT)
    ]

    try:
        for registry in registries:
            if registry.is_on_loopback:
                for node in cluster.nodes.values():
                    registry.listen_in(node.namespace)
            else:
                registry.listen_in(cluster.system.namespace)
        set_resolvable_registries(cluster, registries)
        yield registries
    finally:
        for registry in registries:
            registry.stop()


def pull_with_login(node: Node, image: str) -> None:
    timeout_s = 180
    outcome = Call(node.socket, "PullImage", image, timeout_s, LOGIN).outcome()
    assert outcome.ok, f"{node.name}: {image}: {outcome}"


def pull_before_the_incidents(cluster: Cluster, rykte: Release, registries: list[IncidentRegistry]) -> None:
    """Give the holder the images of all cells, and let the puller get to know each registry."""
    puller = cluster.nodes[PULLER]
    for registry in registries:
        pull_with_login(puller, registry.tag_of(WARM_UP_REPOSITORY))

    images = [registry.tag_of(repository) for registry in registries for repository in REPOSITORY_BY_COLUMN.values()]
    for image in images:
        pull_with_login(cluster.nodes[HOLDER], image)

    rykte.wait_until_holder_is_known(PULLER, images[-1])  # the news of the last image arrives last
    for registry in registries:
        if not registry.is_on_loopback:
            wait_for_hosts_toml(puller, registry.name, timeout_s=60)


# --- During the incidents: a pod for each cell, whose events show what has become of it


def pod_name(registry: IncidentRegistry, repository: str) -> str:
    return f"{registry.incident.name}-{repository}"


def read_events(cluster: Cluster, pod: str, reason: str) -> list[dict[str, Any]]:
    return cluster.api.items(f"{DEFAULT_NAMESPACE}/events?fieldSelector=involvedObject.name={pod},reason={reason}")


def start_a_pod_for_each_column(cluster: Cluster, registry: IncidentRegistry) -> None:
    incident = registry.incident
    secrets = []
    if incident.pod_login:
        secrets = create_pull_secret(cluster, incident.name, registry.name, incident.pod_login)

    # A network and a volume for each pod would only take time.
    spec = {"imagePullSecrets": secrets, "hostNetwork": True, "automountServiceAccountToken": False}
    for repository in REPOSITORY_BY_COLUMN.values():
        cluster.run_pod(pod_name(registry, repository), PULLER, registry.tag_of(repository), **spec)

    # If the pods of all incidents started at once, they would overload the machine. containerd has only 200 ms to
    # connect to the mirror, and a pod could lose an attempt by that.
    for repository in REPOSITORY_BY_COLUMN.values():
        pod = pod_name(registry, repository)
        wait_until(f"the kubelet pulls the image of {pod}", partial(read_events, cluster, pod, "Pulling"), timeout_s=60)


@dataclass(frozen=True, slots=True)
class PullHistory:
    """What the kubelet has reported about a pod's image so far."""

    successes: list[str]
    errors: list[str]
    #: This can be more than there are `errors`, because one event stands for all attempts with the same message.
    failed_attempts: int

    def is_final(self) -> bool:
        return bool(self.successes) or self.failed_attempts >= MAX_ATTEMPTS


def read_pull_history(cluster: Cluster, pod: str) -> PullHistory:
    # The kubelet reports events in order. So we read the success first, after which no failure is still on its way.
    successes = read_events(cluster, pod, "Pulled")
    failures = [event for event in read_events(cluster, pod, "Failed") if event["message"].startswith("Failed to pull")]
    return PullHistory(
        successes=[event["message"] for event in successes],
        errors=[event["message"] for event in failures],
        failed_attempts=sum(event["count"] for event in failures),
    )


def wait_for_outcome(cluster: Cluster, registry: IncidentRegistry, repository: str) -> str:
    """Wait until a cell's pod runs or keeps failing. Return what has become of it, in the words of the table.

    Also asserts that each failed attempt has the error that the incident should cause.
    """
    pod = pod_name(registry, repository)
    history = wait_until(
        f"the pod {pod} has its image, or has failed {MAX_ATTEMPTS} times",
        lambda: read_pull_history(cluster, pod),
        satisfies=PullHistory.is_final,
        timeout_s=90,
    )
    print(pod, *history.errors, *history.successes, sep="\n  ")
    for error in history.errors:
        assert re.search(registry.incident.error_pattern, error), error
    if not history.successes:
        return "fails"

    # The pod has got an image. The table's word depends on which image that is, and on the way to it.
    cluster.wait_for_pod(pod)
    digest = running_digest(cluster.pod_status(pod))
    age_by_digest = {
        str(registry.old_images[repository].digest): "old",
        str(registry.new_images[repository].digest): "new",
    }
    # A limit in seconds would fail on a busy machine. So "after 1 min" only means that containerd had to give up on a
    # request that hung, while the output shows the time.
    has_hung = repository in registry.hanging_repositories

    start = {"image": age_by_digest[digest], "failed attempts": history.failed_attempts, "has hung": has_hung}
    match start:
        case {"image": "old", "failed attempts": 0, "has hung": False}:
            return "starts"
        case {"image": "old", "failed attempts": 1, "has hung": False}:
            return "on retry"
        case {"image": "old", "failed attempts": 0, "has hung": True}:
            return "after 1 min"
        case {"image": "new", "failed attempts": 0, "has hung": False}:
            return "new image"
        case _:
            return f"starts in a way that the table does not know: {start}"


def read_promised_outcomes() -> dict[str, list[str]]:
    """Return the table's cells for each incident, by its name."""
    table = read_table()
    outcomes = {}
    for row, incidents in INCIDENTS_BY_ROW.items():
        for incident in incidents:
            outcomes[incident.name] = [SYNONYMS.get(cell, cell) for cell in table[row]]
    return outcomes


def test_each_pod_starts_or_fails_as_its_cell_says(cluster: Cluster, registries: list[IncidentRegistry]) -> None:
    rykte = Release(cluster, build_image(cluster.directory))
    rykte.install(CHART_VALUES)
    pull_before_the_incidents(cluster, rykte, registries)

    # One incident is a lost DNS record, so its registry is now left out of /etc/hosts.
    set_resolvable_registries(cluster, [registry for registry in registries if registry.incident.has_dns_record])
    for registry in registries:
        registry.begin_incident()
        start_a_pod_for_each_column(cluster, registry)

    outcomes = {}
    for registry in registries:
        outcomes[registry.incident.name] = [
            wait_for_outcome(cluster, registry, repository) for repository in REPOSITORY_BY_COLUMN.values()
        ]
    assert outcomes == read_promised_outcomes()
