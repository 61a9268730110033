"""Requests to the API server, with a fake server."""

import ssl
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import gevent
import pytest
from gevent.event import Event
from gevent.pywsgi import WSGIServer

from app.kubernetes.api import Conflict, KubernetesApi, KubernetesError, Resource, api_server_url, read_account_file
from lab.fakes.kubernetes import FakeKubernetes, write_account

_LEASE = Resource("leases", "rykte", "mirrors")
_OBJECT = {"metadata": {"name": "rykte"}, "spec": {"holderIdentity": "x"}}


@pytest.fixture
def fake() -> FakeKubernetes:
    """An API server without objects."""
    return FakeKubernetes()


@contextmanager
def serving(application: Callable[..., Any], account: Path) -> Iterator[KubernetesApi]:
    """Serve TLS with the certificate that is in `account` now. Yield a client with a valid token."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(account / "server.crt", account / "server.key")
    server = WSGIServer(("127.0.0.1", 0), application, log=None, ssl_context=context)
    server.start()
    try:
        yield KubernetesApi(f"https://127.0.0.1:{server.server_port}", account)
    finally:
        server.stop()


@pytest.fixture
def account(tmp_path: Path) -> Path:
    """The files of a ServiceAccount."""
    write_account(tmp_path)
    return tmp_path


@pytest.fixture
def api(fake: FakeKubernetes, account: Path) -> Iterator[KubernetesApi]:
    """A client of the fake."""
    with serving(fake.wsgi, account) as api:
        yield api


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


def test_outdated_token_is_not_sent(account: Path) -> None:
    """A new token is used at once, although the API server would still accept the old one."""
    tokens = []

    def application(environ: dict[str, Any], start_response: Callable[..., Any]) -> list[bytes]:
        tokens.append(environ["HTTP_AUTHORIZATION"])
        start_response("200 OK", [])
        return [b"{}"]

    with serving(application, account) as api:
        api.get(_LEASE)
        (account / "token").write_text("newer")
        api.get(_LEASE)
    assert tokens == ["Bearer good", "Bearer newer"]


def test_only_the_current_certificate_is_trusted(api: KubernetesApi, account: Path) -> None:
    """The CA certificate is read for each request. A server that it does not vouch for gets no request."""
    assert api.get(_LEASE) is None
    before = (account / "ca.crt").read_bytes()
    write_account(account)
    with pytest.raises(KubernetesError, match=r"can't be reached .*certificate verify failed"):
        api.get(_LEASE)
    (account / "ca.crt").unlink()
    with pytest.raises(KubernetesError, match=r"ca\.crt can't be used \(no such file"):
        api.get(_LEASE)
    (account / "ca.crt").write_bytes(before)
    assert api.get(_LEASE) is None


@pytest.mark.parametrize("kind", [{"is_intermediate": True}, {"has_key_ids": False}], ids=str)
def test_a_ca_that_kubectl_accepts(fake: FakeKubernetes, tmp_path: Path, kind: dict[str, bool]) -> None:
    """Python's defaults refuse the first of these CAs before 3.13, and the second one from then on."""
    write_account(tmp_path, **kind)
    with serving(fake.wsgi, tmp_path) as api:
        assert api.get(_LEASE) is None


def test_a_certificate_for_another_name(fake: FakeKubernetes, tmp_path: Path) -> None:
    """The cluster's CA alone is not enough, since it signs the certificates of kubelets too."""
    write_account(tmp_path, is_intermediate=True, host="127.0.0.2")
    with serving(fake.wsgi, tmp_path) as api, pytest.raises(KubernetesError, match="mismatch"):
        api.get(_LEASE)
    assert not fake.asked


def test_proxy_variables_are_ignored(api: KubernetesApi, monkeypatch: pytest.MonkeyPatch) -> None:
    """A proxy from the pod's environment does not get the requests."""
    for name in ("https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"):
        monkeypatch.setenv(name, "http://127.0.0.1:1")
    for name in ("no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    assert api.get(_LEASE) is None


def test_other_greenlets_run_during_a_request(fake: FakeKubernetes, account: Path) -> None:
    """A request does not block the hub: the server responds only after another greenlet has seen it wait."""
    asked, may_respond = Event(), Event()

    def application(*arguments: Any) -> Any:
        asked.set()
        may_respond.wait()
        return fake.wsgi(*arguments)

    with serving(application, account) as api:
        request = gevent.spawn(api.create, _LEASE, _OBJECT)
        gevent.wait([asked, request], count=1)
        assert not request.ready()
        may_respond.set()
        assert request.get()["spec"] == _OBJECT["spec"]


def test_endless_response(account: Path) -> None:
    """The time limit applies to the whole request, also if pieces of the response keep coming."""

    def application(_environ: object, start_response: Callable[..., Any]) -> Iterator[bytes]:
        start_response("200 OK", [])
        while True:
            yield b" "
            gevent.sleep(0.001)

    with serving(application, account) as api, pytest.raises(KubernetesError, match=r"not respond in 0\.2 s"):
        KubernetesApi(api.server, account, timeout_s=0.2).get(_LEASE)


@pytest.mark.parametrize(
    ("status", "text"), [("200 OK", "sends no usable JSON"), ("502 Bad Gateway", r"HTTP 502 \(<html>\)")]
)
def test_response_of_another_program(account: Path, status: str, text: str) -> None:
    """A response that is not JSON, such as a load balancer's, is a `KubernetesError` too."""

    def application(_environ: object, start_response: Callable[..., Any]) -> list[bytes]:
        start_response(status, [])
        return [b"<html>"]

    with serving(application, account) as api, pytest.raises(KubernetesError, match=text):
        api.get(_LEASE)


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
    assert str(one) == "nodes n1"
    assert one.describe_rbac_rule("get") == (
        'a ClusterRole with {apiGroups: [""], resources: [nodes], resourceNames: [n1], verbs: [get]}'
    )


def test_missing_token(tmp_path: Path) -> None:
    """Without the files of a ServiceAccount, the error names the setting that provides them."""
    with pytest.raises(KubernetesError, match=r"token can't be read .*automountServiceAccountToken"):
        KubernetesApi("http://127.0.0.1:9", tmp_path).get(_LEASE)
    with pytest.raises(KubernetesError, match="namespace can't be read"):
        read_account_file("namespace", tmp_path)


def test_unreachable_server(api: KubernetesApi, tmp_path: Path) -> None:
    """If the server can't be reached, the error has its address and the reason."""
    with pytest.raises(
        KubernetesError, match=r"server at http://127\.0\.0\.1:9 can't be reached \(connection refused\)"
    ):
        KubernetesApi("http://127.0.0.1:9", tmp_path).get(_LEASE)


def test_address_from_the_environment() -> None:
    """The server's URL comes from the variables of a pod. Outside of a pod, this is an error."""
    assert (
        api_server_url({"KUBERNETES_SERVICE_HOST": "fd00::1", "KUBERNETES_SERVICE_PORT": "443"})
        == "https://[fd00::1]:443"
    )
    with pytest.raises(KubernetesError, match="is this a pod"):
        api_server_url({})
    with pytest.raises(KubernetesError, match=r"KUBERNETES_SERVICE_PORT is 'https'.*is this a pod"):
        api_server_url({"KUBERNETES_SERVICE_HOST": "10.0.0.1", "KUBERNETES_SERVICE_PORT": "https"})
