"""Simulated pulls in which two hosts request an image's layers in different orders (`app/fetch`).

If two hosts need a new image at once, one is the root and the other its child. containerd has only three download
slots, and containerd 2 requests the layers in a random order. If the root begins with layers 7 to 9, while the child's
slots wait for 1 to 3, the child has nothing to copy.

A mirror has one tool against that. If it gives a request an empty response, containerd frees the slot, and moves the
layer to the end of its queue. So the mirror *reorders* a large pull, by doing that to layers that come much too early.

Hosts send 125 MB/s by default, and `uplink` is the registry's speed. They have no deadline, which would send a slow
pull to the registry and so hide a broken rule. `run` asserts that no pull has failed. A scenario always gives the same
run, so a limit can be close to the "measured" figure. To find a test's rule, search `app/` for the test's name.

The tests also cover `app/fetch/context.py`, which tells a request about containerd's slots.
"""

from collections.abc import Sequence

import pytest

from app.fetch.settings import LAYER_QUEUE_TIMEOUT_S
from lab.simulation.pulls import Run
from lab.simulation.pulls.scenario import MB, REAL_LAYER_ORDERS, Image, Pull, Scenario
from tests.simulation.outcomes import count_requests, pull_of, pull_of_last_host
from tests.simulation.rule_scenarios import CLIENTS_START_S, FAST_LINK, host_without_deadline, pull_from_root

#: Orders in which containerd requests the layers of an image, which may have up to 40.
_FORWARDS = range(40)
_BACKWARDS = range(40)[::-1]
#: A bad order that was recorded from a real containerd.
_FIRST_LAYERS_LAST = REAL_LAYER_ORDERS[11]


# -- a pull is reordered if that helps its children, and does it no harm --


@pytest.mark.parametrize(
    ("root_order", "layers", "max_s"),
    [
        pytest.param(_FIRST_LAYERS_LAST, [8 * MB] * 9, 3.9, id="few"),  # One download takes 2.9 s. Measured: 3.6 s.
        pytest.param(_BACKWARDS, [4 * MB] * 24, 5.6, id="many"),  # One download takes 3.8 s. Measured: 5.1 s.
    ],
)
def test_a_root_that_requests_first_layers_last_is_reordered(
    run: Run, root_order: Sequence[int], layers: list[int], max_s: float
) -> None:
    """The root's pull is reordered, so that a child that needs the first layers first can keep up."""
    scenario = pull_from_root(
        root=host_without_deadline(send_speed=25 * MB, layer_order=root_order),
        children=[host_without_deadline(layer_order=_FORWARDS)],
        layers=layers,
        uplink=25 * MB,
    )

    child_pull = pull_of_last_host(run(scenario))

    # A child that could begin only at the end of the root's pull would need the time of two downloads.
    assert child_pull.seconds < max_s


@pytest.mark.parametrize(
    "layers", [pytest.param([1 * MB] * 12, id="few bytes"), pytest.param([15 * MB] * 5, id="few layers")]
)
def test_a_small_pull_is_not_reordered(run: Run, layers: list[int]) -> None:
    """A pull with less than 32 MiB or fewer than six layers is not reordered, however bad its order is.

    No child waits long for so few bytes. And with five layers, the slots of any two hosts have a layer in common.
    """
    scenario = pull_from_root(
        root=host_without_deadline(layer_order=_BACKWARDS), children=[], layers=layers, uplink=FAST_LINK
    )

    outcome = run(scenario)

    # A reordered layer would be requested twice. The other three requests are the HEAD and the GET for the manifest,
    # and the GET for the config.
    assert count_requests(outcome) == len(layers) + 3


def test_a_pull_with_more_layers_than_fit_into_the_queue_does_not_wait(run: Run) -> None:
    """containerd queues 32 of the 40 layers, and each further one only when an earlier one is complete."""
    scenario = pull_from_root(
        root=host_without_deadline(layer_order=_FORWARDS), children=[], layers=[1 * MB] * 40, uplink=FAST_LINK
    )

    pull = pull_of_last_host(run(scenario))

    assert pull.seconds < LAYER_QUEUE_TIMEOUT_S


def test_a_pull_is_not_reordered_if_a_larger_one_follows(run: Run) -> None:
    """A pull is not reordered if a larger one has begun after it on the same host.

    containerd has one queue for all pulls. So a layer of "small" that moved to the end would wait for all of "large".
    The client gets both images from a host that has pulled them earlier.
    """
    holder, client = range(2)
    scenario = Scenario(
        hosts=[host_without_deadline(send_speed=25 * MB), host_without_deadline(layer_order=_FIRST_LAYERS_LAST)],
        # The index delays "small" by one request. So containerd queues the layers of "large" right behind its layers.
        images=[Image("small", layers=[6 * MB] * 12, has_index=True), Image("large", layers=[50 * MB] * 4)],
        pulls=[
            Pull(host=holder, image="small"),
            Pull(host=holder, image="large"),
            Pull(host=client, image="small", at_s=CLIENTS_START_S),
            Pull(host=client, image="large", at_s=CLIENTS_START_S + 0.018),
        ],
        uplink=FAST_LINK,
    )

    small_pull = pull_of(run(scenario), host=client, image="small")

    # The small image alone takes 2.9 s, and both together take 10.9 s. Measured: 2.9 s, and 9.6 s without the rule.
    assert small_pull.seconds < 5


def test_an_earlier_pull_does_not_prevent_reordering(run: Run) -> None:
    """A pull is still reordered if the host's other pull has begun before it.

    The root is pulling "a" when it begins "b" in a bad order. "a" is ahead in containerd's queue anyway, so a layer of
    "b" loses nothing to it by moving to the end.
    """
    root, child = range(2)
    scenario = Scenario(
        hosts=[host_without_deadline(send_speed=25 * MB, layer_order=_FIRST_LAYERS_LAST), host_without_deadline()],
        images=[Image("a", layers=[30 * MB]), Image("b", layers=[8 * MB] * 9)],
        pulls=[
            Pull(host=root, image="a"),
            Pull(host=root, image="b", at_s=0.1),
            Pull(host=child, image="b", at_s=0.15),
        ],
        uplink=25 * MB,
    )

    child_pull = pull_of(run(scenario), host=child, image="b")

    # The root needs 4.1 s for both images, and a copy that began only then would add 2.9 s. Measured: 4.6 s.
    assert child_pull.seconds < 5.2


# -- with a very slow registry, a child's slots wait for minutes --
#
# The root begins with three large layers, which take it over 3 minutes, and the child with the small ones at the end.
# Its mirror reorders only the requests that are far ahead of their turn, so some small layers stay in the slots.


def test_early_headers_let_a_childs_request_wait_for_minutes(run: Run) -> None:
    """A child's request can wait for minutes, since the mirror sends the response headers ahead of the body.

    containerd would go to the registry after 30 s without headers. The pull as a whole makes progress, because one of
    the child's slots copies a large layer meanwhile.
    """
    large_layers = [19 * MB] * 3
    small_layers = [1_500_000] * 6
    scenario = pull_from_root(
        root=host_without_deadline(),
        children=[host_without_deadline(layer_order=_BACKWARDS)],
        layers=large_layers + small_layers,
        uplink=0.3 * MB,
    )

    outcome = run(scenario)

    assert outcome.copies < 1.01  # the registry has sent each layer once


def test_a_starved_child_frees_its_slots_for_existing_layers(run: Run) -> None:
    """A child that has received nothing for almost 3 minutes frees its slots, and copies the layers that exist.

    With eleven small layers, these take all three slots. If they stayed there, the mirror would give up after 3 minutes
    without a byte, and send containerd to the registry.
    """
    large_layers = [19 * MB] * 3
    small_layers = [1_500_000] * 11
    scenario = pull_from_root(
        root=host_without_deadline(layer_order=_FORWARDS),
        children=[host_without_deadline(layer_order=_BACKWARDS)],
        layers=large_layers + small_layers,
        uplink=0.28 * MB,
    )

    outcome = run(scenario)

    # The registry has sent each layer once. Two rules cite this test, and without one of them it sends 1.04 or 1.06
    # copies.
    assert outcome.copies < 1.01
