"""`--registry-filter` keeps a registry out of the cluster completely, as SECURITY.md says."""

import time
from collections.abc import Iterator

import pytest

from app.access.access import Access
from app.access.headers import ASSIGNED_CHILD
from app.access.key_file import read_http_keys
from lab.nodes.herd import pull_everywhere
from lab.nodes.holders import wait_until_known
from lab.nodes.http import ask
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab
from lab.nodes.rykte import REGISTRY_PORT
from lab.nodes.upstream import NAME
from lab.waiting import wait_until
from tests.integration.request_recorder import RequestRecorder

_RECORDER_PORT = 5999


@pytest.fixture
def lab(shared_lab: Lab) -> Iterator[Lab]:
    shared_lab.heal()
    yield shared_lab
    shared_lab.upstream.namespace.full_speed()


def served(lab: Lab, digests: list[str]) -> list[str]:
    """Request content from `n1` as another mirror, also under an admitted name. Return the hits."""
    victim, member = lab.nodes["n1"], lab.nodes["n2"]
    access, address = Access(read_http_keys(lab.key_file), time.time), victim.namespace.address
    host = f"{address}:{REGISTRY_PORT}"

    def status(path: str) -> int:
        headers = {"Authorization": access.sign("HEAD", host, path, {}), "Host": host, ASSIGNED_CHILD: "1"}
        return ask(member.namespace, REGISTRY_PORT, "HEAD", path, headers=headers, host=address).status

    return [
        path
        for digest in digests
        for registry in (NAME, NAME.partition(":")[0], "public.test")
        for path in (f"/v2/team/secret/{kind}/{digest}?ns={registry}" for kind in ("blobs", "manifests"))
        if status(path) != 404
    ]


def test_an_excluded_registry(lab: Lab) -> None:
    """A node neither advertises nor serves its content under any name, and tells no other node its digests.

    This is also true during a download, and if the mirror restarts in the middle of it.
    """
    victim, member = lab.restart_only_mirrors(("n1", "n2"), options=("--registry-filter", r"^registry\.test[:/]"))
    member.rykte.stop()
    member.rykte.options = ()
    lab.start_mirrors("n2")
    image = Image.of("excluded", 1000, *[6 * MEBIBYTE] * 4)
    digests = list(image.digests)
    lab.upstream.push(image, "team/secret", "v1")
    member.pull("team/secret:v1")
    wait_until_known(*digests, holder=member, at=victim)  # so a search would go to the member
    with RequestRecorder(lab, member.namespace, _RECORDER_PORT, REGISTRY_PORT) as recorder:
        member.namespace.redirect(REGISTRY_PORT, _RECORDER_PORT)
        lab.upstream.namespace.slow_down(8)
        pull = victim.start_pull("team/secret:v1", timeout_s=240)
        ingests = victim.containerd.blob(image.digest).parents[2] / "ingest"
        wait_until(
            "a layer grows",
            lambda: any(each.stat().st_size > MEBIBYTE for each in ingests.glob("*/data")),
            timeout_s=30,
        )
        lab.upstream.namespace.slow_down(1)
        assert served(lab, digests) == []
        victim.rykte.stop()
        lab.start_mirrors("n1")
        assert served(lab, digests) == []
        assert victim.rykte.sample("rykte_advertised_keys") == 0
        assert not pull.is_done()
        lab.upstream.namespace.full_speed()
        assert pull.outcome().ok
        assert served(lab, digests) == []
        assert victim.rykte.sample("rykte_advertised_keys") == 0
        wait_until("the recorder gets the requests of the node", lambda: "/directory/" in recorder.heads, timeout_s=30)
        assert [word for word in recorder.heads.split() if "sha256:" in word or "/herd/" in word] == []


def test_other_images_are_still_shared(lab: Lab) -> None:
    """Images that no filter excludes are shared, also while containerd has not yet recorded their repository."""
    nodes = lab.restart_only_mirrors(tuple(lab.nodes), options=("--registry-filter", r"^secret\.test[:/]"))
    image = Image.of("admitted", 8 * MEBIBYTE, 8 * MEBIBYTE, 100)
    lab.upstream.namespace.slow_down(50)
    assert all(pull.outcome().ok for pulls in pull_everywhere(lab, image).values() for pull in pulls)
    assert any(node.rykte.sample("rykte_sent_bytes_total", source="growing") for node in nodes)
