"""Plays containerd's part in single pulls on a `ResolvingNode`, step by step, so that a test can let them overlap.

A pull that the registry approves takes these steps:

    pull = ContainerdPull(node, TAG, Pod("swordfish"))  # a lease, and the HEAD that the mirror leaves to the registry
    pull.download(image)                                # the GET of a manifest, at which the mirror may demand a login
    pull.store(image)                                   # the image's record
    pull.end()
"""

from dataclasses import replace
from itertools import count

from app.content.values import Image
from app.oci.entry import Entry
from app.oci.key import Key
from app.source import Kind, Query
from lab.images import TestImage, build_image, build_index
from tests.app.names.resolving_node import Pod, ResolvingNode

AMD64 = build_image([b"amd64"], platform="linux/amd64")
ARM64 = build_image([b"arm64"], platform="linux/arm64")
INDEX = build_index({"linux/amd64": AMD64, "linux/arm64": ARM64})
#: The time between two steps.
_STEP_S = 0.1

_lease_numbers = count()


class ContainerdPull:
    """A pull that has sent its first request. `outcome` says who resolves its name."""

    def __init__(self, node: ResolvingNode, name: Key, pod: Pod) -> None:
        self._node = node
        self._name = name
        self._pod = pod
        self._lease = f"pull {next(_lease_numbers)}"

        node.clock.now += _STEP_S
        node.store.pulls[self._lease] = node.clock.now, set()
        self.outcome = node.request_tag(name, Entry.PLAIN, pod)

    def hold(self, manifest: TestImage) -> None:
        """Add a manifest or an index to the lease. If the node has it already, containerd does not request it."""
        self._node.clock.now += _STEP_S
        _created_at, digests = self._node.store.pulls[self._lease]
        digests.add(manifest.digest)

    def request(self, manifest: TestImage) -> None:
        """Request a manifest or an index, which the registry may still refuse."""
        self.hold(manifest)
        self._node.names.record_login(Query(Kind.MANIFEST, replace(self._name, reference=manifest.digest)), self._pod)
        self._node.pulls.poll_leases()

    def download(self, *manifests: TestImage) -> None:
        for manifest in manifests:
            self.request(manifest)
            self._node.store.put_blob(manifest.top.content, sources=())

    def store(self, image: TestImage, *, is_by_cri: bool = True) -> None:
        """Create the image's record. The kubelet pulls through containerd's plugin CRI, while `ctr` does not."""
        self._node.clock.now += _STEP_S
        self._node.store_record(
            self._name, Image(self._name.image_name, image.target, self._node.clock.now, is_new_from_cri=is_by_cri)
        )

    def end(self) -> None:
        self._node.clock.now += _STEP_S
        del self._node.store.pulls[self._lease]
        self._node.pulls.poll_leases()

    def fail_unnoticed(self) -> None:
        """Let the pull give up what it holds, while the mirror still takes its lease for alive."""
        _created_at, digests = self._node.store.pulls[self._lease]
        digests.clear()
