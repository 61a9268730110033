import os
from pathlib import Path

import pytest

from tests.app.hosts.certs_dir import write_old_file
from tests.app.hosts.example_node import OPERATORS_FILE, OPERATORS_IDS


@pytest.fixture
def certs(tmp_path: Path) -> Path:
    """A certs directory as an operator has left it, before Rykte is installed:

    - `docker.io` has a hosts.toml that names a cache and a server,
    - `quay.io` has only a certificate,
    - `ghcr.io` has a link in place of its hosts.toml.
    """
    root = tmp_path / "certs.d"

    write_old_file(root / "docker.io/hosts.toml", OPERATORS_FILE, mode=0o640)
    if os.geteuid() == 0:
        os.chown(root / "docker.io/hosts.toml", *OPERATORS_IDS)

    write_old_file(root / "quay.io/ca.crt", b"certificate")

    write_old_file(root / "shared.toml", b'server = "https://ghcr.io"\n')
    (root / "ghcr.io").mkdir()
    (root / "ghcr.io/hosts.toml").symlink_to("../shared.toml")
    return root
