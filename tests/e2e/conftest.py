"""What all end-to-end tests share. The clean-up after a signal and the logs in reports come from `tests/integration`.

A cluster takes a minute to start, so each file has at most one: its fixture `cluster`. A test asks for the state that
it needs in its first lines or by its fixtures, and so can also run alone. The order of a file's tests saves restarts of
the mirrors, and tests that remove something for good come last.
"""

import pytest

from lab.kubernetes.cluster import Cluster
from tests.e2e.certs_dirs import CertsDirs, read_certs_dirs
from tests.integration.conftest import pytest_configure, pytest_runtest_makereport

__all__ = ["pytest_configure", "pytest_runtest_makereport"]


@pytest.fixture(scope="module")
def original_certs_dirs(cluster: Cluster) -> CertsDirs:
    """Each node's certs.d without Rykte. A file's fixture for the release depends on this, so that it runs first."""
    return read_certs_dirs(cluster)
