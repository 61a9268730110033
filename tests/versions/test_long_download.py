"""Nodes share a download even if it takes longer than containerd waits for the head of a response."""

import time

import pytest

from lab.nodes.herd import download_counts, pull_everywhere
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab

#: containerd 2.4 goes to the registry if a mirror sends no response head for this long. containerd 2.1 does not.
_HEAD_TIMEOUT_S = 30


@pytest.mark.containerd("containerd-2.4")
def test_long_wait_for_a_layer(shared_lab: Lab) -> None:
    """The nodes stay with their mirrors, although the downloading node begins some layers only after the timeout."""
    shared_lab.heal()
    shared_lab.start_mirrors()
    image, uplink = Image.of("herd/long", *[13 * MEBIBYTE] * 6), shared_lab.upstream.namespace
    uplink.slow_down(megabit_per_s=8)  # needs 41 s for the first three layers
    pulls = pull_everywhere(shared_lab, image)
    time.sleep(_HEAD_TIMEOUT_S + 4)
    uplink.slow_down(megabit_per_s=100)
    for node, (pull,) in pulls.items():
        assert pull.outcome().message == ""
        assert node.has_whole(image)
    # A stall may cost some layers twice. If all nodes had left, the last three would be sent three times.
    assert sum(download_counts(shared_lab, image).values()) < 3 + 3 * 3
