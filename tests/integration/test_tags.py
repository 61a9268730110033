"""The tag rule with real containerds: the registry resolves tags, and pulls work while it is down."""

import re
import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from functools import partial

import pytest

from app.content.containerd.api import ContainerdApi
from app.upstream.decision import MIN_RETRY_DELAY_S
from app.upstream.watch import CHECK_DELAY_S
from lab.images import build_image, tar_layer
from lab.nodes.command import CommandFailed
from lab.nodes.containerd import Release
from lab.nodes.holders import wait_until_known, wait_until_served
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.upstream import LOGIN, NAME, Request
from lab.waiting import wait_until
from tests.integration.front_door import behind_front_door
from tests.integration.pushes import push_for_two_platforms, push_image

IMMUTABLE = "team/immutable"


@pytest.fixture(scope="module")
def whole_lab(release: Release) -> Iterator[Lab]:
    """Four nodes. The tags of one repository are immutable."""
    with Lab(release, ("n1", "n2", "n3", "n4"), immutable_tags=f"{IMMUTABLE}:") as lab:
        yield lab


@pytest.fixture
def shared_lab(whole_lab: Lab) -> Lab:
    """The lab, with the registry and all containerds running. Mirrors are not started.

    The fixture has this name so that the reports of failed tests contain the lab's logs.
    """
    whole_lab.heal()
    return whole_lab


@pytest.fixture
def nodes(shared_lab: Lab) -> Sequence[Node]:
    """The nodes with their mirrors."""
    shared_lab.start_mirrors("n1", "n2", "n3", "n4")
    return tuple(shared_lab.nodes.values())


def for_tag(requests: Sequence[Request], repository: str) -> list[str]:
    """Return the methods of the requests for the tag `main`."""
    return [request.method for request in requests if request.path == f"/v2/{repository}/manifests/main"]


# -- the registry is up ---------------------------------------------------------


def test_a_tag_that_moves(shared_lab: Lab, nodes: Sequence[Node]) -> None:
    """If a tag moves, all nodes get the new image. Only one of them downloads the layers from the registry."""
    old = push_image(shared_lab, "team/moves", "old")
    for node in nodes[:2]:
        node.pull("team/moves:main")
        assert node.points_to("team/moves:main") == old.digest
    new = push_image(shared_lab, "team/moves", "new")

    def pull_everywhere() -> None:
        nodes[0].pull("team/moves:main")
        for node in nodes[1:]:
            wait_until_known(*new.digests, holder=nodes[0], at=node)
            node.pull("team/moves:main")

    asked = shared_lab.upstream.requests_during(pull_everywhere)
    assert {node.points_to("team/moves:main") for node in nodes} == {new.digest}
    assert for_tag(asked, "team/moves") == ["HEAD"] * len(nodes)
    assert len([request for request in asked if new.layers[1].digest in request.path]) == 1


def test_an_image_that_the_registry_has_deleted(shared_lab: Lab, nodes: Sequence[Node]) -> None:
    """The registry has deleted an old image that some nodes still have incompletely. Pulls by its tag get the new
    image.
    """
    old = push_for_two_platforms(shared_lab, "team/deleted", "old")
    nodes[0].pull("team/deleted:main")
    nodes[0].containerd.ctr("content", "remove", str(old.layers[0].digest))
    nodes[1].pull_by_ctr("team/deleted:main", "--platform", "linux/arm64")
    new = push_for_two_platforms(shared_lab, "team/deleted", "new")
    shared_lab.upstream.forget("team/deleted", old.blobs)
    wait_until_known(f"{NAME}/team/deleted:main", holder=nodes[1], at=nodes[2])
    for node in nodes[1:3]:
        node.pull("team/deleted:main")
        assert node.points_to("team/deleted:main") == str(new.digest)


def test_credentials(shared_lab: Lab, nodes: Sequence[Node]) -> None:
    """The registry refuses wrong and missing credentials. Layers come from a peer."""
    image = push_image(shared_lab, "team/private", "1")
    with shared_lab.upstream.login_needed():
        nodes[0].pull("team/private:main", login=LOGIN)
        wait_until_served("team/private:main", *image.digests, holder=nodes[0], at=nodes[1])
        unknown = f"team/private@sha256:{'1' * 64}"
        assert not nodes[1].try_pull(unknown).ok
        for logins in ("", "puller:wrong"), ("puller:wrong", ""):
            for node, login in zip(nodes, logins, strict=False):
                assert not node.try_pull("team/private:main", login=login).ok
            time.sleep(MIN_RETRY_DELAY_S)  # an earlier failure counts only after this time
        for name in "team/private:main", unknown:
            assert re.search("no basic auth credentials|401 Unauthorized", nodes[1].try_pull(name).message)
        assert nodes[1].try_pull(unknown, login=LOGIN).message.endswith("not found")  # no hint hides a status
        asked = shared_lab.upstream.requests_during(lambda: nodes[1].pull("team/private:main", login=LOGIN))
        assert for_tag(asked, "team/private")
        assert not [request for request in asked if image.layers[1].digest in request.path]


def test_errors_keep_their_meaning(shared_lab: Lab, nodes: Sequence[Node]) -> None:
    """From the first attempt on, an error has the words by which programs retry, and "not found" only after a 404."""
    words = {"login": "502 Bad Gateway", "manifest": "Too Many Requests", "layer": "Service Unavailable"}
    images = {name: push_image(shared_lab, f"team/error-{name}", "1") for name in words}
    with behind_front_door(shared_lab) as set_plan:
        set_plan({"^/token.*error-login": 502, images["manifest"].digest: 429, images["layer"].layers[1].digest: 503})
        calls = {name: nodes[3].start_pull(f"team/error-{name}:main") for name in words}
        for name, call in calls.items():
            assert re.search(words[name], call.outcome().message)
            assert "not found" not in call.outcome().message
        assert nodes[3].try_pull("team/error-layer:missing").message.endswith("not found")
        assert "502 Bad Gateway" in nodes[3].try_pull("team/error-login:main").message
    nodes[3].rykte.stop()  # its checks would go on during the next tests


def test_immutable_tags(shared_lab: Lab, nodes: Sequence[Node]) -> None:
    """The registry gets a single request for an immutable tag. If no node has the image for a platform, a pull for this
    platform fails at most once.
    """
    first, second, *_ = nodes
    image = push_image(shared_lab, IMMUTABLE, "1")

    def pull_everywhere() -> None:
        first.pull(f"{IMMUTABLE}:main")
        for node in nodes[1:]:
            wait_until_served(f"{IMMUTABLE}:main", *image.digests, holder=first, at=node)
            node.pull(f"{IMMUTABLE}:main")

    assert for_tag(shared_lab.upstream.requests_during(pull_everywhere), IMMUTABLE) == ["HEAD"]
    old = push_for_two_platforms(shared_lab, IMMUTABLE, "old", "platforms")
    first.pull(f"{IMMUTABLE}:platforms")
    new = push_for_two_platforms(shared_lab, IMMUTABLE, "new", "platforms")
    shared_lab.upstream.forget(IMMUTABLE, old.blobs)
    wait_until_served(f"{IMMUTABLE}:platforms", holder=first, at=second)
    with pytest.raises(CommandFailed):
        second.pull_by_ctr(f"{IMMUTABLE}:platforms", "--platform", "linux/arm64")
    second.pull_by_ctr(f"{IMMUTABLE}:platforms", "--platform", "linux/arm64")
    assert second.points_to(f"{IMMUTABLE}:platforms") == str(new.digest)


def explain_and_pull(node: Node, reference: str) -> str:
    """Pull a tag, and return its digest. `rykte explain` must name that digest beforehand, and count no conflict."""
    conflicts = node.rykte.sample("rykte_tag_conflicts_total")
    explained = node.rykte.api(f"explain?image={NAME}/{reference}")
    assert node.rykte.sample("rykte_tag_conflicts_total") == conflicts
    node.pull(reference)
    assert node.points_to(reference) == explained["digest"]
    return explained["digest"]


@pytest.mark.parametrize("platform", ["amd64", "arm64"])
def test_a_pull_keeps_an_import(shared_lab: Lab, nodes: Sequence[Node], platform: str) -> None:
    """An imported immutable tag outlasts pulls, although a peer has pulled another image before, for any platform."""
    importer, peer, newcomer, _ = nodes
    reference = f"{IMMUTABLE}:{platform}"
    pulled = push_for_two_platforms(shared_lab, IMMUTABLE, platform, platform)
    peer.pull_by_ctr(reference, "--platform", f"linux/{platform}")
    wait_until("the peer has saved the confirmation", partial(_has_confirmation, peer, str(pulled.digest)))
    imported = build_image([tar_layer({"data": reference.encode()})])
    importer.containerd.import_as_k3s(f"{NAME}/{reference}", imported)
    for at, holder in (importer, peer), (newcomer, peer), (newcomer, importer):
        wait_until_served(reference, holder=holder, at=at)
    for _ in range(2):  # the first pull removes containerd's mark of an import
        assert explain_and_pull(importer, reference) == str(imported.digest)
    assert importer.rykte.api(f"explain?image={NAME}/{reference}&scope=cluster")["digest"] == str(pulled.digest)
    assert explain_and_pull(newcomer, reference) == str(pulled.digest)


# -- the registry is down -------------------------------------------------------


def test_an_outage_and_a_rate_limit(shared_lab: Lab, nodes: Sequence[Node]) -> None:
    """In an outage, the first attempt works. After a 429, only a stale tag works, and at the second attempt."""
    holder, puller, lenient, _ = nodes
    lenient.rykte.stop()
    lenient.rykte.options = "--stale-tags", ".", "--strict-registry", f"{NAME.partition(':')[0]}/team/secret"
    shared_lab.start_mirrors("n3")
    lenient.rykte.options = ()
    images = {name: push_image(shared_lab, f"team/{name}", "1", "latest") for name in ("token", "limited", "secret")}
    with behind_front_door(shared_lab) as set_plan:
        for name, image in images.items():
            holder.pull(f"team/{name}:latest")
            for node in (puller, lenient) if name != "secret" else ():
                wait_until_served(f"team/{name}:latest", *image.digests, holder=holder, at=node)
        set_plan({"^/token.*team%2Ftoken": 503, "/manifests/": 429})
        in_outage = puller.start_pull("team/token:latest")
        attempts = [(puller, "limited", False), (lenient, "limited", True), (lenient, "secret", False)]
        for node, name, _ in attempts:
            assert not node.try_pull(f"team/{name}:latest").ok
        time.sleep(MIN_RETRY_DELAY_S)  # an earlier failure counts only after this time
        for node, name, works in attempts:
            assert node.try_pull(f"team/{name}:latest").ok is works
            assert node.has_whole(images[name]) is works
        assert in_outage.outcome().image_id == images["token"].config.digest, in_outage.outcome()
    wait_until("the tag is counted", lambda: puller.rykte.sample("rykte_outage_tags_total") > 0)
    lenient.rykte.stop()


def test_holders_with_different_digests(shared_lab: Lab, nodes: Sequence[Node]) -> None:
    """In an outage, the digest that the registry confirmed last wins, whatever has happened to the records since.

    The second node lacks a layer of that image, which the third one has. The third one's own tag is from an archive.
    """
    first, second, third, _ = nodes
    reference, archive = "team/differs:main", str(shared_lab.directory / "old.tar")
    old = push_image(shared_lab, "team/differs", "old")
    first.pull(reference)
    # Without this option, ctr 2 streams the archive through containerd, and the import has met one that ended early.
    local = ["--local"] if "--local" in first.containerd.ctr("images", "export", "--help") else []
    first.containerd.ctr("images", "export", *local, archive, f"{NAME}/{reference}")
    new = push_image(shared_lab, "team/differs", "new")
    second.pull(reference)
    third.pull(f"team/differs@{new.digest}")
    second.containerd.ctr("content", "remove", new.layers[1].digest)
    first.containerd.ctr("images", "import", *local, archive)
    third.containerd.import_as_k3s(f"{NAME}/{reference}", build_image([tar_layer({"data": b"oldest"})]))
    shared_lab.upstream.push(old, "team/differs", "older")
    nodes[3].pull("team/differs:older")
    nodes[3].containerd.ctr("images", "tag", f"{NAME}/team/differs:older", f"{NAME}/{reference}")
    for node in first, second:
        is_saved = partial(_has_confirmation, node, node.points_to(reference))
        wait_until(f"{node.name} has saved the confirmation", is_saved)
    shared_lab.restart_only_mirrors(list(shared_lab.nodes))
    for holder in first, second, nodes[3]:
        wait_until_served(reference, holder=holder, at=third)
    with shared_lab.registry_refusing_connections():
        assert explain_and_pull(third, reference) == new.digest
        assert third.rykte.api("status")["registries"] == {NAME: "down"}
        assert third.rykte.api("doctor")["outages"] == [NAME]
        newest = push_image(shared_lab, "team/differs", "newest")
    third.pull(reference)
    assert third.points_to(reference) == newest.digest


def test_a_pull_of_an_imported_image(shared_lab: Lab, nodes: Sequence[Node]) -> None:
    """containerd removes the mark of an import even if a pull finds the same digest, so that pull can confirm it."""
    node, reference = nodes[0], "team/imported:main"
    node.containerd.import_as_k3s(f"{NAME}/{reference}", push_for_two_platforms(shared_lab, "team/imported", "1"))
    with closing(ContainerdApi(node.containerd.socket, "k8s.io")) as api:
        assert api.image(f"{NAME}/{reference}").is_imported
        node.pull(reference)
        assert not api.image(f"{NAME}/{reference}").is_imported


@pytest.mark.parametrize("part", ["manifest", "layer"])
def test_a_delayed_pull(shared_lab: Lab, nodes: Sequence[Node], part: str) -> None:
    """A tenant delays a pull until the tag has moved, and ends it in a refused attempt. The new image still wins."""
    tenant, holder, third, _ = nodes
    repository, reference = f"team/delayed-{part}", f"team/delayed-{part}:main"
    old = push_image(shared_lab, repository, "old")
    ref = f"{part}-{old.digest if part == 'manifest' else old.layers[1].digest}"
    with tenant.containerd.locking(ref):
        delayed = tenant.start_pull(reference, 180)
        wait_until("the tag is resolved", lambda: for_tag(shared_lab.upstream.requests(), repository))
        time.sleep(CHECK_DELAY_S + 1)
        new = push_image(shared_lab, repository, "new")
        holder.pull(reference)
        with behind_front_door(shared_lab) as set_plan:
            set_plan({"/manifests/main": 429})
            assert not tenant.try_pull(reference).ok
    assert delayed.outcome().ok
    for node, image in (tenant, old), (holder, new):
        wait_until(f"{node.name} has saved the confirmation", partial(_has_confirmation, node, image.digest))
        wait_until_served(reference, *image.digests, holder=node, at=third)
    with shared_lab.registry_refusing_connections():
        third.pull(reference)
    assert third.points_to(reference) == new.digest


def _has_confirmation(node: Node, digest: str) -> bool:
    return "rykte.confirmed." in node.containerd.ctr("content", "list", f"digest=={digest}")


def test_a_member_that_invents_an_outage(shared_lab: Lab, nodes: Sequence[Node]) -> None:
    """A member has its own image under a tag, and can't reach the registry. That changes nothing for other nodes."""
    hostile, victim, *_ = nodes
    reference = "team/private-target:main"
    foreign = push_image(shared_lab, "team/private-target", "foreign")
    hostile.pull(reference)
    real = push_image(shared_lab, "team/private-target", "real")
    wait_until_known(f"{NAME}/{reference}", holder=hostile, at=victim)
    with shared_lab.registry_refusing_connections(hostile), behind_front_door(shared_lab):
        assert not victim.try_pull(reference, login="puller:wrong").ok
        assert hostile.try_pull(reference).image_id == foreign.config.digest
        assert not victim.try_pull(reference, login="puller:wrong").ok
        victim.pull(reference, login=LOGIN)
    assert victim.points_to(reference) == real.digest
