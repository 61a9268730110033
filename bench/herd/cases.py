"""The cases of `bench.herd`: which nodes pull which images, over which links, and what goes wrong meanwhile.

A *herd* is a group of nodes that pull the same new image at the same time, and share one download from the registry.
By default, a case passes if the registry sends at most 1.1 *copies* of its images, and all measured pulls succeed.

The *root* is the node that downloads an image from the registry for all others, and its *children* get the image from
it. A large cluster is divided into *cells*, and a *gate* is the node that brings a layer into its cell. A fault
hits the root, or with cells a gate. That node is its *victim*.
"""

import time
from collections.abc import Callable, MutableMapping, Sequence
from dataclasses import dataclass, replace
from math import inf

from lab.nodes.cri import Call
from lab.nodes.node import Node
from lab.nodes.upstream import REGISTRY

#: The name of the additional node, which takes no part in the measured pulls.
IDLE_NODE = "idle"
PULL_TIMEOUT_S = 900.0
#: `Case.fault` happens this long after the start, when about a third of the usual image has arrived.
FAULT_AT_S = 4

#: The sizes of the layers of two images, in MB. The usual one has 300 MB, and takes 12 s from the default registry.
_USUAL_IMAGE = [25.0] * 12
_SMALL_IMAGE = [5 / 3] * 3


@dataclass(frozen=True, slots=True)
class SlowLink:
    """The link of the node with this index has a tenth of the registry's speed, from `from_s` after the start on."""

    node: int
    from_s: float = 0


@dataclass(frozen=True, slots=True)
class Refusal:
    """The registry responds with this status to the first node's GET requests whose path contains `path_part`."""

    status: int
    path_part: str


@dataclass(frozen=True, slots=True)
class FaultTargets:
    """What a fault can break."""

    #: The root of the first image, or a gate if the case has cells.
    victim: Node
    #: Its running pulls, by the image's name. If a fault replaces a pull, the new pull is measured.
    victim_pulls: MutableMapping[str, Call]
    idle_node: Node


@dataclass(frozen=True, slots=True)
class Case:
    """A measurement: `nodes` nodes pull all `images`. The lab also has the idle node, which pulls none of them."""

    nodes: int
    #: For each image the sizes of its layers in MB.
    images: Sequence[Sequence[float]]
    #: The sizes of base layers, which every second image has in addition.
    base_layers_mb: Sequence[float] = ()
    #: The images that the idle node has already, as indexes of `images`.
    held_by_idle_node: Sequence[int] = ()

    #: The speed of the registry's link in Mbit/s; 0 is unlimited.
    registry_mbit: int = 200
    #: Whether the registry had no limit when the idle node pulled its images. The mirrors then overrate it.
    registry_was_unlimited: bool = False
    #: The speed of each node's link in Mbit/s; 0 is unlimited.
    node_mbit: int = 0
    #: How long packets wait at most if a node's link is full. A long queue also delays the acknowledgements for the
    #: other direction, so a node that receives at full speed sends more slowly.
    queue_ms: int = 10

    #: Returns how many seconds after the start a node pulls an image, or `inf` if it does not. The arguments are the
    #: indexes of the node and the image.
    start_s: Callable[[int, int], float] = lambda _node, _image: 0.0

    #: Whether containerd deletes layers after it has unpacked them.
    discards_layers: bool = False
    #: The first node has unpacked this many layers of the first image before, and has deleted their blobs.
    unpacked_layers: int = 0
    #: All nodes but the first have this many layers of the first image already.
    layers_on_others: int = 0
    #: Whether the first node pulls another image before, so that the usual speed of the registry is known.
    has_earlier_pull: bool = False
    #: Further options of the mirrors.
    mirror_options: Sequence[str] = ()
    #: Whether the mirrors are divided into tiny cells. `fault` then hits a gate in place of the root.
    has_cells: bool = False

    refusal: Refusal | None = None
    #: Breaks something `FAULT_AT_S` after the start.
    fault: Callable[[FaultTargets], None] | None = None
    #: The pulls of the slow node are not measured.
    slow_link: SlowLink | None = None
    #: Whether the pulls of the root are not measured, usually because they can't succeed. With a `fault`, this means
    #: its victim, and otherwise the first node.
    ignores_root: bool = False

    #: The case fails if the column `uplink` of its row `herd` is higher.
    max_copies: float = 1.1

    @property
    def needs_first_node_as_root(self) -> bool:
        return self.start_s is _first_node_becomes_root

    def scaled(self, divisor: int) -> Case:
        """Return this case with slower links, and with smaller layers except for the small image."""
        images = [sizes if sizes is _SMALL_IMAGE else [size / divisor for size in sizes] for sizes in self.images]
        base = [size / divisor for size in self.base_layers_mb]
        return replace(
            self,
            images=images,
            base_layers_mb=base,
            registry_mbit=self.registry_mbit // divisor,
            node_mbit=self.node_mbit // divisor,
        )


# Faults, for `Case.fault`.


def _cancel_victims_pulls(targets: FaultTargets) -> None:
    for pull in targets.victim_pulls.values():
        pull.cancel()


def _cancel_and_repeat_victims_pulls(targets: FaultTargets) -> None:
    _cancel_victims_pulls(targets)
    time.sleep(1)
    for image_name in targets.victim_pulls:
        targets.victim_pulls[image_name] = targets.victim.start_pull(image_name, PULL_TIMEOUT_S)


def _kill_victims_containerd(targets: FaultTargets) -> None:
    targets.victim.containerd.process.kill()


def _cut_victims_link(targets: FaultTargets) -> None:
    targets.victim.namespace.cut()


def _kill_victims_mirror(targets: FaultTargets) -> None:
    targets.victim.rykte.kill()


def _stop_victims_mirror(targets: FaultTargets) -> None:
    targets.victim.rykte.stop()


def _restart_victims_mirror(targets: FaultTargets) -> None:
    targets.victim.rykte.kill()
    targets.victim.rykte.start()


def _kill_idle_mirror(targets: FaultTargets) -> None:
    targets.idle_node.rykte.kill()


# Schedules, for `Case.start_s`.


def _first_node_becomes_root(node: int, _image: int) -> float:
    """Start the second node 50 ms before the rest, so that it becomes the root's first child.

    All but the first node also wait until that one is the root.
    """
    return min(node, 2) / 20


def _every_second_node_later(node: int, _image: int) -> float:
    return 5 if node % 2 else 0


def _each_image_has_another_root(node: int, image: int) -> float:
    """Start the images 25 s apart, each first on a different node, and 20 s later on the others."""
    delay_s = 0 if node == image else 20
    return 25 * image + delay_s


def _root_is_busy_with_other_image(node: int, image: int) -> float:
    """Let only the first node pull the first image. It is also the first to request the second image."""
    if image == 0:
        return 0 if node == 0 else inf
    return 1 if node == 0 else 8


CASES = {
    # Numbers of nodes, images and layers.
    "four": Case(nodes=4, images=[_USUAL_IMAGE]),
    "eight": Case(nodes=8, images=[_USUAL_IMAGE]),
    "two-layers": Case(nodes=8, images=[[500] * 2]),
    "many-layers": Case(nodes=4, images=[[3] * 100]),
    "small": Case(nodes=4, images=[_SMALL_IMAGE]),
    "two-images": Case(nodes=4, images=[_USUAL_IMAGE] * 2),
    # Nodes share a layer only within a repository, so the base may come once for each image that has it. That adds up
    # to 30 MB to the 150 MB of the four images, and up to 90 MB to the 190 MB of the eight.
    "four-images": Case(nodes=4, images=[[5] * 6] * 4, base_layers_mb=[10] * 3, max_copies=1.3),
    "eight-images": Case(nodes=4, images=[[5] * 4] * 8, base_layers_mb=[10] * 3, max_copies=1.6),
    "three-long": Case(
        nodes=4, images=[[10] * 12, [5] * 12, [2] * 12], registry_mbit=16, start_s=_each_image_has_another_root
    ),
    "small-held": Case(
        nodes=4, images=[_USUAL_IMAGE, _SMALL_IMAGE], held_by_idle_node=[1], start_s=lambda _, image: 4 * image
    ),
    # Speeds of the registry and of the nodes.
    "slow": Case(nodes=4, images=[_SMALL_IMAGE], registry_mbit=10),
    "slow-24": Case(nodes=4, images=[[8] * 3], registry_mbit=10),
    "long": Case(nodes=4, images=[_USUAL_IMAGE], registry_mbit=8),
    "links": Case(nodes=4, images=[_USUAL_IMAGE], registry_mbit=0, node_mbit=1000),
    "slow-links": Case(nodes=4, images=[_USUAL_IMAGE], registry_mbit=0, node_mbit=200),
    "long-queues": Case(nodes=4, images=[_USUAL_IMAGE], registry_mbit=0, node_mbit=200, queue_ms=100),
    "hit": Case(nodes=1, images=[_USUAL_IMAGE], held_by_idle_node=[0], registry_mbit=0, node_mbit=1000),
    "one": Case(nodes=1, images=[_USUAL_IMAGE], registry_mbit=1000),
    "relay": Case(nodes=2, images=[_USUAL_IMAGE], registry_mbit=1000),
    # Nodes that start late, or have some of the content already.
    "half-later": Case(nodes=4, images=[_USUAL_IMAGE], start_s=_every_second_node_later),
    "staggered": Case(nodes=4, images=[_USUAL_IMAGE], start_s=lambda node, _: 10 / 3 * node),
    "seeded": Case(nodes=7, images=[_USUAL_IMAGE], held_by_idle_node=[0], node_mbit=400),
    "seeded-overrated": Case(
        nodes=7,
        images=[_USUAL_IMAGE],
        held_by_idle_node=[0],
        node_mbit=400,
        registry_was_unlimited=True,
        max_copies=1.5,
    ),
    "seeded-small-layers": Case(nodes=7, images=[[3] * 20], held_by_idle_node=[0], node_mbit=200),
    "discarded": Case(nodes=4, images=[_USUAL_IMAGE], start_s=_every_second_node_later, discards_layers=True),
    "base-unpacked": Case(nodes=4, images=[_USUAL_IMAGE], start_s=_first_node_becomes_root, unpacked_layers=6),
    "root-is-new": Case(
        nodes=4,
        images=[[*_USUAL_IMAGE, 2, 2]],
        node_mbit=100,
        start_s=_first_node_becomes_root,
        layers_on_others=12,
        ignores_root=True,
    ),
    # Options of the mirrors, and roots that are occupied or that the registry refuses.
    "strict": Case(nodes=4, images=[_USUAL_IMAGE], mirror_options=("--strict-registry", REGISTRY)),
    "root-occupied": Case(
        nodes=4, images=[[50] * 12, _SMALL_IMAGE], start_s=_root_is_busy_with_other_image, ignores_root=True
    ),
    "unauthorized": Case(
        nodes=4,
        images=[_USUAL_IMAGE],
        start_s=_first_node_becomes_root,
        refusal=Refusal(401, "/blobs/"),
        ignores_root=True,
    ),
    "rate-limited": Case(
        nodes=4,
        images=[_USUAL_IMAGE],
        start_s=_first_node_becomes_root,
        refusal=Refusal(429, "/blobs/"),
        ignores_root=True,
    ),
    # Faults in the middle of the download.
    "cancelled": Case(nodes=4, images=[_USUAL_IMAGE], fault=_cancel_victims_pulls, ignores_root=True),
    "pulled-again": Case(nodes=4, images=[_USUAL_IMAGE], fault=_cancel_and_repeat_victims_pulls),
    "containerd-killed": Case(nodes=4, images=[_USUAL_IMAGE], fault=_kill_victims_containerd, ignores_root=True),
    "root-cut": Case(nodes=4, images=[_USUAL_IMAGE], fault=_cut_victims_link, ignores_root=True),
    "root-slow": Case(
        nodes=4,
        images=[_USUAL_IMAGE],
        start_s=_first_node_becomes_root,
        slow_link=SlowLink(node=0),
        has_earlier_pull=True,
        max_copies=1.3,
    ),
    "root-slows": Case(
        nodes=4,
        images=[_USUAL_IMAGE],
        start_s=_first_node_becomes_root,
        slow_link=SlowLink(node=0, from_s=4),
        has_earlier_pull=True,
        max_copies=1.3,
    ),
    "child-slow": Case(nodes=4, images=[_USUAL_IMAGE], start_s=_first_node_becomes_root, slow_link=SlowLink(node=1)),
    "child-slows": Case(
        nodes=4, images=[[100] * 3], start_s=_first_node_becomes_root, slow_link=SlowLink(node=1, from_s=4)
    ),
    "mirror-killed": Case(nodes=4, images=[_USUAL_IMAGE], fault=_kill_victims_mirror, max_copies=2.05),
    "mirror-stopped": Case(nodes=4, images=[_USUAL_IMAGE], fault=_stop_victims_mirror, max_copies=2.05),
    "mirror-restarted": Case(nodes=4, images=[_USUAL_IMAGE], fault=_restart_victims_mirror, max_copies=1.3),
    "coordinator-killed": Case(nodes=4, images=[_USUAL_IMAGE], fault=_kill_idle_mirror),
    # Cells.
    "cells": Case(nodes=8, images=[_USUAL_IMAGE], has_cells=True),
    "gate-cut": Case(nodes=8, images=[[100] * 3], has_cells=True, fault=_cut_victims_link, ignores_root=True),
}
