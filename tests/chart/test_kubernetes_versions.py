"""The chart accepts Kubernetes versions with a vendor's suffix, and refuses versions that are too old."""

import pytest

from lab.kubernetes.helm import refusal
from tests.chart.matrix import NODE_PORT, SERF

pytestmark = pytest.mark.helm

VENDORS = (
    "v1.25.16-eks-4c6f25a",
    "v1.25.0-0",
    "v1.29.0-rc.1",
    "v1.31.4-gke.100",
    "v1.31.4-gke.1372000+abc",
    "v1.33.2+k3s1",
    "v1.34.1+rke2r1",
    "v1.35.0-alpha.2.7+0123456789abcd",
)


@pytest.mark.parametrize("version", VENDORS)
def test_version_suffix_is_accepted(version):
    """The chart accepts a version with a vendor's suffix, although semantic versioning treats it as a pre-release."""
    assert refusal({}, version) == ""


def test_old_cluster_is_refused():
    """Helm refuses a Kubernetes version that is too old, even if it has a vendor's suffix."""
    assert "kubeVersion: >=1.25.0-0 which is incompatible with Kubernetes v1.24.17" in refusal({}, "v1.24.17-eks-1")


@pytest.mark.parametrize(
    ("values", "enough", "too_old"),
    [
        (NODE_PORT, ("v1.34.1-gke.100", "v1.34.0+k3s1", "v1.34.0-eks-1"), ("v1.33.9-gke.100", "v1.33.9+k3s1")),
        (SERF, ("v1.29.0-eks-1", "v1.29.3+k3s1"), ("v1.28.15-eks-1", "v1.28.9+rke2r1")),
    ],
    ids=["node port", "serf"],
)
def test_values_for_later_versions_are_refused(values, enough, too_old):
    """Helm refuses values that need a later version of Kubernetes than the cluster has."""
    assert [refusal(values, version) for version in enough] == ["", *("" for _ in enough[1:])]
    assert all("needs Kubernetes 1." in refusal(values, version) for version in too_old)
