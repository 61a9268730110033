"""The client of the API server, with a fake server."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from gevent.pywsgi import WSGIServer

from app.kubernetes.api import Conflict, KubernetesApi, KubernetesError, Resource, account_file, server_of
from lab.fakes.kubernetes import FakeKubernetes, lease

_LEASE = lease("mirrors", "rykte")
_OBJECT = {"metadata": {"name": "rykte"}, "spec": {"holderIdentity": "x"}}


@pytest.fixture
def fake() -> FakeKubernetes:
    """An API server without objects."""
    return FakeKubernetes()


@pytest.fixture
def api(fake: FakeKubernetes, tmp_path: Path) -> Iterator[KubernetesApi]:
    """A client with a valid token."""
    server = WSGIServer(("127.0.0.1", 0), fake.wsgi, log=None)
    server.start()
    (tmp_path / "token").write_text("good\n")
    api = KubernetesApi(f"http://127.0.0.1:{server.server_port}", tmp_path)
    yield api
    api.close()
    server.stop()


def test_create_read_and_replace(api: KubernetesApi) -> None:
    """An object can be created, read and replaced. Each write returns the object as it was stored."""
    assert api.get(_LEASE) is None
    made = api.create(_LEASE, _OBJECT)
    assert made["metadata"]["resourceVersion"] == "1"
    replaced = api.replace(_LEASE, {**made, "spec": {"holderIdentity": "y"}})
    assert api.get(_LEASE) == replaced
    assert replaced["metadata"]["resourceVersion"] == "2"


def test_conflict(api: KubernetesApi) -> None:
    """If another client created or changed the object first, a write raises `Conflict`."""
    made = api.create(_LEASE, _OBJECT)
    with pytest.raises(Conflict):
        api.create(_LEASE, _OBJECT)
    api.replace(_LEASE, {**made, "spec": {"holderIdentity": "y"}})
    with pytest.raises(Conflict, match="PUT of leases mirrors/rykte with HTTP 409"):
        api.replace(_LEASE, {**made, "spec": {"holderIdentity": "z"}})


def test_refused_object(api: KubernetesApi) -> None:
    """If the server refuses a request, the error has its message."""
    with pytest.raises(KubernetesError, match=r"HTTP 400 \(renewTime can't be parsed as MicroTime\)"):
        api.create(_LEASE, {**_OBJECT, "spec": {"renewTime": "2026-01-01T00:00:00.123Z"}})
    api.create(_LEASE, _OBJECT)
    with pytest.raises(KubernetesError, match=r"HTTP 422 \(metadata\.resourceVersion"):
        api.replace(_LEASE, _OBJECT)


def test_token_is_read_for_each_request(api: KubernetesApi, fake: FakeKubernetes, tmp_path: Path) -> None:
    """The token is read for each request, since the kubelet replaces it."""
    assert api.get(_LEASE) is None
    fake.token = "newer"
    with pytest.raises(KubernetesError, match=r"HTTP 401 \(Unauthorized\): does the pod's ServiceAccount still exist"):
        api.get(_LEASE)
    (tmp_path / "token").write_text("newer")
    assert api.get(_LEASE) is None


@pytest.mark.parametrize(
    ("method", "rule"),
    [
        ("GET", "resourceNames: [rykte], verbs: [get]}"),
        ("POST", "resources: [leases], verbs: [create]}"),
        ("PUT", "resourceNames: [rykte], verbs: [update]}"),
    ],
)
def test_missing_right(api: KubernetesApi, fake: FakeKubernetes, method: str, rule: str) -> None:
    """If rights are missing, the error has the RBAC rule. The rule for `create` can't name the object."""
    made = api.create(_LEASE, _OBJECT)
    fake.verbs = set()
    ask = {"GET": api.get, "POST": lambda it: api.create(it, _OBJECT), "PUT": lambda it: api.replace(it, made)}[method]
    with pytest.raises(KubernetesError) as refused:
        ask(_LEASE)
    assert rule in str(refused.value)
    assert "is forbidden" in str(refused.value)


def test_missing_right_to_read_nodes() -> None:
    """The rule for an object without a namespace belongs in a ClusterRole."""
    one = Resource("nodes", "n1")
    assert (one.path, str(one)) == ("/api/v1/nodes/n1", "nodes n1")
    assert one.rule("get") == (
        'a ClusterRole with {apiGroups: [""], resources: [nodes], resourceNames: [n1], verbs: [get]}'
    )


def test_missing_token(tmp_path: Path) -> None:
    """Without the files of a ServiceAccount, the error names the setting that provides them."""
    with pytest.raises(KubernetesError, match=r"token can't be read .*automountServiceAccountToken"):
        KubernetesApi("http://127.0.0.1:9", tmp_path).get(_LEASE)
    with pytest.raises(KubernetesError, match="namespace can't be read"):
        account_file("namespace", tmp_path)


def test_unreachable_server(api: KubernetesApi, tmp_path: Path) -> None:
    """If the server can't be reached, the error has its address and the reason."""
    with pytest.raises(
        KubernetesError, match=r"server at http://127\.0\.0\.1:9 can't be reached \(connection refused\)"
    ):
        KubernetesApi("http://127.0.0.1:9", tmp_path).get(_LEASE)


def test_address_from_the_environment() -> None:
    """The server's URL comes from the variables of a pod. Outside of a pod, this is an error."""
    assert (
        server_of({"KUBERNETES_SERVICE_HOST": "fd00::1", "KUBERNETES_SERVICE_PORT": "443"}) == "https://[fd00::1]:443"
    )
    with pytest.raises(KubernetesError, match="is this a pod"):
        server_of({})
    with pytest.raises(KubernetesError, match=r"KUBERNETES_SERVICE_PORT is 'https'.*is this a pod"):
        server_of({"KUBERNETES_SERVICE_HOST": "10.0.0.1", "KUBERNETES_SERVICE_PORT": "https"})
