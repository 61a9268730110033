"""Who gets a private image in an outage, with real kubelets, their records, and a credential provider.

The node `HOLDER` pulls all images while the registry works, some of them before the chart is installed. Then the
registry responds 503 to everybody, and pods try these images on two other nodes, of which `STRANGER` is in another
pool. A pod must start if the working registry would have given it the image, and only then.

The credential provider plays ECR: it gives pods without a secret a new token for each pull, with the node's name in it.
So no login on the holder equals one on another node, and only the kubelet's records can open these images.
"""

from collections.abc import Iterator

import pytest

from lab.built_image import build_image
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.disk import KUBEADM
from lab.kubernetes.images import pause_image
from lab.kubernetes.release import Release
from lab.nodes import leftovers
from tests.e2e.certs_dirs import wait_for_hosts_toml
from tests.e2e.tenants_pods import assert_pod_is_refused, assert_pod_starts, image_name
from tests.e2e.tenants_registry import REGISTRY, TenantsRegistry, install_credential_provider, running_registry

pytestmark = pytest.mark.timeout(900)  # includes the cluster, the image and the install

HOLDER = "n1"
PULLER = "n2"
STRANGER = "n3"
POOL_BY_NODE = {HOLDER: "shop", PULLER: "shop", STRANGER: "tenants"}

#: Go's JSON, which the kubelet hashes, and the form of containerd's login each escape some of these characters.
PASSWORD = 'p<w>&"é\n+%1'
#: The options of `kubectl create secret docker-registry`, by the Secret's name. The kubelet's hash covers an email
#: address, which the mirror never gets.
SECRET_OPTIONS = {
    "plain": [f"--docker-password={PASSWORD}"],
    "email": [f"--docker-password={PASSWORD}", "--docker-email=team@example.test"],
    "wrong": ["--docker-password=wrong"],
}

#: The secret with which the holder pulls each repository. The credential provider covers those below `cloud/`.
HELD_BEFORE_INSTALL = {"old/public": "email", "old/plain": "plain", "cloud/old": None}
HELD_AFTER_INSTALL = {
    "new/public": None,
    "new/plain": "plain",
    "new/email": "email",
    "cloud/new": None,
    "cloud/tenant": "plain",
    "last/public": None,
}
#: The other nodes pull this in advance, since a node's first pull from a registry costs an attempt in an outage.
WARM_UP_REPOSITORY = "first/public"
#: The repositories that only a node's token may read. All others are public, or need the team's password.
NODE_TOKEN_REPOSITORIES = ("cloud/old", "cloud/new")


def may_read(login: str, repository: str) -> bool:
    if repository in NODE_TOKEN_REPOSITORIES:
        return login.startswith((f"cloud:{HOLDER}-", f"cloud:{PULLER}-"))
    return repository.endswith("/public") or login == f"team:{PASSWORD}"


# --- The cluster in the outage


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    # With the settings of EKS, containerd would discard the layers of the images from before the install.
    with Cluster(list(POOL_BY_NODE), KUBEADM) as cluster:
        for name, pool in POOL_BY_NODE.items():
            cluster.kubectl("label", "node", name, f"cloud.google.com/gke-nodepool={pool}")
            install_credential_provider(cluster.nodes[name])
        for name, options in SECRET_OPTIONS.items():
            login_options = [f"--docker-server={REGISTRY}", "--docker-username=team", *options]
            cluster.kubectl("create", "secret", "docker-registry", name, *login_options)
        yield cluster
    assert leftovers.remains(cluster.name) == {}  # the cluster has left nothing on this machine


@pytest.fixture(scope="module", autouse=True)
def outage(cluster: Cluster) -> Iterator[None]:
    """The holder has all images, the chart runs with its default values, and the registry is down."""
    repositories = (*HELD_BEFORE_INSTALL, *HELD_AFTER_INSTALL, WARM_UP_REPOSITORY)
    registry = TenantsRegistry({repository: pause_image(repository.encode()) for repository in repositories}, may_read)
    with running_registry(cluster, registry):
        for repository, secret in HELD_BEFORE_INSTALL.items():
            assert_pod_starts(cluster, HOLDER, repository, secret)
        for node in (PULLER, STRANGER):
            assert_pod_starts(cluster, node, WARM_UP_REPOSITORY, secret=None)

        rykte = Release(cluster, build_image(cluster.directory))
        rykte.ensure_installed()
        for node in cluster.nodes.values():
            wait_for_hosts_toml(node, REGISTRY, timeout_s=60)
        for repository, secret in HELD_AFTER_INSTALL.items():
            assert_pod_starts(cluster, HOLDER, repository, secret)

        # A refusal shows something only on a node that knows the holder's images, and that has noticed the outage.
        registry.is_down = True
        for node in (PULLER, STRANGER):
            rykte.wait_until_holder_is_known(node, image_name("last/public"))
            assert_pod_starts(cluster, node, "last/public", secret=None)
        yield


@pytest.mark.parametrize(
    ("repository", "secret"),
    [
        pytest.param("old/plain", None, id="no secret"),
        pytest.param("new/plain", "wrong", id="a wrong secret"),
        pytest.param("new/email", None, id="no secret, held with an email address"),
        pytest.param("cloud/tenant", None, id="the node's token, held with a tenant's secret"),
    ],
)
def test_a_pod_without_access_is_refused(cluster: Cluster, repository: str, secret: str | None) -> None:
    assert_pod_is_refused(cluster, PULLER, repository, secret)


@pytest.mark.parametrize(
    ("repository", "secret"),
    [
        pytest.param("new/public", None, id="public"),
        pytest.param("old/public", None, id="public, held with a secret from before the install"),
        pytest.param("cloud/new", None, id="the node's token"),
        pytest.param("cloud/old", None, id="the node's token, from before the install"),
        pytest.param("new/plain", "plain", id="a secret"),
        pytest.param("old/plain", "plain", id="a secret, from before the install"),
        pytest.param("new/email", "email", id="a secret with an email address"),
        pytest.param("cloud/tenant", "plain", id="a secret beside the node's token"),
    ],
)
def test_a_pod_with_access_starts(cluster: Cluster, repository: str, secret: str | None) -> None:
    assert_pod_starts(cluster, PULLER, repository, secret)


def test_a_pod_without_a_secret_is_refused_on_a_node_that_got_the_image_in_the_outage(cluster: Cluster) -> None:
    assert_pod_starts(cluster, PULLER, "new/plain", "plain")

    assert_pod_is_refused(cluster, PULLER, "new/plain", secret=None)


def test_the_token_of_another_pool_is_refused(cluster: Cluster) -> None:
    assert_pod_starts(cluster, PULLER, "cloud/new", secret=None)  # so the grant for the holder's pool has spread

    assert_pod_is_refused(cluster, STRANGER, "cloud/new", secret=None)


def test_a_secret_opens_its_image_in_another_pool_too(cluster: Cluster) -> None:
    assert_pod_starts(cluster, STRANGER, "old/plain", "plain")
