"""Keeps all nodes of a cluster pulling from each other, so that a test can show that an operation fails no pull."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from lab.kubernetes.cluster import Cluster
from tests.e2e.workloads import failures_among, pull, pulling_repeatedly, push_runnable_image

#: In an outage, a new mirror's first pull takes 10 s, so a quick upgrade can end after very few pulls. Each node
#: therefore makes this many more after the operation.
_PULLS_AFTERWARDS = 5


class CrossPulls:
    """Each node holds two images of its own. It pulls and removes those of the other nodes, again and again."""

    def __init__(self, cluster: Cluster, repository_prefix: str) -> None:
        """Push new images, and let their holders pull them."""
        self._cluster = cluster
        self._images_by_holder: dict[str, list[str]] = {}
        for name, node in cluster.nodes.items():
            images = [push_runnable_image(cluster, f"{repository_prefix}-{name}-{number}").name for number in range(2)]
            for image in images:
                pull(node, image)
            self._images_by_holder[name] = images

    @contextmanager
    def running_without_failure(self) -> Iterator[None]:
        """Pull during the block and a little longer. Then check that no pull has failed."""
        with ExitStack() as stack:
            pullers = {}
            for name, node in self._cluster.nodes.items():
                pullers[name] = stack.enter_context(pulling_repeatedly(node, *self._images_of_others(name)))

            yield

            for puller in pullers.values():
                puller.wait_for_pulls(_PULLS_AFTERWARDS)
            outcomes_by_node = {name: puller.finish() for name, puller in pullers.items()}

        for name, outcomes in outcomes_by_node.items():
            assert failures_among(outcomes) == [], f"pulls of {name} have failed: {failures_among(outcomes)}"
            assert len(outcomes) > _PULLS_AFTERWARDS, f"{name} has made only {len(outcomes)} pulls"

    def _images_of_others(self, node: str) -> list[str]:
        return [image for holder, images in self._images_by_holder.items() if holder != node for image in images]
