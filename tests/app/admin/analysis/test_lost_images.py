"""Tests for finding *lost* images: the node has the image, but one of its layers is on no node.

containerd can discard a layer after unpacking it. The image then still runs on this node, but no other node can pull
it. That matters only in an *air gap*, where no registry can send the layer, and `rykte doctor` then shows it as a
problem.

The node looks for the layer among its *peers*, the other nodes. Each peer publishes a Bloom filter of its content, and
a peer whose filter matches the layer is a *candidate*. Filters can match by chance, so the node asks the candidates.

In each test, the node has an image whose layer `base` is missing, and only the registry `reg.test` is in an air gap.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

import pytest

from app.admin.analysis.lost_images import OwnLostImages
from app.admin.reporting.own_images import OwnImages
from app.directory.directory import FilterStatus
from app.oci.platform import own_platform, runnable_platforms
from app.peers.errors import PeerError
from app.peers.http_message import ResponseHead
from gossip.membership import Member
from lab.fakes.permissive import make_air_gaps
from lab.images import TestImage, build_image, build_index
from tests.app.admin.reporting_node import ReportingNode

NAME = "reg.test/shop/web:1"
IMAGE = build_image([b"base", b"web"], own_platform())
BASE_LAYER = IMAGE.layers[0].digest
IMAGE_IS_LOST = f"no node offers some layer of {NAME}"
NO_PROBLEM = ""
#: In place of an HTTP status, for a peer that does not respond.
NO_RESPONSE = None


@dataclass
class FakePeers:
    """Responds to the node's HEAD requests for a layer."""

    #: By the peer's name. The default is 404, and `NO_RESPONSE` is a timeout.
    http_statuses: dict[str, int | None] = field(default_factory=dict)
    asked_peers: list[str] = field(default_factory=list)

    def head(self, member: Member, _path: str, _headers: Mapping[str, str], _timeout_s: float) -> ResponseHead:
        self.asked_peers.append(member.name)
        http_status = self.http_statuses.get(member.name, 404)
        if http_status is None:
            raise PeerError("timeout", member.name, "did not answer in time")
        return ResponseHead(http_status, {"content-length": "4"})


def _node_without_base_layer(image: TestImage = IMAGE, *, name: str = NAME, **options: str) -> ReportingNode:
    node = ReportingNode(**options)
    node.store.put_image(name, image)
    node.store.drop_blob(BASE_LAYER)
    return node


def _add_candidates(node: ReportingNode, *, http_statuses: list[int | None]) -> FakePeers:
    """Add a peer for each status, whose filter matches the base layer."""
    peers = FakePeers({f"peer-{number}": http_status for number, http_status in enumerate(http_statuses)})
    node.directory.holders[BASE_LAYER.fingerprint] = [replace(node.peer, name=name) for name in peers.http_statuses]
    return peers


def _find_problem(node: ReportingNode, peers: FakePeers) -> str:
    """Return the text about the node's lost images, if only `reg.test` is in an air gap."""
    status = replace(node.status, air_gaps=make_air_gaps("reg.test"))
    return OwnLostImages(status, peers).problem  # type: ignore[arg-type]


# -- a layer counts as lost only if that is certain, and finding out costs few requests --


@pytest.mark.parametrize(
    ("http_statuses", "problem"),
    [
        pytest.param([], IMAGE_IS_LOST, id="no filter matches"),
        pytest.param([404, 404, 404], IMAGE_IS_LOST, id="filters match by chance"),
        pytest.param([404, 200], NO_PROBLEM, id="a peer has it"),
        pytest.param([404, 503], NO_PROBLEM, id="a busy peer may have it"),
        pytest.param([404, NO_RESPONSE], NO_PROBLEM, id="a silent peer may have it"),
    ],
)
def test_a_layer_is_lost_if_each_candidate_denies_it(http_statuses: list[int | None], problem: str) -> None:
    node = _node_without_base_layer()
    peers = _add_candidates(node, http_statuses=http_statuses)

    assert _find_problem(node, peers) == problem


def test_a_layer_with_many_candidates_costs_no_request() -> None:
    """More than eight filters don't all match by chance, so some peer surely has the layer."""
    node = _node_without_base_layer()
    peers = _add_candidates(node, http_statuses=[200] * 100)

    assert _find_problem(node, peers) == NO_PROBLEM
    assert peers.asked_peers == []


def test_a_layer_of_several_images_costs_only_one_request() -> None:
    node = _node_without_base_layer()
    node.store.put_image(f"reg.test/shop/web@{IMAGE.digest}", IMAGE)  # a second name for the same image
    node.store.put_image("reg.test/tool:2", build_image([b"base", b"tool"], own_platform()))
    node.store.drop_blob(BASE_LAYER)
    peers = _add_candidates(node, http_statuses=[404])

    assert _find_problem(node, peers) == f"{IMAGE_IS_LOST}, reg.test/tool:2"
    assert peers.asked_peers == ["peer-0"]


def test_nothing_is_lost_while_a_mirror_of_another_protocol_version_may_have_it() -> None:
    node = _node_without_base_layer()
    node.directory.has_other_protocol = True

    assert _find_problem(node, FakePeers()) == NO_PROBLEM


def test_nothing_is_lost_before_the_peers_filters_have_arrived() -> None:
    node = _node_without_base_layer(why_not_ready="waiting for the peers to report their content")

    assert _find_problem(node, FakePeers()) == NO_PROBLEM


@pytest.mark.parametrize(
    ("http_status", "problem"),
    [pytest.param(200, NO_PROBLEM, id="it has the layer"), pytest.param(404, IMAGE_IS_LOST, id="it lacks it")],
)
def test_a_new_peer_whose_filter_has_not_arrived_is_asked_too(http_status: int, problem: str) -> None:
    node = _node_without_base_layer()
    node.directory.rows[node.peer.name] = FilterStatus(keys=None, age_s=1.0, misses={})  # no filter yet

    assert _find_problem(node, FakePeers({node.peer.name: http_status})) == problem


@pytest.mark.parametrize(
    ("name", "options"),
    [
        pytest.param("quay.io/shop/web:1", {}, id="not in the air gap"),
        pytest.param(NAME, {"registry_filter": "/shop/"}, id="excluded repository"),
        pytest.param(NAME, {"registry_filter": ":1$"}, id="excluded tag"),
        pytest.param(NAME, {"strict_registry": "reg.test"}, id="strict"),
    ],
)
def test_only_shared_images_in_an_air_gap_count(name: str, options: dict[str, str]) -> None:
    """Peers get no request for other images, and can't read their names in a finding of the doctor."""
    node = _node_without_base_layer(name=name, **options)
    peers = _add_candidates(node, http_statuses=[404])

    assert _find_problem(node, peers) == NO_PROBLEM
    assert peers.asked_peers == []


# -- platforms: of an index, a node needs only the *build* that it runs --

COMPLETE_BUILD = build_image([b"whole"], own_platform())
FOREIGN_BUILD = build_image([b"base"], "plan9/mips")
#: Not the node's own platform, but the node can run it, as amd64 runs programs for 386.
COMPATIBLE_PLATFORM = runnable_platforms()[-1]
COMPATIBLE_INDEX = build_index({COMPATIBLE_PLATFORM: build_image([b"base"], COMPATIBLE_PLATFORM)})


@pytest.mark.parametrize(
    ("image", "problem"),
    [
        pytest.param(
            build_index({"plan9/mips": FOREIGN_BUILD, own_platform(): IMAGE}), IMAGE_IS_LOST, id="own platform"
        ),
        pytest.param(COMPATIBLE_INDEX, IMAGE_IS_LOST, id="compatible platform"),
        pytest.param(
            build_index({"plan9/mips": FOREIGN_BUILD, own_platform(): COMPLETE_BUILD}), NO_PROBLEM, id="other platform"
        ),
        pytest.param(
            build_index({"unknown/unknown": IMAGE, own_platform(): COMPLETE_BUILD}), NO_PROBLEM, id="build metadata"
        ),
        pytest.param(build_index({"plan9/mips": FOREIGN_BUILD}), NO_PROBLEM, id="foreign index"),
        pytest.param(FOREIGN_BUILD, NO_PROBLEM, id="foreign manifest"),
    ],
)
def test_only_the_build_that_this_node_runs_can_be_lost(image: TestImage, problem: str) -> None:
    assert _find_problem(_node_without_base_layer(image), FakePeers()) == problem


@pytest.mark.parametrize(
    ("registry_in_air_gap", "missing_layers"),
    [
        pytest.param("reg.test", (str(BASE_LAYER),), id="in an air gap"),
        pytest.param("other.test", (), id="with a registry"),
    ],
)
def test_the_report_of_images_judges_a_compatible_build_in_an_air_gap(
    registry_in_air_gap: str, missing_layers: tuple[str, ...]
) -> None:
    """The API's list of images is made from that report, and must agree with the doctor."""
    node = _node_without_base_layer(COMPATIBLE_INDEX)
    status = replace(node.status, air_gaps=make_air_gaps(registry_in_air_gap))

    (image,) = OwnImages(status).report(for_peer=True).images

    assert image.missing == missing_layers
