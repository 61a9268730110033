"""Real containerds that pull several images at once: a pull that waits has not failed, but an outage is noticed."""

import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event

import pytest

from app.upstream.decision import MIN_RETRY_DELAY_S
from lab.nodes.containerd import Release
from lab.nodes.cri import Call, Outcome
from lab.nodes.holders import wait_until_served
from lab.nodes.image import Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.upstream import LOGIN, NAME, PORT
from lab.waiting import wait_until
from tests.integration.front_door import HOLD, behind_front_door

#: The lab's registry under a second name, so that it can work while the first one is down.
_OTHER_PORT = PORT + 2
_OTHER = f"{NAME.partition(':')[0]}:{_OTHER_PORT}"
#: A busy node starts a pull at the first interval, and each of them lasts for the second.
_BUSY_INTERVAL_S, _BUSY_PULL_S = 2, 15


@pytest.fixture(scope="module")
def whole_lab(release: Release) -> Iterator[Lab]:
    """A holder of images, a node with the default settings, and one with `--stale-tags`."""
    with Lab(release, ("holder", "usual", "falling-back")) as lab:
        lab.nodes["falling-back"].rykte.options = ("--stale-tags", r"^registry\.test")
        for node in lab.nodes.values():
            node.rykte.add_to_containerd(f"http://{_OTHER}")
        yield lab


@pytest.fixture
def shared_lab(whole_lab: Lab) -> Iterator[Lab]:
    """The lab, with all programs running. With this name, the reports of failed tests contain its logs."""
    whole_lab.heal()
    whole_lab.start_mirrors()
    yield whole_lab
    whole_lab.upstream.namespace.mend()


def hold(lab: Lab, repository: str, *nodes: Node) -> Image:
    """Push an image as `repository:prod`, and wait until the holder would give it to these nodes."""
    image, holder = Image.of(f"{repository} old", 20_000), lab.nodes["holder"]
    lab.upstream.push(image, repository, "prod")
    holder.pull(f"{repository}:prod")
    for node in nodes:
        wait_until_served(f"{repository}:prod", *image.digests, holder=holder, at=node)
    return image


def assert_replicas_get(lab: Lab, reference: str, new: Image, slow_reference: str, slow: Image) -> None:
    """Start two replicas of a tag that has moved to `new`, while the registry holds back the layers of another pull.

    The registry needs a login, so a check gets no digest. Both replicas must get `new`, and no pull may look failed.
    """
    node, repository = lab.nodes["falling-back"], reference.partition(":")[0]
    counted = node.rykte.sample("rykte_pulls_total", outcome="failed")

    def listed_as_failed() -> list[str]:
        finished = node.rykte.api("pulls")["finished"]
        return [each["image"] for each in finished if each["state"] == "failed" and repository in each["image"]]

    hold(lab, repository, node)
    lab.upstream.push(new, *reference.split(":"))
    lab.upstream.push(slow, *slow_reference.split(":"))
    with behind_front_door(lab) as set_plan:
        set_plan({layer.digest: HOLD for layer in slow.layers})
        calls = [node.start_pull(slow_reference, login=LOGIN)]
        wait_until(
            "the layers are requested", lambda: "layer-" in node.containerd.ctr("content", "active"), timeout_s=20
        )
        # The second replica begins when the first one has waited long enough to pass for an earlier attempt.
        for pause_s in (MIN_RETRY_DELAY_S + 1, 1):
            calls.append(node.start_pull(reference, login=LOGIN))
            time.sleep(pause_s)
        has_waited, failed_meanwhile = not calls[1].is_done(), listed_as_failed()
        set_plan({})
        images = [call.outcome().image_id for call in calls]
    assert has_waited, "the first replica must wait, or the test shows nothing"
    assert images == [slow.config.digest, new.config.digest, new.config.digest]
    wait_until("no pull is listed as running", lambda: not node.rykte.api("pulls")["running"], timeout_s=20)
    assert (failed_meanwhile, listed_as_failed()) == ([], [])
    assert node.rykte.sample("rykte_pulls_total", outcome="failed") == counted


@pytest.mark.containerd("containerd-2")
def test_replicas_behind_a_large_pull(shared_lab: Lab) -> None:
    """While a large image has all download slots, both replicas get a tag's new image, and none counts as failed."""
    new, large = Image.of("web new", 20_000), Image.of("large", *[20_000] * 4)
    assert_replicas_get(shared_lab, "private/web:prod", new, "private/large:v1", large)


def test_replicas_of_an_image_in_download(shared_lab: Lab) -> None:
    """While the node downloads the new image under another tag, both replicas get it, and none counts as failed."""
    new = Image.of("shop new", 20_000)
    assert_replicas_get(shared_lab, "private/shop:prod", new, "private/shop:v2", new)


@pytest.mark.containerd("containerd-2")
def test_an_outage_on_a_busy_node(shared_lab: Lab) -> None:
    """With and without `--stale-tags`, the first attempt works in an outage while other pulls keep beginning."""
    nodes = shared_lab.nodes["usual"], shared_lab.nodes["falling-back"]
    image = hold(shared_lab, "team/needed", *nodes)
    shared_lab.upstream.namespace.redirect(_OTHER_PORT, PORT)
    shared_lab.upstream.namespace.redirect(PORT, 1)
    with busy(shared_lab, nodes):
        calls = [node.start_pull("team/needed:prod") for node in nodes]
        outcomes = [call.outcome() for call in calls]
    assert {each.image_id for each in outcomes} == {image.config.digest}, outcomes


@contextmanager
def busy(lab: Lab, nodes: Sequence[Node]) -> Iterator[None]:
    """Let these nodes start long pulls from the other registry again and again. All of them must succeed."""
    has_ended, pulls = Event(), []

    def pull_slowly(node: Node, repository: str) -> Outcome:
        lab.upstream.push(image := Image.of(repository, 1000), repository, "v1")
        # Slow downloads would queue for containerd's three slots. A locked layer makes the pull last without one.
        with node.containerd.locking(f"layer-{image.layers[0].digest}"):
            call = Call(node.containerd.socket, "PullImage", f"{_OTHER}/{repository}:v1", 60)
            has_ended.wait(_BUSY_PULL_S)
        return call.outcome()

    def keep_starting() -> None:
        while not has_ended.is_set():
            pulls.extend(pool.submit(pull_slowly, node, f"busy/{node.name}-{len(pulls)}") for node in nodes)
            has_ended.wait(_BUSY_INTERVAL_S)

    with ThreadPoolExecutor(max_workers=64) as pool:
        starter = pool.submit(keep_starting)
        try:
            wait_until(
                "the nodes are busy", lambda: all(node.rykte.api("pulls")["running"] for node in nodes), timeout_s=20
            )
            yield
        finally:
            has_ended.set()
            starter.result()
    assert {each.result().message for each in pulls} == {""}
