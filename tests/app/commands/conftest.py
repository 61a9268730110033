from collections.abc import Iterator
from pathlib import Path

import pytest
from gevent.pywsgi import WSGIServer

from app.kubernetes.api import KubernetesApi
from lab.fakes.kubernetes import FakeKubernetes, write_account


@pytest.fixture
def api_server() -> FakeKubernetes:
    """A Kubernetes API server without objects. It allows the RBAC verbs get, create and update."""
    return FakeKubernetes()


@pytest.fixture
def api(api_server: FakeKubernetes, tmp_path: Path) -> Iterator[KubernetesApi]:
    """The real client, connected to `api_server`."""
    write_account(tmp_path)
    http_server = WSGIServer(("127.0.0.1", 0), api_server.wsgi, log=None)
    http_server.start()
    yield KubernetesApi(f"http://127.0.0.1:{http_server.server_port}", account=tmp_path)
    http_server.stop()
