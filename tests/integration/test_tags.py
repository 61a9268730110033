"""Which image a tag gives, with real containerds and a real registry.

A tag can move, so a peer's `team/app:main` may be outdated. While the registry works, it therefore *resolves* each tag
to a digest, and the peers send only the content. The exception is a tag that the operator has declared *immutable*: any
node that has it may resolve it.

In an outage, the peers resolve all tags. If they disagree, the digest with the latest confirmation wins. A mirror saves
such a confirmation as a label in containerd. An imported image has none.

The tests share one lab of four nodes, so each has repositories or tags of its own. `push_image` pushes the tag `main`
by default, with a small and a large layer; another `seed` gives another image. `behind_front_door` puts a proxy before
the registry, and its `set_plan` takes the error status for each path that matches a pattern.
"""

import re
import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from functools import partial

import pytest

from app.content.containerd.api import ContainerdApi
from app.names.decision import MIN_RETRY_DELAY_S
from app.outages.watch import CHECK_DELAY_S
from lab.images import build_image, tar_layer
from lab.nodes.command import CommandFailed
from lab.nodes.containerd import Release
from lab.nodes.holders import wait_until_granted, wait_until_known, wait_until_marked, wait_until_served
from lab.nodes.lab import Lab
from lab.nodes.node import Node, PullFailed
from lab.nodes.upstream import LOGIN, REGISTRY, Request
from lab.waiting import wait_until
from tests.integration.chart_nodes import finished_pulls, is_containerd_1
from tests.integration.front_door import behind_front_door
from tests.integration.pushes import push_for_two_platforms, push_image

#: The only repository whose tags are immutable.
IMMUTABLE = "team/immutable"
WRONG_LOGIN = "puller:wrong"
NO_LOGIN = ""


@pytest.fixture(scope="module")
def unstarted_lab(release: Release) -> Iterator[Lab]:
    with Lab(release, ("n1", "n2", "n3", "n4"), immutable_tags=f"{IMMUTABLE}:") as lab:
        yield lab


@pytest.fixture
def shared_lab(unstarted_lab: Lab) -> Lab:
    """The lab, with the registry and all containerds running. conftest.py finds its logs by this fixture's name."""
    unstarted_lab.repair_and_start()
    return unstarted_lab


@pytest.fixture
def nodes(shared_lab: Lab) -> Sequence[Node]:
    """The four nodes, with running mirrors."""
    shared_lab.start_mirrors()
    return tuple(shared_lab.nodes.values())


def methods_for_tag_main(requests: Sequence[Request], repository: str) -> list[str]:
    """Return the method of each request for the tag `main` of this repository."""
    return [request.method for request in requests if request.path == f"/v2/{repository}/manifests/main"]


def requests_for_digest(requests: Sequence[Request], digest: str) -> list[Request]:
    return [request for request in requests if digest in request.path]


def wait_until_confirmation_is_saved(node: Node, digest: str) -> None:
    wait_until(
        f"{digest} has the label of a confirmation on {node.name}",
        partial(node.containerd.ctr, "content", "list", f"digest=={digest}"),
        satisfies=lambda listing: "rykte.confirmed." in listing,
    )


def explain_and_pull(node: Node, reference: str) -> str:
    """Pull a tag, and return its digest. `rykte explain` must name that digest beforehand, and count no conflict."""
    conflicts_before = node.rykte.read_metric("rykte_tag_conflicts_total")
    explained_digest = node.rykte.api(f"explain?image={REGISTRY}/{reference}")["digest"]
    assert node.rykte.read_metric("rykte_tag_conflicts_total") == conflicts_before

    node.pull(reference)
    assert node.points_to(reference) == explained_digest
    return explained_digest


# -- the registry is up ---------------------------------------------------------


def test_a_moved_tag_gives_all_nodes_the_new_image_with_one_download(shared_lab: Lab, nodes: Sequence[Node]) -> None:
    first, *others = nodes
    old = push_image(shared_lab, "team/moves", seed="old")
    for node in nodes[:2]:
        node.pull("team/moves:main")
        assert node.points_to("team/moves:main") == old.digest
    new = push_image(shared_lab, "team/moves", seed="new")

    def pull_everywhere() -> None:
        first.pull("team/moves:main")
        for node in others:
            wait_until_known(*new.digests, holder=first, at=node)
            node.pull("team/moves:main")

    requests = shared_lab.upstream.requests_during(pull_everywhere)

    assert {node.points_to("team/moves:main") for node in nodes} == {new.digest}
    # Each node has asked the registry for the tag, but only one has downloaded the large layer.
    assert methods_for_tag_main(requests, "team/moves") == ["HEAD"] * len(nodes)
    assert len(requests_for_digest(requests, new.layers[1].digest)) == 1


def test_a_tag_gives_the_new_image_although_peers_have_parts_of_the_deleted_image(
    shared_lab: Lab, nodes: Sequence[Node]
) -> None:
    """Two nodes have parts of a tag's old image, which the registry has deleted. A pull of that image could not
    finish.
    """
    lacks_a_layer, has_other_platform, newcomer, _ = nodes
    reference = "team/deleted:main"
    old = push_for_two_platforms(shared_lab, "team/deleted", seed="old")
    lacks_a_layer.pull(reference)
    lacks_a_layer.containerd.ctr("content", "remove", str(old.layers[0].digest))
    has_other_platform.pull_by_ctr(reference, "--platform", "linux/arm64")

    new = push_for_two_platforms(shared_lab, "team/deleted", seed="new")
    shared_lab.upstream.remove_from_repository("team/deleted", old.blobs)
    wait_until_known(f"{REGISTRY}/{reference}", holder=has_other_platform, at=newcomer)

    for node in has_other_platform, newcomer:
        node.pull(reference)
        assert node.points_to(reference) == str(new.digest)


def test_credentials(shared_lab: Lab, nodes: Sequence[Node]) -> None:
    """The registry refuses a wrong or missing login although a peer has the image. The right one gets its layers."""
    holder, puller, *_ = nodes
    reference = "team/private:main"
    unknown_digest = f"team/private@sha256:{'1' * 64}"
    image = push_image(shared_lab, "team/private", seed="1")
    with shared_lab.upstream.requiring_login():
        holder.pull(reference, login=LOGIN)
        wait_until_served(reference, *image.digests, holder=holder, at=puller)

        # Both nodes are refused, also at a second attempt that the mirror takes for the kubelet's retry.
        assert not puller.try_pull(unknown_digest).ok
        for holder_login, puller_login in (NO_LOGIN, WRONG_LOGIN), (WRONG_LOGIN, NO_LOGIN):
            assert not holder.try_pull(reference, login=holder_login).ok
            assert not puller.try_pull(reference, login=puller_login).ok
            time.sleep(MIN_RETRY_DELAY_S)

        # The errors still show what the registry has responded. No hint of the mirror hides the status.
        for name in reference, unknown_digest:
            assert re.search("no basic auth credentials|401 Unauthorized", puller.try_pull(name).message)
        assert puller.try_pull(unknown_digest, login=LOGIN).message.endswith("not found")

        # With the right login, the registry resolves the tag, and the holder sends the layers.
        requests = shared_lab.upstream.requests_during(lambda: puller.pull(reference, login=LOGIN))
        assert methods_for_tag_main(requests, "team/private")
        assert requests_for_digest(requests, image.layers[1].digest) == []


def test_the_error_of_a_failed_pull_names_the_registrys_status(shared_lab: Lab, nodes: Sequence[Node]) -> None:
    """Programs read a failed pull's error to decide on a retry. So it must name the status, and say "not found" only
    after a 404.
    """
    node = nodes[3]
    push_image(shared_lab, "team/error-login", seed="1")
    failing_manifest = push_image(shared_lab, "team/error-manifest", seed="1").digest
    failing_layer = push_image(shared_lab, "team/error-layer", seed="1").layers[1].digest
    expected_words = {
        "team/error-login:main": "502 Bad Gateway",
        "team/error-manifest:main": "Too Many Requests",
        "team/error-layer:main": "Service Unavailable",
    }

    with behind_front_door(shared_lab) as set_plan:
        set_plan({"^/token.*error-login": 502, failing_manifest: 429, failing_layer: 503})
        first_attempts = {reference: node.start_pull(reference) for reference in expected_words}

        for reference, attempt in first_attempts.items():
            error = attempt.outcome().message
            assert expected_words[reference] in error
            assert "not found" not in error
        assert node.try_pull("team/error-layer:missing").message.endswith("not found")
        error_of_second_attempt = node.try_pull("team/error-login:main").message
        assert "502 Bad Gateway" in error_of_second_attempt

    node.rykte.stop()  # or it would go on checking the registry during the next tests


def test_the_registry_resolves_an_immutable_tag_only_once(shared_lab: Lab, nodes: Sequence[Node]) -> None:
    first, *others = nodes
    reference = f"{IMMUTABLE}:main"
    image = push_image(shared_lab, IMMUTABLE, seed="1")

    def pull_everywhere() -> None:
        first.pull(reference)
        for node in others:
            wait_until_served(reference, *image.digests, holder=first, at=node)
            node.pull(reference)

    requests = shared_lab.upstream.requests_during(pull_everywhere)

    # Four nodes have pulled, and only the first has asked the registry for the tag.
    assert methods_for_tag_main(requests, IMMUTABLE) == ["HEAD"]


def test_an_immutable_tag_fails_only_once_for_a_platform_that_is_gone(shared_lab: Lab, nodes: Sequence[Node]) -> None:
    """The holder has only amd64 of the old index, and the registry has deleted that index with its arm64 image."""
    holder, puller, *_ = nodes
    reference = f"{IMMUTABLE}:platforms"
    old = push_for_two_platforms(shared_lab, IMMUTABLE, seed="old", tag="platforms")
    holder.pull(reference)
    new = push_for_two_platforms(shared_lab, IMMUTABLE, seed="new", tag="platforms")
    shared_lab.upstream.remove_from_repository(IMMUTABLE, old.blobs)
    wait_until_served(reference, holder=holder, at=puller)

    # The first pull gets the old index from the holder, and finds no arm64 image. The second asks the registry.
    with pytest.raises(CommandFailed):
        puller.pull_by_ctr(reference, "--platform", "linux/arm64")
    puller.pull_by_ctr(reference, "--platform", "linux/arm64")

    assert puller.points_to(reference) == str(new.digest)


@pytest.mark.parametrize("platform", ["amd64", "arm64"])
def test_a_pull_of_an_immutable_tag_keeps_the_nodes_imported_image(
    shared_lab: Lab, nodes: Sequence[Node], platform: str
) -> None:
    """A node keeps the image that it has imported under an immutable tag. Other nodes get the registry's image."""
    importer, peer, newcomer, _ = nodes
    reference = f"{IMMUTABLE}:{platform}"
    pulled = push_for_two_platforms(shared_lab, IMMUTABLE, seed=platform, tag=platform)
    peer.pull_by_ctr(reference, "--platform", f"linux/{platform}")
    wait_until_confirmation_is_saved(peer, str(pulled.digest))

    # The importer gives the same tag to another image.
    imported = build_image([tar_layer({"data": reference.encode()})])
    importer.containerd.import_as_k3s(f"{REGISTRY}/{reference}", imported)
    wait_until_served(reference, holder=peer, at=[importer, newcomer])
    wait_until_served(reference, holder=importer, at=newcomer)

    assert explain_and_pull(importer, reference) == str(imported.digest)
    # That pull has removed containerd's mark of an import, which must change nothing for the next pull.
    assert explain_and_pull(importer, reference) == str(imported.digest)
    assert importer.rykte.api(f"explain?image={REGISTRY}/{reference}&scope=cluster")["digest"] == str(pulled.digest)
    assert explain_and_pull(newcomer, reference) == str(pulled.digest)


def test_a_pull_of_the_same_digest_removes_the_mark_of_an_import(shared_lab: Lab, nodes: Sequence[Node]) -> None:
    """The mirror relies on this behaviour of containerd, so that such a pull can confirm an imported image."""
    node = nodes[0]
    reference = "team/imported:main"
    image = push_for_two_platforms(shared_lab, "team/imported", seed="1")
    node.containerd.import_as_k3s(f"{REGISTRY}/{reference}", image)

    with closing(ContainerdApi(node.containerd.socket, "k8s.io")) as api:
        assert api.image(f"{REGISTRY}/{reference}").is_imported
        node.pull(reference)
        assert not api.image(f"{REGISTRY}/{reference}").is_imported


# -- the registry is down -------------------------------------------------------
# The peers resolve an ordinary tag only when the registry's failures have lasted long enough for an outage. With
# `--stale-tags`, they also resolve the kubelet's retry after other errors, except for a denied secret. A name in
# `--strict-registry` is never resolved by peers.


def test_an_outage_is_bridged_at_once_and_a_rate_limit_only_for_stale_tags(
    shared_lab: Lab, nodes: Sequence[Node]
) -> None:
    """One image's token service is down, and the other images get a 429. Both cases wait, so they run side by side."""
    holder, default_node, stale_tags_node, _ = nodes
    strict_repository = f"{REGISTRY.partition(':')[0]}/team/secret"
    stale_tags_node.rykte.stop()
    stale_tags_node.rykte.options = ("--stale-tags", ".", "--strict-registry", strict_repository)
    shared_lab.start_mirrors(stale_tags_node.name)
    stale_tags_node.rykte.options = ()  # for the next test's start

    token_down, limited, strict = "team/token:latest", "team/limited:latest", "team/secret:latest"
    images = {
        token_down: push_image(shared_lab, "team/token", seed="1", tag="latest"),
        limited: push_image(shared_lab, "team/limited", seed="1", tag="latest"),
        strict: push_image(shared_lab, "team/secret", seed="1", tag="latest"),
    }
    with behind_front_door(shared_lab) as set_plan:
        for reference in images:
            holder.pull(reference)
        for reference in token_down, limited:
            wait_until_served(reference, *images[reference].digests, holder=holder, at=[default_node, stale_tags_node])

        # The token service fails for one repository, which is an outage. The rate limit for the others is none.
        set_plan({"^/token.*team%2Ftoken": 503, "/manifests/": 429})
        pull_in_outage = default_node.start_pull(token_down)

        # After a 429, each first attempt fails.
        assert not default_node.try_pull(limited).ok
        assert not stale_tags_node.try_pull(limited).ok
        assert not stale_tags_node.try_pull(strict).ok

        # The kubelet's retry works only with `--stale-tags`, and not for a strict registry.
        time.sleep(MIN_RETRY_DELAY_S)
        assert not default_node.try_pull(limited).ok
        assert not default_node.has_whole(images[limited])
        assert stale_tags_node.try_pull(limited).ok
        assert stale_tags_node.has_whole(images[limited])
        assert not stale_tags_node.try_pull(strict).ok
        assert not stale_tags_node.has_whole(images[strict])

        # In the outage, the first attempt has worked.
        outcome = pull_in_outage.outcome()
        assert outcome.image_id == images[token_down].config.digest, outcome

    wait_until(
        "a tag is counted as resolved in an outage",
        partial(default_node.rykte.read_metric, "rykte_outage_tags_total"),
        satisfies=lambda count: count > 0,
    )
    stale_tags_node.rykte.stop()  # the next test starts it without the options


def test_in_an_outage_the_digest_wins_that_the_registry_confirmed_last(shared_lab: Lab, nodes: Sequence[Node]) -> None:
    """Three nodes write an older image under the tag afterwards, so the dates of containerd's records mislead."""
    reimporter, last_confirmed, puller, retagger = nodes
    reference = "team/differs:main"
    full_name = f"{REGISTRY}/{reference}"
    archive = str(shared_lab.directory / "old.tar")
    old = push_image(shared_lab, "team/differs", seed="old")
    reimporter.pull(reference)
    # Without this option, ctr 2 streams the archive through containerd, and the import has met one that ended early.
    local_option = ["--local"] if "--local" in reimporter.containerd.ctr("images", "export", "--help") else []
    reimporter.containerd.ctr("images", "export", *local_option, archive, full_name)

    # The tag moves. The only node that pulls it loses a layer, which the puller has from a pull by digest.
    new = push_image(shared_lab, "team/differs", seed="new")
    last_confirmed.pull(reference)
    puller.pull(f"team/differs@{new.digest}")
    last_confirmed.containerd.ctr("content", "remove", new.layers[1].digest)

    # The other nodes give the tag to older images, without the registry.
    reimporter.containerd.ctr("images", "import", *local_option, archive)
    puller.containerd.import_as_k3s(full_name, build_image([tar_layer({"data": b"oldest"})]))
    shared_lab.upstream.push(old, "team/differs", "older")
    retagger.pull("team/differs:older")
    retagger.containerd.ctr("images", "tag", f"{REGISTRY}/team/differs:older", full_name)

    # After a restart, the mirrors know only what they have saved.
    for node in reimporter, last_confirmed:
        wait_until_confirmation_is_saved(node, node.points_to(reference))
    shared_lab.restart_only_mirrors(list(shared_lab.nodes))
    for holder in reimporter, last_confirmed, retagger:
        wait_until_served(reference, holder=holder, at=puller)

    with shared_lab.registry_refusing_connections():
        assert explain_and_pull(puller, reference) == new.digest
        assert puller.rykte.api("status")["registries"] == {REGISTRY: "down"}
        assert puller.rykte.api("doctor")["outages"] == [REGISTRY]
        newest = push_image(shared_lab, "team/differs", seed="newest")

    # As soon as the registry is back, it resolves the tag again.
    puller.pull(reference)
    assert puller.points_to(reference) == newest.digest


def test_in_an_outage_a_tag_is_refused_if_its_new_image_is_gone(shared_lab: Lab, nodes: Sequence[Node]) -> None:
    """A second tag has moved in the same way, but then back. Its pull must still work."""
    holder, canary, puller, _ = nodes
    moved, returned = "team/moved:main", "team/returned:main"
    old = {}
    for reference in moved, returned:
        repository = reference.removesuffix(":main")
        old[reference] = push_image(shared_lab, repository, seed="old")
        holder.pull(reference)
        wait_until_served(reference, holder=holder, at=canary)
        push_image(shared_lab, repository, seed="new")
        canary.pull(reference)
        wait_until_marked(holder, f"{REGISTRY}/{reference}")
    shared_lab.upstream.push(old[returned], "team/returned", "main")
    canary.pull(returned)
    wait_until_marked(holder, f"{REGISTRY}/{returned}", is_marked=False)
    wait_until_granted(old[moved].digest, holder=holder)

    # Only the labels remain of the news.
    canary.containerd.ctr("images", "rm", f"{REGISTRY}/{moved}")
    shared_lab.restart_only_mirrors(list(shared_lab.nodes))
    wait_until_served(moved, holder=holder, at=puller)
    wait_until_served(returned, holder=canary, at=puller)

    with shared_lab.registry_refusing_connections():
        error = "connection refused" if is_containerd_1(shared_lab.release) else "the tag has moved"
        with pytest.raises(PullFailed, match=error):
            puller.pull(moved)
        assert "the tag has moved" in puller.rykte.api(f"explain?image={REGISTRY}/{moved}")["summary"]
        ((state, problem),) = wait_until(
            "the mirror lists the pull", lambda: finished_pulls(puller, f"{REGISTRY}/{moved}"), timeout_s=30
        )
        assert state == "failed"
        assert "the tag has moved" in problem
        assert "--stale-tags" in problem

        assert explain_and_pull(puller, returned) == old[returned].digest


def test_a_pull_that_breaks_off_marks_the_old_image(shared_lab: Lab, nodes: Sequence[Node]) -> None:
    holder, puller, *_ = nodes
    repository = "team/broken-off"
    reference = f"{repository}:main"
    push_image(shared_lab, repository, seed="old")
    holder.pull(reference)
    wait_until_served(reference, holder=holder, at=puller)
    new = push_image(shared_lab, repository, seed="new")

    with behind_front_door(shared_lab) as set_plan:
        set_plan({f"/blobs/{new.layers[1].digest}": 503})
        assert not puller.try_pull(reference).ok

    wait_until_marked(holder, f"{REGISTRY}/{reference}")


def test_a_tag_from_an_outage_is_deleted_only_if_that_does_no_harm(shared_lab: Lab, nodes: Sequence[Node]) -> None:
    """The tags share one outage. All of them move afterwards, but the puller may delete only `moved`."""
    holder, puller, _, _ = nodes
    repositories = ["after/own", "after/pinned", "after/broken", "after/moved"]
    own, pinned, broken, moved = references = [f"{repository}:main" for repository in repositories]
    old = {f"{repository}:main": push_image(shared_lab, repository, seed="old") for repository in repositories}
    for reference in references:
        holder.pull(reference)
    puller.pull(own)
    for reference in references:
        wait_until_served(reference, *old[reference].digests, holder=holder, at=puller)

    with shared_lab.registry_refusing_connections():
        for call in [puller.start_pull(reference) for reference in references]:
            puller.finish_pull(call)
    puller.containerd.ctr("images", "label", f"{REGISTRY}/{pinned}", "io.cri-containerd.pinned=pinned")

    new = {f"{each}:main": push_image(shared_lab, each, seed=f"new {each}") for each in repositories}
    with behind_front_door(shared_lab) as set_plan:
        set_plan({f"/blobs/{new[broken].layers[-1].digest}": 404})
        assert not holder.try_pull(broken).ok
    for reference in own, pinned:
        holder.pull(reference)
        wait_until_marked(puller, f"{REGISTRY}/{reference}")
    holder.pull(moved)

    # containerd 1.x can't be told which image a name must have, so there all names stay.
    expected = {reference: old[reference].digest for reference in references}
    if is_containerd_1(shared_lab.release):
        wait_until_marked(puller, f"{REGISTRY}/{moved}")
    else:
        wait_until(
            "the puller has deleted the moved tag",
            lambda: puller.containerd.ctr("images", "list", "--quiet").split(),
            satisfies=lambda names: f"{REGISTRY}/{moved}" not in names,
        )
        del expected[moved]
    assert {reference: puller.points_to(reference) for reference in expected} == expected
    assert puller.has_whole(old[moved])


@pytest.mark.parametrize("delayed_part", ["manifest", "layer"])
def test_a_delayed_pull(shared_lab: Lab, nodes: Sequence[Node], delayed_part: str) -> None:
    """A tenant delays a pull until the tag has moved. Although that pull ends last, the new image wins in an outage."""
    tenant, holder, puller, _ = nodes
    repository = f"team/delayed-{delayed_part}"
    reference = f"{repository}:main"
    old = push_image(shared_lab, repository, seed="old")
    delayed_digest = old.digest if delayed_part == "manifest" else old.layers[1].digest

    with tenant.containerd.holding_download_open(f"{delayed_part}-{delayed_digest}"):
        delayed_pull = tenant.start_pull(reference, timeout_s=180)
        wait_until(
            "the registry is asked for the tag",
            lambda: methods_for_tag_main(shared_lab.upstream.requests(), repository),
        )
        time.sleep(CHECK_DELAY_S + 1)  # the mirror's check of the slow pull still finds the old image

        new = push_image(shared_lab, repository, seed="new")
        holder.pull(reference)

        # The tenant makes a further attempt, so that the delayed pull's image seems to be that attempt's result.
        with behind_front_door(shared_lab) as set_plan:
            set_plan({"/manifests/main": 429})
            assert not tenant.try_pull(reference).ok
    assert delayed_pull.outcome().ok
    for node, image in (tenant, old), (holder, new):
        wait_until_confirmation_is_saved(node, image.digest)
        wait_until_served(reference, *image.digests, holder=node, at=puller)

    with shared_lab.registry_refusing_connections():
        puller.pull(reference)

    assert puller.points_to(reference) == new.digest


def test_a_member_that_invents_an_outage(shared_lab: Lab, nodes: Sequence[Node]) -> None:
    """A member has its own image under a tag, and can't reach the registry. That changes nothing for other nodes."""
    hostile, victim, *_ = nodes
    reference = "team/private-target:main"
    foreign = push_image(shared_lab, "team/private-target", seed="foreign")
    hostile.pull(reference)
    real = push_image(shared_lab, "team/private-target", seed="real")
    wait_until_known(f"{REGISTRY}/{reference}", holder=hostile, at=victim)

    with shared_lab.registry_refusing_connections(hostile), behind_front_door(shared_lab):
        assert not victim.try_pull(reference, login=WRONG_LOGIN).ok
        # This pull proves an outage to the hostile node's mirror.
        assert hostile.try_pull(reference).image_id == foreign.config.digest
        assert not victim.try_pull(reference, login=WRONG_LOGIN).ok
        victim.pull(reference, login=LOGIN)

    assert victim.points_to(reference) == real.digest
