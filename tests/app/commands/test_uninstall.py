"""`rykte uninstall`: waits until all nodes are cleaned."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner
from gevent.pywsgi import WSGIServer

from app.cli import cli
from app.commands.uninstall import delete_test_pod, is_installed, wait_until_cleaned
from app.kubernetes.api import KubernetesApi, KubernetesError, Resource
from lab.fakes.kubernetes import FakeKubernetes, write_account

Answer = Mapping[str, Any] | KubernetesError | None


def daemonset(ready: int, wanted: int, *, observed: int = 1) -> Answer:
    status = {"observedGeneration": observed, "numberReady": ready, "desiredNumberScheduled": wanted}
    return {"metadata": {"generation": 1}, "status": status}


def pod(node: str, owner: str = "clean") -> Mapping[str, Any]:
    """Return a pod that a DaemonSet has made for this node."""
    term = {"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]}
    required = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}
    metadata = {"name": "x", "ownerReferences": [{"kind": "DaemonSet", "name": owner}]}
    return {"metadata": metadata, "spec": {"affinity": {"nodeAffinity": required}}}


def given(answer: Any) -> Any:
    if isinstance(answer, KubernetesError):
        raise answer
    return answer


class Api:
    """An API server with some responses for the DaemonSet. The last one is repeated. Sleeping advances the clock."""

    def __init__(self, *answers: Answer, pods: Any = (), mirrors: Answer = None) -> None:
        self._mirrors = mirrors
        self._answers = list(answers)
        self._pods = pods
        self.now = 0.0

    def get(self, resource: Resource) -> dict[str, Any] | None:
        if resource == Resource("daemonsets", "rykte", "mirrors"):
            return given(self._mirrors)
        assert resource == Resource("daemonsets", "clean", "mirrors")
        return given(self._answers.pop(0) if len(self._answers) > 1 else self._answers[0])

    def select(self, plural: str, namespace: str, fields: dict[str, str]) -> list[dict[str, Any]]:
        assert (plural, namespace) == ("pods", "mirrors")
        assert fields == {"status.phase": "Pending"}
        return given(self._pods)

    def sleep(self, seconds: float) -> None:
        self.now += seconds

    def run(self) -> None:
        wait_until_cleaned(self, "mirrors", "rykte", "clean", 30, clock=lambda: self.now, sleep=self.sleep)


def test_all_nodes_clean(capsys):
    """The command ends when all nodes are clean, and prints each change on the way."""
    api = Api(daemonset(0, 3), daemonset(1, 3), daemonset(1, 3), daemonset(3, 3))
    api.run()
    assert capsys.readouterr().out.splitlines() == [
        "0 of 3 nodes cleaned",
        "1 of 3 nodes cleaned",
        "3 of 3 nodes cleaned",
    ]
    assert api.now == 3


@pytest.mark.parametrize("early", [None, {}, daemonset(3, 3, observed=0)])
def test_outdated_status(capsys, early):
    """A DaemonSet that its controller has not processed yet does not count as done."""
    api = Api(early, daemonset(1, 1))
    api.run()
    assert capsys.readouterr().out.splitlines() == ["0 of 0 nodes cleaned", "1 of 1 nodes cleaned"]


def test_no_node(capsys):
    """The command ends at once if the DaemonSet needs no pod, because no node matches its nodeSelector."""
    api = Api(daemonset(0, 0))
    api.run()
    assert capsys.readouterr().out == "0 of 0 nodes cleaned\n"
    assert api.now == 0


def test_api_server_fails_for_a_while(capsys):
    """After an error of the API server, the command tries again."""
    api = Api(KubernetesError("the API server answers 503"), daemonset(2, 2))
    api.run()
    assert capsys.readouterr().out.splitlines() == ["the API server answers 503", "2 of 2 nodes cleaned"]


def test_timeout_names_the_nodes():
    """After the timeout, the error names the nodes that are not clean, including those whose pod is not bound yet."""
    pending = [pod("n3"), pod("n2"), pod("n4", owner="another")]
    api = Api(daemonset(1, 3), pods=pending)
    with pytest.raises(click.ClickException) as failed:
        api.run()
    assert "1 of 3 nodes cleaned after 30 s; not cleaned: n2, n3." in failed.value.message
    assert "upgrade.md#restore-one-node" in failed.value.message
    assert api.now == 30


def test_timeout_without_pods():
    """If the cleaner's pods were never created, as under a quota, the error does not claim that they have run."""
    with pytest.raises(click.ClickException, match="0 of 3 nodes cleaned after 30 s; no unfinished pod was found"):
        Api(daemonset(0, 3)).run()


def test_advice_is_about_the_nodes_that_are_left():
    """It is on the nodes that are not cleaned that containerd still asks the mirror."""
    with pytest.raises(click.ClickException, match=r"n2\. containerd on a node that is not cleaned still asks"):
        Api(daemonset(1, 2), pods=[pod("n2")]).run()


@pytest.mark.parametrize(
    ("init_states", "left"),
    [
        ([{"terminated": {"exitCode": 0}}], "n3"),
        ([{"terminated": {"exitCode": 1}}], "n2, n3"),
        ([{"running": {}}], "n2, n3"),
        ([{"terminated": {"exitCode": 0}}, {"waiting": {}}], "n2, n3"),
    ],
    ids=["succeeded", "failed", "running", "only an injected one succeeded"],
)
def test_pending_pod_that_has_cleaned(init_states, left):
    """A pod whose init containers have succeeded has cleaned its node, even if it is still Pending."""
    status = {"initContainerStatuses": [{"state": state} for state in init_states]}
    api = Api(daemonset(1, 3), pods=[{**pod("n2"), "status": status}, pod("n3")])
    with pytest.raises(click.ClickException, match=rf"not cleaned: {left}\."):
        api.run()


def test_missing_rights():
    """If the pods can't be listed, the error has the reason instead of the names of the nodes that are not clean."""
    api = Api(daemonset(0, 2), pods=KubernetesError("the API server answers 403: its Role is missing"))
    with pytest.raises(click.ClickException, match="are unknown: the API server answers 403"):
        api.run()


@pytest.fixture
def fake() -> FakeKubernetes:
    return FakeKubernetes()


@pytest.fixture
def client(fake: FakeKubernetes, tmp_path: Path) -> Iterator[KubernetesApi]:
    """The real client, connected to the fake API server."""
    server = WSGIServer(("127.0.0.1", 0), fake.wsgi, log=None)
    server.start()
    write_account(tmp_path)
    api = KubernetesApi(f"http://127.0.0.1:{server.server_port}", tmp_path)
    yield api
    server.stop()


def test_with_the_real_client(fake, client):
    """The command works with the real client of the API server."""
    fake.objects["/apis/apps/v1/namespaces/mirrors/daemonsets/clean"] = dict(daemonset(1, 2))
    fake.objects["/api/v1/namespaces/mirrors/pods/clean-x"] = dict(pod("n2"))
    with pytest.raises(click.ClickException, match="1 of 2 nodes cleaned after 0 s; not cleaned: n2"):
        wait_until_cleaned(client, "mirrors", "rykte", "clean", 0)
    fake.verbs = set()
    with pytest.raises(click.ClickException, match=r"are unknown: .*pods\], verbs: \[list\]"):
        wait_until_cleaned(client, "mirrors", "rykte", "clean", 0)


def test_the_test_pod_is_deleted(fake, client, capsys):
    """The pod of `helm test` is deleted. A missing right is only printed, and a missing pod is no error."""
    fake.objects["/api/v1/namespaces/mirrors/pods/rykte-test"] = dict(pod("n2"))
    delete_test_pod(client, "mirrors", "rykte-test")
    assert "the pod rykte-test stays" in capsys.readouterr().out
    fake.verbs.add("delete")
    for _attempt in range(2):
        delete_test_pod(client, "mirrors", "rykte-test")
        assert (fake.objects, capsys.readouterr().out) == ({}, "")


@pytest.mark.parametrize(
    ("mirrors", "expected"),
    [(None, False), ({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}, False), ({"metadata": {}}, True)],
    ids=["deleted", "being deleted", "there"],
)
def test_is_installed(mirrors, expected):
    """The mirrors count as installed until somebody has asked to delete their DaemonSet."""
    assert is_installed(Api(mirrors=mirrors), "mirrors", "rykte") is expected


def test_no_wait_while_installed(capsys):
    """If the hooks were applied together with the mirrors, the command ends at once, even if a node is down."""
    api = Api(daemonset(1, 3), mirrors={"metadata": {}})
    api.run()
    assert (api.now, capsys.readouterr().out) == (0, "nothing to clean: the DaemonSet rykte is installed\n")


def test_nothing_is_restored_in_doubt(tmp_path):
    """If `restore` can't ask the API server, it fails and leaves the mirror in hosts.toml."""
    runner, certs = CliRunner(env={"KUBERNETES_SERVICE_HOST": ""}), f"--certs-dir={tmp_path}"
    runner.invoke(cli, ["mirror", "add", certs, "--registry=_default", "--mirror=http://127.0.0.1:7950"])
    result = runner.invoke(cli, ["uninstall", "restore", "--mirrors=rykte", certs])
    assert (result.exit_code, "the API server is unknown" in result.stderr) == (1, True)
    assert (tmp_path / "_default/hosts.toml").exists()
