"""What a store can tell about its container runtime, beyond the stored content: downloads, leases and pods.

Only `ContainerdStore` has a runtime behind it. The defaults here describe a node on which nothing is ever pulled. A
store that keeps them serves its complete blobs, but shares no running download, and can't test a registry.
"""

from collections.abc import Iterable, Mapping, Sequence

from app.content.values import Ingest, NotFound, PullSecret, Sandbox, StoreUnavailable
from app.oci.key import Digest


class RuntimeView:
    """The optional part of `ContentStore` (store.py), which inherits these methods."""

    #: Whether the builders that use the mirror download into this store, as Docker's does. Others have their own.
    has_builder = False

    # -- running downloads ----------------------------------------------------

    def ingests(self) -> Iterable[Digest]:
        """Return the digests of the running downloads."""
        return ()

    def ingest(self, digest: Digest) -> Ingest | None:  # noqa: ARG002
        """Return the running download of this digest, or None. `ContainerdStore` reads it from the file system."""
        return None

    def is_being_pulled(self, digest: Digest) -> bool:  # noqa: ARG002
        """Return whether a pull is downloading this digest now. An import of an archive does not count."""
        return False

    def is_unshared(self, digest: Digest) -> bool:  # noqa: ARG002
        """Return whether containerd downloads this digest, but `ingest` hides that download.

        It belongs to another namespace, or began before containerd's start, so that its file may have holes.
        """
        return False

    # -- calls of containerd --------------------------------------------------
    # In `ContainerdStore`, all of them switch greenlets and raise `StoreError`.

    def leases(self) -> Mapping[str, float]:
        """Return the id of each temporary lease, and its Unix time of creation.

        A lease keeps content from containerd's garbage collector. Each pull has one, from before its first request
        until it has failed or stored its image.
        """
        return {}

    def digests_of_lease(self, lease: str) -> set[Digest]:
        """Return the digests that the pull with this lease has or is downloading."""
        raise NotFound(f"there is no lease {lease}")

    def locked_manifests(self) -> set[Digest]:
        """Return the manifests that containerd is downloading. Other pulls that need them must wait."""
        return set()

    def sandboxes(self) -> Sequence[Sandbox]:
        """Return the pods of the node, also those that have ended."""
        return ()

    def delete_name(self, name: str, target: Digest) -> None:  # noqa: ARG002
        """Delete one name of an image, if it still has this target. Raises `StoreError` if nothing was deleted."""
        raise StoreUnavailable(f"this store can't delete {name}")

    def try_pull(self, name: str, timeout_s: float, secret: PullSecret | None) -> str:  # noqa: ARG002
        """Let containerd pull an image, and return its error, or "". See `ContainerdApi.try_pull`."""
        return ""

    def try_resolve(self, name: str, timeout_s: float, secret: PullSecret | None, host_dir: str) -> str:  # noqa: ARG002
        """Let containerd resolve a name, and return its error, or "". See `ContainerdApi.try_resolve`."""
        return ""
