"""Real containerds that pull several images at once: a pull that waits has not failed, but an outage is noticed.

In an outage of the registry, the mirror answers a tag with the image that a holder has. With the option `--stale-tags`,
it also does so for the retry of a failed pull, unless the registry has denied the pod's secret.

containerd does not tell the mirror how a pull has ended, so the mirror infers that from what arrives. On a busy
node, a pull can wait for a long time. If the mirror took that for a failure, the next replica would look like a
retry, and get the holder's old image. But other running pulls must not keep the mirror from noticing a real outage
either.
"""

import time
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event

import pytest

from app.names.decision import MIN_RETRY_DELAY_S
from lab.nodes.containerd import Release
from lab.nodes.cri import Call, Outcome
from lab.nodes.holders import wait_until_served
from lab.nodes.image import Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.upstream import LOGIN, REGISTRY, UPSTREAM_PORT
from lab.waiting import wait_until, wait_until_equal
from tests.integration.front_door import HOLD, behind_front_door

#: The lab's registry under a second name, so that it can work while the first name is down.
_OTHER_PORT = UPSTREAM_PORT + 2
_OTHER_REGISTRY = f"{REGISTRY.partition(':')[0]}:{_OTHER_PORT}"
_CLOSED_PORT = 1
_LAYER_BYTES = 20_000
#: A busy node starts pulls this often.
_BUSY_INTERVAL_S = 2
#: Each pull of a busy node lasts this long.
_BUSY_PULL_S = 15


@pytest.fixture(scope="module")
def unstarted_lab(release: Release) -> Iterator[Lab]:
    """A holder of images, a node with the default options, and a node with `--stale-tags`."""
    with Lab(release, ("holder", "default", "stale-tags")) as lab:
        lab.nodes["stale-tags"].rykte.options = ("--stale-tags", r"^registry\.test")
        for node in lab.nodes.values():
            node.rykte.add_to_containerd(f"http://{_OTHER_REGISTRY}")
        yield lab


@pytest.fixture
def shared_lab(unstarted_lab: Lab) -> Iterator[Lab]:
    """The lab, with all programs running. conftest.py finds its logs by this fixture's name."""
    unstarted_lab.repair_and_start()
    unstarted_lab.start_mirrors()
    yield unstarted_lab
    unstarted_lab.upstream.namespace.restore_connectivity()


def push_and_share_old_image(lab: Lab, repository: str, *, for_nodes: Sequence[Node]) -> Image:
    """Push an image as `repository:prod`, let the holder pull it, and wait until it would serve it to these nodes."""
    holder = lab.nodes["holder"]
    image = Image.of(f"{repository} old", _LAYER_BYTES)
    lab.upstream.push(image, repository, "prod")
    holder.pull(f"{repository}:prod")
    wait_until_served(f"{repository}:prod", *image.digests, holder=holder, at=for_nodes)
    return image


def failed_pulls(node: Node, repository: str) -> list[str]:
    """Return the images of this repository whose pulls the node's mirror lists as failed."""
    finished = node.rykte.api("pulls")["finished"]
    return [pull["image"] for pull in finished if pull["state"] == "failed" and repository in pull["image"]]


def check_waiting_replicas(lab: Lab, repository: str, new: Image, *, stalled_reference: str, stalled: Image) -> None:
    """Move `repository:prod` to the image `new`, and start two replicas while another pull of the node is stalled.

    Both must get `new`, and no pull may look failed. The repository needs a login, so the mirror can't learn the tag's
    digest from the registry itself.
    """
    node = lab.nodes["stale-tags"]
    reference = f"{repository}:prod"
    failures_before = node.rykte.read_metric("rykte_pulls_total", outcome="failed")
    push_and_share_old_image(lab, repository, for_nodes=[node])
    lab.upstream.push(new, repository, "prod")
    lab.upstream.push(stalled, *stalled_reference.split(":"))

    # A proxy before the registry holds back the layers of the stalled image, until its plan is emptied.
    with behind_front_door(lab) as set_plan:
        set_plan({layer.digest: HOLD for layer in stalled.layers})
        stalled_pull = node.start_pull(stalled_reference, login=LOGIN)
        wait_until(
            "containerd downloads a layer",
            lambda: node.containerd.ctr("content", "active"),
            satisfies=lambda downloads: "layer-" in downloads,
            timeout_s=20,
        )

        # The second replica begins when the first one has waited long enough to pass for an earlier attempt.
        first_replica = node.start_pull(reference, login=LOGIN)
        time.sleep(MIN_RETRY_DELAY_S + 1)
        second_replica = node.start_pull(reference, login=LOGIN)
        time.sleep(1)
        first_has_waited = not first_replica.is_done()
        failed_while_waiting = failed_pulls(node, repository)

        set_plan({})  # the registry sends the stalled layers
        image_ids = [call.outcome().image_id for call in (stalled_pull, first_replica, second_replica)]

    assert first_has_waited, "the first replica must wait, or the test shows nothing"
    assert image_ids == [stalled.config.digest, new.config.digest, new.config.digest]
    wait_until_equal("the running pulls", lambda: node.rykte.api("pulls")["running"], [], timeout_s=20)
    # The mirror has seen no failure: not during the wait, not afterwards, and not in its metric.
    assert failed_while_waiting == []
    assert failed_pulls(node, repository) == []
    assert node.rykte.read_metric("rykte_pulls_total", outcome="failed") == failures_before


@pytest.mark.containerd("containerd-2")
def test_replicas_get_the_new_image_while_a_large_pull_has_all_download_slots(shared_lab: Lab) -> None:
    """containerd downloads three layers at a time. Four stalled layers take all these slots, so the replicas must
    wait.
    """
    new = Image.of("web new", _LAYER_BYTES)
    large = Image.of("large", *[_LAYER_BYTES] * 4)

    check_waiting_replicas(shared_lab, "private/web", new, stalled_reference="private/large:v1", stalled=large)


def test_replicas_get_the_new_image_while_another_tags_pull_downloads_its_layers(shared_lab: Lab) -> None:
    """containerd downloads a layer only once, so the replicas wait for the stalled pull of the same image."""
    new = Image.of("shop new", _LAYER_BYTES)

    check_waiting_replicas(shared_lab, "private/shop", new, stalled_reference="private/shop:v2", stalled=new)


@contextmanager
def busy_with_other_pulls(lab: Lab, nodes: Sequence[Node]) -> Iterator[None]:
    """Let these nodes start long pulls from the other registry again and again. All of them must succeed."""
    has_ended = Event()
    pulls: list[Future[Outcome]] = []

    def pull_slowly(node: Node, repository: str) -> Outcome:
        image = Image.of(repository, 1000)
        lab.upstream.push(image, repository, "v1")
        # Slow downloads would queue for containerd's three slots. A locked layer makes the pull last without a slot.
        with node.containerd.holding_download_open(f"layer-{image.layers[0].digest}"):
            call = Call(node.containerd.socket, "PullImage", f"{_OTHER_REGISTRY}/{repository}:v1", timeout_s=60)
            has_ended.wait(_BUSY_PULL_S)
        return call.outcome()

    def keep_starting_pulls() -> None:
        while not has_ended.is_set():
            for node in nodes:
                pulls.append(pool.submit(pull_slowly, node, f"busy/{node.name}-{len(pulls)}"))
            has_ended.wait(_BUSY_INTERVAL_S)

    with ThreadPoolExecutor(max_workers=64) as pool:
        starter = pool.submit(keep_starting_pulls)
        try:
            wait_until(
                "each node has a running pull",
                lambda: [len(node.rykte.api("pulls")["running"]) for node in nodes],
                satisfies=all,
                timeout_s=20,
            )
            yield
        finally:
            has_ended.set()
            starter.result()

    errors = {pull.result().message for pull in pulls}
    assert errors == {""}, "a successful pull has an empty message"


@pytest.mark.containerd("containerd-2")
def test_in_an_outage_the_first_attempt_works_while_other_pulls_keep_beginning(shared_lab: Lab) -> None:
    nodes = shared_lab.nodes["default"], shared_lab.nodes["stale-tags"]
    image = push_and_share_old_image(shared_lab, "team/needed", for_nodes=nodes)
    # The registry works under its other name, and refuses connections under its usual one.
    shared_lab.upstream.namespace.redirect(_OTHER_PORT, UPSTREAM_PORT)
    shared_lab.upstream.namespace.redirect(UPSTREAM_PORT, _CLOSED_PORT)

    with busy_with_other_pulls(shared_lab, nodes):
        calls = [node.start_pull("team/needed:prod") for node in nodes]
        outcomes = [call.outcome() for call in calls]

    assert {outcome.image_id for outcome in outcomes} == {image.config.digest}, outcomes
