"""Tests for the verdicts of `kubectl rykte doctor` and `explain TYPE/NAME`, with real mirrors and a fake kubectl.

`node-0` has all images, and `node-1` none. The grants come from the kubelet's records of `node-0`.
These tests also cover the mirror's side, `app/admin/analysis/starts.py`.
"""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest
from gevent.pywsgi import WSGIServer
from structlog.testing import capture_logs

from app.admin.documents import NodeInfo, NodeState, StartProblem, StartVerdict, StartVerdicts
from app.doctor.diagnosis import Diagnosis, Finding
from app.doctor.node_doctor import NodeDoctor
from app.hosts.exchange import save_kubelet_records, save_pool, save_routes
from app.hosts.kubelet import KubeletGrant, KubeletRecords
from app.hosts.routes import Route, Routes
from app.node.node import Node
from app.oci.secret_hash import hash_secret
from app.plugin.kubernetes_objects import Pod, PodSpec
from app.plugin.outcome import ExitCode
from app.plugin.starts.next_pods import NextPod, SecretNames
from app.plugin.starts.survey import StartSurvey
from app.plugin.tunnel import Tunnel
from app.plugin.workloads import ObjectName
from lab.images import build_image, write_layout
from lab.waiting import strict_wait_until_equal
from tests.app.node.loopback_nodes import TOKEN, LoopbackNodes, wait_until_ready
from tests.app.plugin.fake_kubectl import FakeKubectl, Json, mirror_pod, node_object, run_plugin
from tests.app.plugin.node_api import StubApi
from tests.app.plugin.starts.objects import metadata, pod, pod_spec, pull_secret, workload

#: What the record of each repository names: the hash of a secret, or None for all pods of the node.
OLD_HASH = hash_secret("team", "old-password")
RECORDS = {"private": [OLD_HASH], "cloud": [None], "ungranted": [], "shared": [], "strict": [], "torn": [OLD_HASH]}
IMAGES = {name: build_image([name.encode(), f"top of {name}".encode()]) for name in RECORDS}
FOREIGN = build_image([b"foreign"], platform="plan9/mips")
PRIVATE = "reg.test/private:1"
CLOUD = "reg.test/cloud:1"
PODS = "unfinished-pods"


class Mirrors:
    """Starts the two mirrors, and tells the fake kubectl about them."""

    def __init__(self, nodes: LoopbackNodes, kubectl: FakeKubectl, log: list[Any]) -> None:
        self.log = log
        self._nodes = nodes
        self._kubectl = kubectl

    def start(self, pools: tuple[str, str] = ("shop", "shop"), route: Route | None = None, **options: str) -> None:
        """`route` is that of the nodes' hosts.toml for `reg.test`."""
        folder = self._nodes.folder
        names = {f"reg.test/{name}:1": image for name, image in IMAGES.items()} | {"reg.test/foreign:1": FOREIGN}
        write_layout(folder / "0", names)
        write_layout(folder / "1", {})
        (folder / "0/blobs/sha256" / IMAGES["torn"].layers[0].digest.hex).unlink()

        for number, pool in enumerate(pools):
            (folder / f"exchange-{number}").mkdir()
            save_pool(folder / f"exchange-{number}", pool)
            save_routes(folder / f"exchange-{number}", Routes(by_directory={"reg.test": route or Route()}))
        grants = [
            KubeletGrant(f"reg.test/{name}", str(IMAGES[name].config.digest), secret_hash)
            for name, secret_hashes in RECORDS.items()
            for secret_hash in secret_hashes
        ]
        save_kubelet_records(folder / "exchange-0", KubeletRecords(grants, problem=""))

        self.holder = self._start_node(0, self._nodes.host, options)
        joining = {"bootstrap": "static", "bootstrap_peers": f"{self._nodes.host}:7946"}
        self.other = self._start_node(1, self._nodes.other_host, options | joining)
        wait_until_ready(self.other)
        strict_wait_until_equal("what node-1 lacks", lambda: self.causes_at(self.other, "reg.test/shared:1"), [])

    def _start_node(self, number: int, host: str, options: dict[str, str]) -> Node:
        own_options = {
            "node_name": f"node-{number}",
            "layout_path": f"{{folder}}/{number}",
            "exchange_dir": f"{{folder}}/exchange-{number}",
            "key_file": "{folder}/key",
            "open": None,
            "shared_registry": ["reg.test/shared"],
            "strict_registry": ["reg.test/strict"],
        }
        node = self._nodes.start(own_options | options, host=host)

        # This server stands for the port that kubectl forwards.
        forwarded = WSGIServer(("127.0.0.1", 0), node.admin_app, log=None)
        forwarded.start()
        self._nodes.cleanup.callback(forwarded.stop, timeout=1)
        self._kubectl.forward_port_of(f"pod-{number}", f"127.0.0.1:{forwarded.server_port}")
        return node

    @staticmethod
    def post(node: Node, *pulls: Json, authorization: str = "") -> Any:
        client = node.admin_app.test_client()
        return client.post("/api/v1/starts", json={"pulls": pulls}, headers={"Authorization": authorization})

    def causes_at(self, node: Node, image: str, *secret_hashes: str) -> list[str]:
        response = self.post(node, {"image": image, "secret_hashes": secret_hashes}, authorization=TOKEN)
        (verdict,) = response.json["verdicts"]
        return [problem["cause"] for problem in verdict["problems"]]


@pytest.fixture
def mirrors(tmp_path: Path, kubectl: FakeKubectl) -> Iterator[Mirrors]:
    kubectl.set_nodes(node_object(0), node_object(1))
    kubectl.set_pods(mirror_pod(0), mirror_pod(1))
    kubectl.set_token(TOKEN.removeprefix("Bearer "))
    for name in ("old", "new"):
        kubectl.put("Secret", pull_secret(name, {"reg.test": {"username": "team", "password": f"{name}-password"}}))
    kubectl.put("Secret", pull_secret("elsewhere", {"other.test": {"username": "team", "password": "old-password"}}))

    (tmp_path / "mirrors").mkdir()
    # The mirrors run in this process, so their log would otherwise end up in the commands' output.
    with capture_logs() as log, closing(LoopbackNodes(tmp_path / "mirrors")) as nodes:
        yield Mirrors(nodes, kubectl, log)


def _faults_by_workload() -> dict[str, list[str] | None]:
    """Run the doctor. The workloads have only their own names, and None if they are unknown."""
    report = json.loads(run_plugin("doctor", "--json").stdout)["workloads"]
    faults: dict[str, Any] = {name: [] for name in (*report["starting"], *report["failing"])}
    for finding in report["diagnosis"]["findings"]:
        faults[finding["what"].split()[0]].append(finding["name"])
    faults |= dict.fromkeys(report["unknown"])
    return {name.rpartition("/")[2]: its_faults for name, its_faults in faults.items()}


def test_the_doctor_names_each_workload_that_would_not_start_with_its_cause(
    mirrors: Mirrors, kubectl: FakeKubectl
) -> None:
    mirrors.start()
    cases = {
        "same-secret": (pod_spec(PRIVATE, secrets=["old"]), []),
        "by-digest": (pod_spec(f"reg.test/private@{IMAGES['private'].digest}", secrets=["old"]), []),
        "second-secret": (pod_spec(PRIVATE, secrets=["new", "", "deleted", "old"]), []),
        "node-token": (pod_spec(CLOUD), []),
        "useless-secret": (pod_spec(CLOUD, secrets=["new"]), []),
        "shared": (pod_spec("reg.test/shared:1"), []),
        "rotated": (pod_spec(PRIVATE, secrets=["new"]), ["secret-without-grant"]),
        "other-image": (pod_spec("reg.test/ungranted:1", secrets=["old"]), ["secret-without-grant"]),
        "no-secret": (pod_spec(PRIVATE), ["pool-without-grant"]),
        "other-registry": (pod_spec(PRIVATE, secrets=["elsewhere"]), ["pool-without-grant"]),
        "sidecar": (pod_spec(CLOUD, PRIVATE), ["pool-without-grant"]),
        "torn": (pod_spec("reg.test/torn:1", secrets=["old"]), ["layers-on-no-node"]),
        "torn-rotated": (pod_spec("reg.test/torn:1", secrets=["new"]), ["secret-without-grant", "layers-on-no-node"]),
        "other-tag": (pod_spec("reg.test/private:2", secrets=["old"]), ["image-on-no-node"]),
        "other-repository": (pod_spec(f"reg.test/shared@{IMAGES['private'].digest}"), ["image-on-no-node"]),
        "other-platform": (pod_spec("reg.test/foreign:1"), ["image-on-no-node"]),
        "strict": (pod_spec("reg.test/strict:1"), ["image-excluded"]),
    }
    kubectl.set_list(PODS, *(pod(name, spec) for name, (spec, _) in cases.items()))

    # The verdict must not depend on whether the mirror that is asked has the image.
    for ready_mirror in (0, 1):
        kubectl.set_pods(*(mirror_pod(number, ready=str(number == ready_mirror)) for number in (0, 1)))
        assert _faults_by_workload() == {name: faults for name, (_, faults) in cases.items()}


def test_the_grant_of_a_pool_counts_in_no_other(mirrors: Mirrors, kubectl: FakeKubectl) -> None:
    mirrors.start(pools=("shop", "tenants"))
    kubectl.set_list(
        PODS,
        pod("in-shop", pod_spec(CLOUD), node="node-0"),
        pod("in-tenants", pod_spec(CLOUD), node="node-1"),
        pod("with-secret", pod_spec(PRIVATE, secrets=["old"]), node="node-1"),
    )
    kubectl.set_list("jobs.batch", workload("anywhere", pod_spec(CLOUD)))

    assert _faults_by_workload() == {
        "in-shop": [],
        "in-tenants": ["pool-without-grant"],
        "with-secret": [],
        "anywhere": ["pool-without-grant"],
    }


def test_without_a_pool_the_holders_own_record_counts_on_no_other_node(mirrors: Mirrors) -> None:
    mirrors.start(pools=("", ""))

    assert mirrors.causes_at(mirrors.holder, CLOUD) == ["pool"]


def test_in_an_air_gap_only_the_content_counts(mirrors: Mirrors, kubectl: FakeKubectl) -> None:
    mirrors.start(route=Route(is_air_gap=True), immutable_tags=".")
    images = {
        "by-tag": PRIVATE,
        "by-digest": f"reg.test/private:2@{IMAGES['private'].digest}",
        "other-repository": f"reg.test/app@{IMAGES['private'].digest}",
        "torn": "reg.test/torn:1",
    }
    kubectl.set_list(PODS, *(pod(name, pod_spec(image)) for name, image in images.items()))

    report = json.loads(run_plugin("doctor", "--json").stdout)

    absent = [each["what"].split()[0] for each in report["air_gap"]["findings"] if each["name"] == "image-absent"]
    assert absent == ["pod/shop/other-repository", "pod/shop/torn"]
    assert report["workloads"]["starting"] == ["pod/shop/by-digest", "pod/shop/by-tag"]


@pytest.mark.parametrize(
    "settings",
    [
        pytest.param({"check_with_secret": "false"}, id="by an option"),
        pytest.param({"route": Route(last_address="10.0.0.1:7950")}, id="the secret would leave loopback"),
    ],
)
def test_a_secret_is_of_no_use_if_the_mirror_may_not_ask_for_it(mirrors: Mirrors, settings: Json) -> None:
    mirrors.start(**settings)

    assert mirrors.causes_at(mirrors.holder, PRIVATE, OLD_HASH) == ["pool"]


@pytest.mark.parametrize("fault", ["outages-unnoticed", "checks-blocked", "hosts-single-entry"])
def test_a_node_that_may_not_notice_an_outage_promises_no_start(
    mirrors: Mirrors, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    mirrors.start(immutable_tags="ungranted")
    monkeypatch.setattr(NodeDoctor, "latest", lambda _doctor: Diagnosis((Finding(fault, "detail"),)))

    assert mirrors.causes_at(mirrors.holder, CLOUD) == ["unknown"]
    assert mirrors.causes_at(mirrors.holder, PRIVATE) == ["pool"]
    assert mirrors.causes_at(mirrors.holder, "reg.test/ungranted:1") == []  # it needs no outage


def test_the_next_pod_gets_the_present_secrets_of_its_service_account(mirrors: Mirrors, kubectl: FakeKubectl) -> None:
    mirrors.start()
    templates = {
        "replaced": pod_spec(PRIVATE),
        "steady": pod_spec(PRIVATE, serviceAccountName="steady"),
        "own-secret": pod_spec(PRIVATE, secrets=["old"]),
        "by-webhook": pod_spec(PRIVATE, serviceAccountName="plain"),
        "hidden": pod_spec(PRIVATE, serviceAccountName="hidden"),
    }
    kubectl.set_list("statefulsets.apps", *(workload(name, spec) for name, spec in templates.items()))
    running = pod_spec(PRIVATE, secrets=["old"])
    kubectl.set_list(PODS, *(pod(f"{name}-0", running, owner=f"StatefulSet/{name}") for name in templates))
    for account, secrets in {"default": [{"name": "new"}], "steady": [{"name": "old"}], "plain": []}.items():
        kubectl.put("ServiceAccount", {"metadata": metadata(account), "imagePullSecrets": secrets})
    kubectl.forbid("ServiceAccount", "shop", "hidden")

    assert _faults_by_workload() == {
        "replaced": ["secret-without-grant"],
        "steady": [],
        "own-secret": [],
        "by-webhook": [],
        "hidden": None,
    }


# -- what the user's rights and the token protect --


def test_only_the_secrets_of_pods_that_need_one_are_read(mirrors: Mirrors, kubectl: FakeKubectl) -> None:
    mirrors.start()
    pods = [pod(f"web-{number}", pod_spec(PRIVATE, secrets=["old"])) for number in range(3)]
    kubectl.set_list(PODS, *pods, pod("open", pod_spec(CLOUD, secrets=["new"])))

    result = run_plugin("doctor", "--json")

    assert len(json.loads(result.stdout)["workloads"]["starting"]) == 4
    assert kubectl.calls("read") == ["read Secret.shop.old"]
    everything = f"{result.output} {mirrors.log} {kubectl.calls()}"
    assert [text for text in ("old-password", OLD_HASH, TOKEN.split()[1]) if text in everything] == []


def test_a_workload_that_fits_no_present_node_is_unknown_but_fails_no_doctor(
    mirrors: Mirrors, kubectl: FakeKubectl
) -> None:
    mirrors.start()
    kubectl.set_list("jobs.batch", workload("training", pod_spec(CLOUD, nodeSelector={"pool": "gpu"})))

    report = json.loads(run_plugin("doctor", "--json").stdout)["workloads"]

    assert report["unknown"] == ["job/shop/training"]
    assert [(each["name"], each["severity"]) for each in report["diagnosis"]["findings"]] == [
        ("workload-without-node", "notice")
    ]
    assert report["diagnosis"]["skipped"] == []


def test_a_secret_that_the_user_may_not_read_is_unknown(mirrors: Mirrors, kubectl: FakeKubectl) -> None:
    mirrors.start()
    kubectl.forbid("Secret", "shop", "hidden")
    kubectl.set_list(
        PODS,
        pod("hidden", pod_spec(PRIVATE, secrets=["new", "hidden"])),
        pod("other-secret-works", pod_spec(PRIVATE, secrets=["hidden", "old"])),
        pod("rotated", pod_spec(PRIVATE, secrets=["new"])),
    )

    assert _faults_by_workload() == {"hidden": None, "other-secret-works": [], "rotated": ["secret-without-grant"]}


def test_without_the_token_a_secret_is_unknown(mirrors: Mirrors, kubectl: FakeKubectl, tmp_path: Path) -> None:
    mirrors.start()
    (tmp_path / "token").unlink()  # now `kubectl exec` fails
    kubectl.set_list(PODS, pod("web", pod_spec(PRIVATE, secrets=["old"])), pod("open", pod_spec(CLOUD)))

    result = run_plugin("doctor")

    assert "pod/shop/web: unknown: the pull secrets were not tested" in result.stdout
    assert "2 workloads, if the registries failed now: 1 would start, 1 unknown" in result.stdout
    assert result.exit_code == ExitCode.NO_ANSWER


def test_the_api_tests_no_hash_without_the_token(mirrors: Mirrors) -> None:
    mirrors.start()
    right, wrong = ({"image": PRIVATE, "secret_hashes": [each]} for each in (OLD_HASH, "0" * 64))

    responses = [
        mirrors.post(mirrors.holder, pull, authorization=authorization)
        for pull in (right, wrong)
        for authorization in ("", "Bearer rykte_wrong")
    ]

    assert {response.status_code for response in responses} == {403}
    assert len({response.text for response in responses}) == 1


def test_kubectl_gets_the_context_before_the_pods_command(mirrors: Mirrors, kubectl: FakeKubectl) -> None:
    mirrors.start()
    kubectl.set_list(PODS, pod("web", pod_spec(PRIVATE, secrets=["old"])))

    run_plugin("doctor", "--context=production")

    (call,) = kubectl.calls("exec")
    assert call.endswith(" --context=production -- rykte token")


# -- what the survey makes of a mirror's response, which `stub_api` gives --

NO_GRANT = StartProblem("pool", "no grant")
TORN = StartProblem("layers", "a layer is missing")


def _survey(
    kubectl: FakeKubectl, stub_api: StubApi, *, secrets: tuple[str, ...] = ("login",), is_mirror_ready: bool = True
) -> list[StartProblem]:
    """Return the problems of a pod that pulls `PRIVATE` in a cluster with one mirror."""
    kubectl.forward_ports_to(f"127.0.0.1:{stub_api.port}")
    kubectl.set_token("token")
    tunnel = Tunnel(timeout_s=10)
    tunnel.mirror_pods = [msgspec.convert(mirror_pod(0, ready=str(is_mirror_ready)), Pod)]
    node = NodeInfo("node-0", "", "", NodeState.HEALTHY, pool="shop", platform="linux/amd64")
    spec = msgspec.convert(pod_spec(PRIVATE), PodSpec)
    web = NextPod(ObjectName("pod", "shop", "web"), spec, SecretNames("shop", secrets, account=""))

    (judged,) = StartSurvey(tunnel, [node], kubernetes_nodes=[]).judge([web])
    return judged.verdict.problems


@pytest.mark.parametrize(
    ("registry_of_login", "text"),
    [
        pytest.param("reg.test", "no grant", id="the login is for the image"),
        pytest.param(
            "other.test", "no grant, and its pull secret (login) is missing or has no login for it", id="it is not"
        ),
    ],
)
def test_a_pull_secret_is_blamed_only_for_a_missing_grant_and_only_if_it_has_no_login(
    kubectl: FakeKubectl, stub_api: StubApi, registry_of_login: str, text: str
) -> None:
    kubectl.put("Secret", pull_secret("login", {registry_of_login: {"username": "team", "password": "password"}}))
    stub_api.respond_with(StartVerdicts("node-0", [StartVerdict(PRIVATE, [NO_GRANT, TORN])]))

    assert _survey(kubectl, stub_api) == [StartProblem("pool", text), TORN]


def test_a_login_without_a_grant_is_named_by_its_secret(kubectl: FakeKubectl, stub_api: StubApi) -> None:
    kubectl.put("Secret", pull_secret("login", {"reg.test": {"username": "team", "password": "password"}}))
    stub_api.respond_with(StartVerdicts("node-0", [StartVerdict(PRIVATE, [StartProblem("secret", "no grant")])]))

    assert _survey(kubectl, stub_api) == [StartProblem("secret", "no grant (login)")]


def test_for_a_pod_without_secrets_none_is_blamed_and_the_token_is_not_read(
    kubectl: FakeKubectl, stub_api: StubApi
) -> None:
    stub_api.respond_with(StartVerdicts("node-0", [StartVerdict(PRIVATE, [NO_GRANT])]))

    assert _survey(kubectl, stub_api, secrets=()) == [NO_GRANT]
    assert kubectl.calls("exec") == []


def test_a_missing_layer_stays_a_fault_if_the_secret_is_unknown(kubectl: FakeKubectl, stub_api: StubApi) -> None:
    kubectl.forbid("Secret", "shop", "login")
    stub_api.respond_with(StartVerdicts("node-0", [StartVerdict(PRIVATE, [NO_GRANT, TORN])]))

    assert [problem.cause for problem in _survey(kubectl, stub_api)] == ["unknown", "layers"]


@pytest.mark.parametrize(
    ("is_mirror_ready", "reason"),
    [
        pytest.param(True, "the mirror has not judged all images", id="the response lacks the verdict"),
        pytest.param(False, "no mirror's pod is ready on node-0", id="the pool has no mirror to ask"),
    ],
)
def test_a_pod_without_a_verdict_is_unknown(
    kubectl: FakeKubectl, stub_api: StubApi, is_mirror_ready: bool, reason: str
) -> None:
    stub_api.respond_with(StartVerdicts("node-0", []))

    assert _survey(kubectl, stub_api, is_mirror_ready=is_mirror_ready) == [StartProblem("unknown", reason)]


# -- explain --


@pytest.mark.parametrize(
    ("secret", "last_line", "code"),
    [
        ("old", "Even without its registry, it would start on a node that lacks its images.", ExitCode.OK),
        ("new", "Without its registry, it would not start on a node that lacks its images.", ExitCode.FAULT),
        ("hidden", "Whether it would start without its registry is unknown.", ExitCode.NO_ANSWER),
    ],
)
def test_explain_gives_a_workload_the_doctors_verdict(
    mirrors: Mirrors, kubectl: FakeKubectl, secret: str, last_line: str, code: ExitCode
) -> None:
    mirrors.start()
    spec = pod_spec(PRIVATE, secrets=[secret], policy="Always")
    kubectl.forbid("Secret", "shop", "hidden")
    kubectl.set_object("deployment", workload("web", spec))
    kubectl.set_list("deployments.apps", workload("web", spec))
    kubectl.set_list("replicasets.apps", workload("web-1", spec, owner="Deployment/web"))
    kubectl.set_list(PODS, pod("web-1-a", spec, owner="ReplicaSet/web-1"))

    result = run_plugin("explain", "deploy/web", "-n", "shop")
    explained = json.loads(run_plugin("explain", "deploy/shop/web", "--json").stdout)
    diagnosis = json.loads(run_plugin("doctor", "--json").stdout)["workloads"]["diagnosis"]

    assert result.stdout.splitlines()[-1] == last_line
    assert result.exit_code == code
    assert explained["findings"] == diagnosis["findings"]
    assert explained["skipped"] == diagnosis["skipped"]
