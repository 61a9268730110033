"""The chart accepts Kubernetes versions with a vendor's suffix, and refuses versions that are too old."""

import pytest

from lab.kubernetes.helm import refusal
from tests.chart.matrix import NODE_PORT, SERF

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


@pytest.mark.parametrize(
    ("values", "new_enough_versions", "too_old_versions"),
    [
        pytest.param(
            NODE_PORT,
            ["v1.34.1-gke.100", "v1.34.0+k3s1", "v1.34.0-eks-1"],
            ["v1.33.9-gke.100", "v1.33.9+k3s1"],
            id="a node port needs 1.34",
        ),
        pytest.param(
            SERF, ["v1.29.0-eks-1", "v1.29.3+k3s1"], ["v1.28.15-eks-1", "v1.28.9+rke2r1"], id="Serf needs 1.29"
        ),
    ],
)
def test_values_that_need_a_later_kubernetes_are_refused(values, new_enough_versions, too_old_versions):
    for version in new_enough_versions:
        assert refusal(values, version) == "", version
    for version in too_old_versions:
        assert "needs Kubernetes 1." in refusal(values, version), version
