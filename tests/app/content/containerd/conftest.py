from collections.abc import Iterator
from pathlib import Path

import pytest

from app.content.containerd.api import ContainerdApi
from app.content.containerd.connection import prepare_grpc


@pytest.fixture
def socket_path(tmp_path: Path) -> Path:
    return tmp_path / "containerd.sock"


@pytest.fixture
def api(socket_path: Path) -> Iterator[ContainerdApi]:
    """A client for a socket that does not exist, so that each call fails."""
    prepare_grpc()
    api = ContainerdApi(socket_path, "k8s.io")
    yield api
    api.close()
