"""The chart accepts Kubernetes versions with a vendor's suffix, and refuses versions that are too old."""

import pytest

from lab.kubernetes.helm import refusal
from tests.chart.matrix import SERF

pytestmark = pytest.mark.helm

VERSIONS_WITH_A_SUFFIX = (
    "v1.25.16-eks-4c6f25a",
    "v1.25.0-0",
    "v1.29.0-rc.1",
    "v1.31.4-gke.100",
    "v1.31.4-gke.1372000+abc",
    "v1.33.2+k3s1",
    "v1.34.1+rke2r1",
    "v1.35.0-alpha.2.7+0123456789abcd",
)


@pytest.mark.parametrize("version", VERSIONS_WITH_A_SUFFIX)
def test_a_version_with_a_vendors_suffix_is_accepted(version):
    """Semantic versioning treats such a version as a pre-release, which an ordinary range does not match."""
    assert refusal({}, version) == ""


def test_a_too_old_version_is_refused_even_with_a_suffix():
    error = refusal({}, "v1.24.17-eks-1")

    assert "kubeVersion: >=1.25.0-0 which is incompatible with Kubernetes v1.24.17" in error


def test_serf_is_refused_before_kubernetes_1_29():
    for version in ("v1.29.0-eks-1", "v1.29.3+k3s1"):
        assert refusal(SERF, version) == "", version
    for version in ("v1.28.15-eks-1", "v1.28.9+rke2r1"):
        assert "needs Kubernetes 1.29" in refusal(SERF, version), version
