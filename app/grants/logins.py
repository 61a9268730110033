"""Earns grants from containerd's logins: learns with which secret a pull has got its image from the registry.

containerd requests a manifest only after the registry has accepted the pull's HEAD. At that request, the mirror demands
a login, by which containerd hands over the pod's secret (`app/registry/tickets.py`). We keep only its hash.

A login alone proves too little, because pulls on one node help each other. Suppose that a tenant's secret may read only
an image's index. Its pull fails at the manifest, and the owner's pull then stores the image, without requesting the
index again. The only login would be the tenant's. So we follow each pull by its lease, and a login counts only if:

- the registry has resolved that pull's name, and not the cluster;
- that pull was the one to download the image's manifest, and not only its index;
- that pull was still running when containerd stored the image.

An empty login needs more. `ctr` and nerdctl give their secret only to the registry, so "no secret" is true only of a
pull by CRI. The image's record shows whether CRI has made it, but not which pull has, so there must be just one.

So a pull earns no grant here just after a restart of containerd, and may earn none if two pulls of one repository
overlap on a node. The kubelet's records and `public_images.py` make up for that.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from app.content.store import ContentStore
from app.content.values import Image, PullSecret
from app.grants.grantees import NODE, Grantee, grantee_of
from app.grants.grants import Grants
from app.limited_dict import LimitedDict
from app.oci.key import Digest, Key
from app.oci.media_types import INDEX_TYPES
from app.pulls.downloaders import Downloaders, DownloaderSearch
from app.pulls.leases import Leases
from app.pulls.resolve import Lease
from app.pulls.settings import MAX_RUNNING_PULLS

#: After a pull has stored its image, CRI adds the name with the digest within this time.
_NAMING_TIMEOUT_S = 5.0
#: Maximum number of resolve requests to remember. A pull that began before the oldest one earns nothing for its pool.
_MAX_REQUESTS = 4096


@dataclass(slots=True)
class _ManifestDownload:
    """The latest download of a manifest. containerd lets only one pull at a time download it."""

    search: DownloaderSearch
    #: That of the login at this request. None if there was none, since the pull may have logged in for its index.
    grantee: Grantee | None
    #: When containerd first stored an image with it, and when the oldest pull of the repository began that ran then.
    stored_at: float | None = None
    overlap_began_at: float = 0.0


@dataclass(eq=False)
class Logins:
    """The logins of the running pulls. `clock` is monotonic."""

    store: ContentStore
    leases: Leases
    downloaders: Downloaders
    grants: Grants
    clock: Callable[[], float]

    def __post_init__(self) -> None:
        #: By the lease's ID. containerd logs in only once in a pull.
        self._grantees: LimitedDict[str, Grantee] = LimitedDict(MAX_RUNNING_PULLS)
        self._downloads: LimitedDict[Key, _ManifestDownload] = LimitedDict(MAX_RUNNING_PULLS)
        #: The time and the repository of each pull's first request. The leases can't count them, since they take the
        #: requests of two simultaneous pulls for one.
        self._requests: deque[tuple[float, str]] = deque(maxlen=_MAX_REQUESTS)

    def record_pull_start(self, name: Key) -> None:
        self._requests.append((self.clock(), name.repository_name))

    def record_download(self, manifest: Key, ask_for_secret: Callable[[], PullSecret | None]) -> None:
        """Record that containerd requests this manifest. `ask_for_secret` returns None if we may not ask. Blocks."""
        self._downloads.pop(manifest, None)
        search = self.downloaders.search(manifest)
        if not search.suspects:
            return

        # If the cluster has resolved the name, the registry has never seen the secret.
        requests = (request for lease in search.suspects for request in lease.requests_in(manifest.repository_name))
        if any(request.resolution.resolver != "registry" for request in requests):
            return

        secret = ask_for_secret()
        if secret is None:
            self._downloads[manifest] = _ManifestDownload(search, grantee=None)
        elif not secret.is_unreadable:
            grantee = NODE if secret.is_empty else grantee_of(secret, manifest)
            self._downloads[manifest] = _ManifestDownload(search, grantee)
            search.when_found(partial(self._record_grantee, grantee))

    def _record_grantee(self, grantee: Grantee, lease: Lease) -> None:
        if lease.id not in self._grantees:  # a pull logs in only once, so a second login would be another pull's
            self._grantees[lease.id] = grantee

    def record_image(self, name: Key, image: Image) -> None:
        """Call this when containerd has created or changed the record of this name."""
        target = image.target.digest
        stored_at = self.leases.stored_at(image)
        for manifest, download in list(self._downloads.items()):
            if manifest.repository_name != name.repository_name or not self._is_of_image(manifest, download, target):
                continue

            lease = download.search.downloader
            assert lease is not None  # it has held the target
            grantee = download.grantee or self._grantees.get(lease.id)
            if grantee is None:
                continue

            if download.stored_at is None:
                if not lease.created_at <= stored_at <= lease.ended_at:
                    continue
                download.stored_at = stored_at
                download.overlap_began_at = self.leases.oldest_pull_began_at(name.repository_name, stored_at)

            if grantee != NODE or self._is_lone_pull_by_cri(name, image, download):
                self.grants.record(replace(name, reference=target), grantee)
                self._downloads.pop(manifest, None)

    def _is_of_image(self, manifest: Key, download: _ManifestDownload, target: Digest) -> bool:
        """Return whether the download's pull has asked for this target, and got a manifest with layers."""
        assert isinstance(manifest.reference, Digest)
        inventory = self.store.inventory
        is_in_image = target in inventory.targets_containing(manifest.reference)
        return (
            target in download.search.held
            and is_in_image
            and inventory.media_type(manifest.reference) not in INDEX_TYPES
        )

    def _is_lone_pull_by_cri(self, name: Key, image: Image, download: _ManifestDownload) -> bool:
        """Return whether CRI has made this record, and no other pull than the download's can have caused that."""
        assert download.stored_at is not None
        named_at = self.leases.stored_at(image)
        if not image.is_new_from_cri or named_at > download.stored_at + _NAMING_TIMEOUT_S:
            return False

        has_forgotten_requests = (
            len(self._requests) == _MAX_REQUESTS and self._requests[0][0] > download.overlap_began_at
        )
        starts = [at for at, repository in self._requests if repository == name.repository_name]
        pull_count = sum(download.overlap_began_at <= at <= named_at for at in starts)
        return pull_count == 1 and not has_forgotten_requests
