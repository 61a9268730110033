"""One node of the lab: a containerd and its *mirror* (Rykte). Tests pull and remove images here as the kubelet does.

A `reference` is an image's name without the registry: `repository:tag` or `repository@digest`.
"""

import hashlib
from contextlib import closing, suppress
from pathlib import Path

from app.content.containerd.api import ContainerdApi
from app.content.values import NotFound, StoreUnavailable
from app.oci.key import Digest
from lab.nodes.containerd import Containerd
from lab.nodes.cri import Call, Outcome
from lab.nodes.image import Image
from lab.nodes.network import Namespace
from lab.nodes.rykte import Rykte
from lab.nodes.upstream import REGISTRY


class PullFailed(AssertionError):
    """containerd could not pull an image. The text has its status and message.

    It is an `AssertionError`, so that `wait_until` does not repeat the pull.
    """


class Node:
    """A host with a containerd and a mirror, which are not started yet."""

    def __init__(self, name: str, namespace: Namespace, containerd: Containerd, rykte: Rykte) -> None:
        self.name = name
        self.namespace = namespace
        self.containerd = containerd
        self.rykte = rykte

    @property
    def logs(self) -> dict[str, str]:
        """Return the last lines of its programs' logs, by title."""
        agent = self.rykte.agent
        return {
            f"{self.name}: rykte": self.rykte.process.tail(),
            f"{self.name}: agent": agent.process.tail() if agent is not None else "(none)",
            f"{self.name}: containerd": self.containerd.process.tail(25),
        }

    def start_pull(self, reference: str, timeout_s: float = 60.0, login: str = "") -> Call:
        """Start a pull of `repository:tag` or `repository@digest` from the registry by CRI, without waiting.

        `login` is USER:PASSWORD.
        """
        return Call(self.containerd.socket, "PullImage", f"{REGISTRY}/{reference}", timeout_s, login)

    def try_pull(self, reference: str, timeout_s: float = 60.0, login: str = "") -> Outcome:
        """Pull an image and return the result, also if it fails. The next attempt may follow at once."""
        return self.finish_pull(self.start_pull(reference, timeout_s, login))

    def finish_pull(self, call: Call) -> Outcome:
        """Wait for the result of a pull. If it has failed, also wait until containerd has deleted what it has left.

        The kubelet waits 10 s before it retries, and containerd usually cleans up meanwhile. A quicker retry can fail
        without a request, because it uses a complete download with wrong bytes. Before 1.7.23, it can also build on a
        snapshot that is being deleted (containerd's issue 3787).
        """
        outcome = call.outcome()
        if not outcome.ok:
            with suppress(StoreUnavailable):  # the pull may have failed because containerd is down
                self.collect_garbage()
        return outcome

    def pull(self, reference: str, timeout_s: float = 60.0, login: str = "") -> float:
        """Pull an image and return the seconds. Raises `PullFailed`."""
        outcome = self.try_pull(reference, timeout_s, login)
        if not outcome.ok:
            raise PullFailed(f"{self.name}: {reference}: {outcome.status}: {outcome.message}")
        return outcome.seconds

    def pull_by_ctr(self, reference: str, *options: str) -> None:
        """Pull an image with containerd's command `ctr`. Raises `CommandFailed`."""
        certs = str(self.containerd.certs_dir)
        self.containerd.ctr("image", "pull", "--hosts-dir", certs, *options, f"{REGISTRY}/{reference}")

    def remove(self, reference: str) -> None:
        """Remove an image with all its names by CRI. Raises `RuntimeError`."""
        outcome = Call(self.containerd.socket, "RemoveImage", f"{REGISTRY}/{reference}", timeout_s=30).outcome()
        if not outcome.ok:
            raise RuntimeError(f"{self.name}: remove {reference}: {outcome.status}: {outcome.message}")

    def collect_garbage(self) -> None:
        """Let containerd delete all blobs that nothing keeps, and wait for that."""
        # If the mirror collects at the same time, it may delete the lease first.
        with closing(ContainerdApi(self.containerd.socket, "k8s.io")) as api, suppress(NotFound):
            api.collect_garbage()

    def has_file(self, digest: str) -> bool:
        """Return whether containerd's content store has this content completely."""
        return self.containerd.blob(digest).exists()

    def has_intact(self, digest: str) -> bool:
        """Return whether the content store has this content with the right bytes."""
        return self.has_file(digest) and _sha256_digest_of(self.containerd.blob(digest)) == digest

    def has_whole(self, image: Image) -> bool:
        """Return whether the content store has the whole image with the right bytes."""
        return all(map(self.has_intact, image.digests))

    def grant_count(self, digest: str) -> int:
        """Return how many grants the mirror has saved in containerd for the image with this digest."""
        with closing(ContainerdApi(self.containerd.socket, "k8s.io")) as api, suppress(NotFound, StoreUnavailable):
            return len(api.content(Digest.parse(digest)).grants)
        return 0

    def digest_of(self, full_name: str) -> str:
        """Return the digest of the image with this name, which includes the registry. Raises `NotFound`."""
        with closing(ContainerdApi(self.containerd.socket, "k8s.io")) as api:
            return str(api.image(full_name).target.digest)

    def points_to(self, reference: str) -> str:
        """Return the digest to which `repository:tag` points in the node's containerd."""
        rows = self.containerd.ctr("images", "list", f"name=={REGISTRY}/{reference}").splitlines()[1:]
        if not rows:
            raise RuntimeError(f"{self.name} has no image {reference}")
        _name, _media_type, digest, *_ = rows[0].split()
        return digest


def _sha256_digest_of(path: Path) -> str:
    with path.open("rb") as file:
        return f"sha256:{hashlib.file_digest(file, 'sha256').hexdigest()}"
