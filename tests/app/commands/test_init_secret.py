"""`rykte init-secret`: writes the cluster's first key into a Secret."""

import base64
from collections.abc import Iterator
from pathlib import Path

import pytest
from gevent.pywsgi import WSGIServer

from app.access.key_file import parse_keys
from app.commands.init_secret import add_key_if_missing
from app.kubernetes.api import KubernetesApi, KubernetesError, Resource
from lab.fakes.kubernetes import FakeKubernetes, write_account

SECRET = Resource("secrets", "keys", "mirrors")


@pytest.fixture
def api(tmp_path: Path) -> Iterator[KubernetesApi]:
    """A client of an API server without objects."""
    server = WSGIServer(("127.0.0.1", 0), FakeKubernetes().wsgi, log=None)
    server.start()
    write_account(tmp_path)
    api = KubernetesApi(f"http://127.0.0.1:{server.server_port}", tmp_path)
    yield api
    server.stop()


@pytest.mark.parametrize("fields", [{}, {"data": {"keys": ""}}])
def test_the_key_is_written_once(api, fields):
    """An empty Secret gets a valid key, and keeps it from then on."""
    api.create(SECRET, {"metadata": {"name": "keys"}, **fields})
    assert add_key_if_missing(api, SECRET)
    written = api.get(SECRET)
    assert len(parse_keys(base64.b64decode(written["data"]["keys"]).decode())) == 1
    assert not add_key_if_missing(api, SECRET)
    assert api.get(SECRET) == written


def test_missing_secret(api):
    """Without the Secret, the command fails, so that Kubernetes runs it again."""
    with pytest.raises(KubernetesError, match="the Secret keys does not exist"):
        add_key_if_missing(api, SECRET)
