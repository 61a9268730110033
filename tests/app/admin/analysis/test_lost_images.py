"""Which layers are on no node, and which images the doctor therefore names."""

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
from tests.app.admin.scene import Scene

NAME = "reg.test/shop/web:1"
IMAGE = build_image([b"base", b"web"], own_platform())
BASE = IMAGE.layers[0].digest
FINDING = f"no node offers some layer of {NAME}"


@dataclass
class FakePeers:
    """Each peer responds with its status, by default 404. One whose status is None does not respond."""

    statuses: dict[str, int | None] = field(default_factory=dict)
    asked: list[str] = field(default_factory=list)

    def head(self, member: Member, _path: str, _headers: Mapping[str, str], _timeout_s: float) -> ResponseHead:
        self.asked.append(member.name)
        status = self.statuses.get(member.name, 404)
        if status is None:
            raise PeerError("timeout", member.name, "did not answer in time")
        return ResponseHead(status, {"content-length": "4"})


class Site(Scene):
    """A node that has the image without the layer `BASE`. Only `reg.test` is in an air gap."""

    def __init__(self, image: TestImage = IMAGE, name: str = NAME, reason: str | None = None, **options: str) -> None:
        super().__init__(None, reason=reason, keys=0, **options)
        self.peers = FakePeers()
        self.store.put_image(name, image)
        self.store.drop_blob(BASE)

    def let_filters_match(self, *statuses: int | None) -> None:
        """Add a peer for each status, whose filter matches `BASE`."""
        members = [replace(self.other, name=f"peer-{number}") for number in range(len(statuses))]
        self.directory.holders[BASE.fingerprint] = members
        self.peers.statuses = {member.name: status for member, status in zip(members, statuses, strict=True)}

    def finding(self) -> str:
        node = replace(self.status, air_gaps=make_air_gaps("reg.test"))
        return OwnLostImages(node, self.peers).problem  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("statuses", "finding"),
    [
        pytest.param((), FINDING, id="no filter matches"),
        pytest.param((404, 404, 404), FINDING, id="filters match by chance"),
        pytest.param((404, 200), "", id="a peer has it"),
        pytest.param((404, 503), "", id="a busy peer may have it"),
        pytest.param((404, None), "", id="a silent peer may have it"),
    ],
)
def test_a_layer_is_lost_if_each_candidate_denies_it(statuses: tuple[int | None, ...], finding: str) -> None:
    """The peers' responses decide, and not their filters."""
    site = Site()
    site.let_filters_match(*statuses)

    assert site.finding() == finding


def test_a_layer_with_many_candidates_costs_no_request() -> None:
    """Chance does not explain 100 matches."""
    site = Site()
    site.let_filters_match(*[200] * 100)

    assert (site.finding(), site.peers.asked) == ("", [])


def test_a_layer_of_several_images_costs_one_request() -> None:
    """The finding names each image once, by a tag."""
    site = Site()
    site.store.put_image(f"reg.test/shop/web@{IMAGE.digest}", IMAGE)
    site.store.put_image("reg.test/tool:2", build_image([b"base", b"tool"], own_platform()))
    site.store.drop_blob(BASE)
    site.let_filters_match(404)

    assert (site.finding(), site.peers.asked) == (f"{FINDING}, reg.test/tool:2", ["peer-0"])


def test_a_mirror_that_starts_finds_nothing() -> None:
    """It does not know yet what its peers have."""
    assert Site(reason="waiting for the peers to report their content").finding() == ""


@pytest.mark.parametrize(("status", "finding"), [(200, ""), (404, FINDING)])
def test_a_peer_whose_filter_has_not_arrived_is_asked(status: int, finding: str) -> None:
    """It has just joined, and may have any layer."""
    site = Site()
    site.directory.rows[site.other.name] = FilterStatus(keys=None, age_s=1.0, misses={})
    site.peers.statuses[site.other.name] = status

    assert site.finding() == finding


_WHOLE = build_image([b"whole"], own_platform())
_FOREIGN = build_image([b"base"], "plan9/mips")
_ALSO_RUNS = runnable_platforms()[-1]


@pytest.mark.parametrize(
    ("image", "finding"),
    [
        pytest.param(build_index({"plan9/mips": _FOREIGN, own_platform(): IMAGE}), FINDING, id="own platform"),
        pytest.param(build_index({_ALSO_RUNS: build_image([b"base"], _ALSO_RUNS)}), FINDING, id="also runs"),
        pytest.param(build_index({"plan9/mips": _FOREIGN, own_platform(): _WHOLE}), "", id="other platform"),
        pytest.param(build_index({"unknown/unknown": IMAGE, own_platform(): _WHOLE}), "", id="attestation"),
        pytest.param(build_index({"plan9/mips": _FOREIGN}), "", id="foreign index"),
        pytest.param(_FOREIGN, "", id="foreign manifest"),
    ],
)
def test_only_what_runs_on_this_node_counts(image: TestImage, finding: str) -> None:
    """A layer that only another platform needs is not missed."""
    assert Site(image).finding() == finding


@pytest.mark.parametrize(("registry", "missing"), [("reg.test", (str(BASE),)), ("other.test", ())])
def test_the_list_knows_a_platform_that_only_also_runs(registry: str, missing: tuple[str, ...]) -> None:
    """In an air gap, the list of images judges the same manifest as the doctor."""
    site = Site(build_index({_ALSO_RUNS: build_image([b"base"], _ALSO_RUNS)}))
    node = replace(site.status, air_gaps=make_air_gaps(registry))

    (held,) = OwnImages(node).report(for_peer=True).images

    assert held.missing == missing


@pytest.mark.parametrize(
    ("name", "options"),
    [
        pytest.param("quay.io/shop/web:1", {}, id="with a registry"),
        pytest.param(NAME, {"registry_filter": "/shop/"}, id="excluded repository"),
        pytest.param(NAME, {"registry_filter": ":1$"}, id="excluded tag"),
        pytest.param(NAME, {"strict_registry": "reg.test"}, id="strict"),
    ],
)
def test_only_shared_images_in_an_air_gap_count(name: str, options: dict[str, str]) -> None:
    """Peers get no request for other images, and can't read their names in a finding."""
    site = Site(IMAGE, name, None, **options)
    site.let_filters_match(404)

    assert (site.finding(), site.peers.asked) == ("", [])
