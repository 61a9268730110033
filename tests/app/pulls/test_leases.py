"""What the leases say about the start of a pull, on an idle node and on a busy one."""

from dataclasses import replace

import gevent
import pytest

from app.content.values import StoreUnavailable
from app.oci.key import Key, Tag
from app.pulls.settings import LEASE_LISTING_TIMEOUT_S, RESOLVE_TIMEOUT_S
from app.pulls.start import StartState
from lab.fakes.store import FakeStore
from tests.app.pulls.scene import IMAGE, TAG, PullScene

FOREIGN = Key("other.test", "other", Tag("v1"))


@pytest.fixture
def scene() -> PullScene:
    return PullScene()


def end(scene: PullScene, lease: str) -> None:
    del scene.store.pulls[lease]
    scene.wait(1)


def test_a_refused_pull(scene: PullScene) -> None:
    """It waits while its lease is alive, however long that is, and has failed when the lease ends."""
    start = scene.start(TAG, "own")
    scene.wait(100)
    assert start.state is StartState.WAITING
    end(scene, "own")
    assert (start.state, scene.pulls.needs_poll) == (StartState.FAILED, False)


def test_a_pull_that_waits_for_a_slot(scene: PullScene) -> None:
    """Its lease shows that the registry has given a digest. That stays true if the pull is cancelled."""
    start = scene.start(TAG, "own")
    scene.store.pulls["own"][1].add(IMAGE.digest)
    scene.wait(100)
    assert start.state is StartState.UNCLEAR
    end(scene, "own")
    assert start.state is StartState.UNCLEAR


@pytest.mark.parametrize(("first", "state"), [(TAG, StartState.UNCLEAR), (FOREIGN, StartState.FAILED)])
def test_a_cancelled_pull_that_has_waited_for_a_manifest(scene: PullScene, first: Key, state: StartState) -> None:
    """Its lease lists nothing. It may have had a digest if a pull of its repository was downloading a manifest."""
    scene.start(first, "first")
    scene.store.pulls["first"][1].add(IMAGE.digest)
    scene.store.locked.add(IMAGE.digest)
    start = scene.start(TAG, "second")
    scene.wait(1)
    end(scene, "second")
    assert start.state is state


def test_a_quick_pull_whose_event_is_late(scene: PullScene) -> None:
    """No poll sees its lease, and the mirror gets no request. containerd's record shows that it has worked."""
    start = scene.start(TAG, "own")
    scene.store.put_image(TAG.image_name, IMAGE, updated_at=scene.clock())
    end(scene, "own")
    assert start.state is StartState.UNCLEAR


def test_an_earlier_record_is_no_success(scene: PullScene) -> None:
    """A node that has the tag already can still fail to pull it."""
    scene.store.put_image(TAG.image_name, IMAGE, updated_at=scene.clock() - 1)
    start = scene.start(TAG, "own")
    end(scene, "own")
    assert start.state is StartState.FAILED


@pytest.mark.parametrize("other", ["has just begun", "has no request", "is left behind"])
def test_other_leases_hide_no_failure(scene: PullScene, other: str) -> None:
    """A lease is not this pull's own if another start has claimed it, if it lists something, or if it is too old."""
    if other == "has just begun":
        scene.start(FOREIGN, "other")
    elif other == "has no request":
        scene.store.pulls["other"] = scene.clock(), {IMAGE.digest}
        scene.wait(1)
    else:
        scene.store.pulls["other"] = scene.clock() - RESOLVE_TIMEOUT_S, set()
    start = scene.start(TAG, "own")
    end(scene, "own")
    assert start.state is StartState.FAILED


def test_two_pulls_at_the_same_moment(scene: PullScene) -> None:
    """Either lease may be of either pull. So one has failed only when the other has stored its image."""
    scene.store.pulls["own"] = scene.clock(), set()
    other, start = scene.start(FOREIGN, "other"), scene.start(TAG)
    scene.store.pulls["other"][1].add(IMAGE.digest)
    end(scene, "own")
    assert (other.state, start.state) == (StartState.UNCLEAR, StartState.UNCLEAR)
    scene.name(IMAGE, FOREIGN)
    scene.wait(1)
    assert (other.state, start.state) == (StartState.UNCLEAR, StartState.FAILED)


def test_a_client_without_a_lease(scene: PullScene) -> None:
    """It never counts as failed. If it claims the lease of another pull, that pull still follows its lease."""
    assert scene.start(FOREIGN).state is StartState.UNLEASED
    scene.store.pulls["own"] = scene.clock(), set()
    scene.start(replace(FOREIGN, repository="second"))
    assert scene.start(TAG).state is StartState.WAITING


class _StuckStore(FakeStore):
    is_stuck = False

    def leases(self) -> dict[str, float]:
        if self.is_stuck:
            gevent.sleep(2 * LEASE_LISTING_TIMEOUT_S)
            raise StoreUnavailable("containerd does not respond")
        return super().leases()


def test_a_containerd_that_does_not_respond() -> None:
    """The first request goes on without the list, and nothing counts as failed."""
    scene = PullScene(store := _StuckStore())
    first, pull = scene.start(FOREIGN, "first"), scene.begin()
    store.pulls.clear()
    store.is_stuck = True
    second = scene.start(TAG, "second")
    scene.clock.now += 60
    with pytest.raises(StoreUnavailable):
        scene.pulls.poll_leases()
    scene.look()
    assert (first.state, second.state, pull.state) == (StartState.WAITING, StartState.UNCLEAR, "running")
