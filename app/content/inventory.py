"""The content and images of a store, in memory.

The store records changes here, and `settle` reports them to the watcher. This module does no I/O. It guarantees that:

- an image name is visible only while its manifest is present and could be parsed;
- changes that arrive during a full listing are neither lost nor undone by it;
- an invalid image affects no other image.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace

import structlog

from app.content.values import ContentInfo, Descriptor, Image, NotFound, StoreError, StoreWatcher
from app.content.walk import MalformedManifest, ReadManifest, walk
from app.oci.key import Digest, InvalidName, Key, Tag, host_of, parse_image_name

log = structlog.get_logger()

_SHOWN_NAME = 300  # maximum characters of a name in the log


@dataclass(slots=True)
class _Entry:
    """One image name."""

    image: Image
    key: Key
    named: tuple[Descriptor, ...] = ()  # the known parts of the image
    awaits: frozenset[Digest] = frozenset()  # missing manifests, which may add more parts
    is_valid: bool = False
    told: Image | None = None  # the image that the watcher was last told about


class Inventory:
    """See the module's description. Switches greenlets only if the `read` function passed to `settle` does."""

    def __init__(self) -> None:
        #: All blobs that can be served. Read-only for callers.
        self.contents: dict[Digest, ContentInfo] = {}
        #: The names of images that are not served by name, with the reasons. Read-only for callers.
        self.skipped: dict[str, str] = {}
        #: Media types read from the content, "" if it is not a manifest. An entry is removed with its blob.
        self.read_types: dict[Digest, str] = {}
        #: The `Blob.state` at which a blob was verified. An entry is removed with its blob.
        self.verified: dict[Digest, tuple[int, ...]] = {}
        self._entries: dict[str, _Entry] = {}
        # Several names can mean the same key, such as `REG.test/x:1` and `reg.test/x:1`.
        self._by_key: dict[Key, dict[str, _Entry]] = {}
        # Image names by digest, with the media type that each image gives for it.
        self._naming: dict[Digest, dict[str, str]] = {}
        self._unread: dict[str, None] = {}  # names of images whose manifests must be read, in order
        # Digests and names that changed since the last listing began. For these the changes are newer than the listing.
        self._touched: set[Digest | str] = set()
        #: The object that is told about all changes, also about those before it was set.
        self.watcher: StoreWatcher | None = None
        self._changes: deque[Callable[[StoreWatcher], None]] = deque()
        self._renamed: set[Digest] = set()  # blobs whose repositories may have changed

    # -- queries --------------------------------------------------------------

    def images(self) -> list[Image]:
        """Return all images that can be resolved by name."""
        return [entry.image for entry in self._entries.values() if self._is_shown(entry)]

    def size(self, digest: Digest) -> int:
        """Return the blob's size. Raises `NotFound`."""
        if (content := self.contents.get(digest)) is None:
            raise NotFound(f"{digest} is not in this store")
        return content.size

    def media_type(self, digest: Digest) -> str | None:
        """Return the media type that the first image gives for the digest, or None if no image refers to it."""
        return next(iter(self._naming.get(digest, {}).values()), None)

    def resolve(self, key: Key) -> Image:
        """Return the image of a tag. Raises `NotFound`."""
        for entry in reversed(self._by_key.get(key, {}).values()):  # several names can mean one key: the newest counts
            if self._is_shown(entry):
                return entry.image
        raise NotFound(f"{key} is not in this store")

    def named(self, digest: Digest) -> list[Image]:
        """Return the images whose target is this digest."""
        images = (self._entries[name].image for name in self._naming.get(digest, ()))
        return [image for image in images if image.target.digest == digest]

    def tags(self, digest: Digest) -> list[Key]:
        """Return the tags that point to the digest and can be resolved."""
        entries = [self._entries[name] for name in self._naming.get(digest, ())]
        pointing = [entry for entry in entries if entry.image.target.digest == digest and self._is_shown(entry)]
        return [entry.key for entry in pointing if isinstance(entry.key.reference, Tag)]

    def targets(self, digest: Digest) -> set[Digest]:
        """Return the top manifest of each image that has this part, even if the part is missing."""
        return {self._entries[name].image.target.digest for name in self._naming.get(digest, ())}

    def repositories(self, digest: Digest) -> frozenset[tuple[str, str]]:
        """Return the `(registry, repository)` pairs that are known to have the blob, from image names and labels.

        The label `containerd.io/distribution.source.<host>` lacks the registry's port. So it counts only if there is no
        image name with the same host and repository.
        """
        keys = [self._entries[name].key for name in self._naming.get(digest, ())]
        content = self.contents.get(digest)
        named = frozenset((key.registry, key.repository) for key in keys)
        hosts = {(host_of(registry), repository) for registry, repository in named}
        labelled = () if content is None else content.sources
        return named.union(each for each in labelled if (host_of(each[0]), each[1]) not in hosts)

    def missing(self, name: str) -> list[Descriptor]:
        """Return the known parts of this image that are missing."""
        entry = self._entries.get(name)
        return [] if entry is None else [each for each in entry.named if each.digest not in self.contents]

    # -- single changes -------------------------------------------------------

    def put(self, digest: Digest, content: ContentInfo) -> None:
        """Add or update a blob. Known labels are kept, and so is a known `committed_at` if `content` has none."""
        self._touched.add(digest)
        known = self.contents.get(digest)
        if known is not None:  # content from an event has no labels yet
            content = replace(
                content,
                sources=content.sources | known.sources,
                committed_at=content.committed_at or known.committed_at,
            )
        self._store(digest, content)

    def drop(self, digest: Digest) -> None:
        """Remove a blob. Images that point to it are hidden until it returns."""
        self._touched.add(digest)
        if self.contents.pop(digest, None) is None:
            return
        self.read_types.pop(digest, None)
        self.verified.pop(digest, None)
        for name in self._naming.get(digest, ()):
            entry = self._entries[name]
            if entry.image.target.digest == digest:
                entry.awaits |= {digest}
                self._tell(entry)
        self._changes.append(lambda watcher: watcher.removed(digest))

    def put_image(self, image: Image) -> None:
        """Set the target of an image name. A name that is not a valid reference is skipped."""
        self._touched.add(image.name)
        name, entry = image.name, self._entries.get(image.name)
        if entry is not None and entry.image.target == image.target:
            entry.image = image
            if entry.is_valid:  # the image may have been pulled again, which confirms the tag
                self._tell(entry)
            return
        if entry is None:
            try:
                key = parse_image_name(name)
            except InvalidName as error:
                self._skip(name, str(error))
                return
            entry = self._entries[name] = self._by_key.setdefault(key, {})[name] = _Entry(image, key)
        entry.image, entry.is_valid = image, False
        self._set_named(entry, (image.target,))
        if image.target.digest in self.contents:
            self._unread[name] = None
        else:
            entry.awaits = frozenset((image.target.digest,))
            self._unread.pop(name, None)
            self._tell(entry)

    def drop_image(self, name: str) -> None:
        """Remove an image name. Its blobs stay until they are removed themselves."""
        self._touched.add(name)
        self.skipped.pop(name, None)
        self._remove(name)

    # -- full listings --------------------------------------------------------

    def begin_listing(self) -> None:
        """Start a listing. If it fails, call this again instead of `end_listing`."""
        self._touched = set()

    def end_listing(
        self, contents: Mapping[Digest, ContentInfo], images: Iterable[Image], refused: Mapping[str, str] = {}
    ) -> None:
        """Apply a full listing, made at some time since `begin_listing`: add what is new and remove what is missing.

        `refused` has names with invalid records, and the reasons.
        """
        touched, self._touched = self._touched, set()  # the calls below add to the new set, not to `touched`
        listed = {image.name: image for image in images}
        for digest in self.contents.keys() - contents.keys() - touched:
            self.drop(digest)
        for digest, content in contents.items():
            if digest not in touched:
                self._store(digest, content)
        for name in (self._entries.keys() | self.skipped.keys()) - listed.keys() - refused.keys() - touched:
            self.drop_image(name)
        for name, reason in refused.items():
            if name not in touched:
                self._remove(name)
                self._skip(name, reason)
        for name, image in listed.items():
            if name not in touched:
                self._put_listed(image)

    def _put_listed(self, image: Image) -> None:
        self.put_image(image)
        if image.target.digest not in self.contents:
            self._skip(image.name, f"its target {image.target.digest} is not in the store")
        elif image.name in self.skipped and image.name in self._entries:
            self._unread[image.name] = None  # its manifest was invalid, but the damaged file may have been replaced

    # -- manifests and changes ------------------------------------------------

    def settle(self, read: ReadManifest) -> None:
        """Read the manifests that arrived since the last call, and tell the watcher. Call this after every change.

        If a manifest can't be read now (`StoreError`), the next call tries it again.
        """
        failed: set[str] = set()
        while (name := next((name for name in self._unread if name not in failed), None)) is not None:
            try:
                self._read(self._entries[name], read)
            except StoreError:
                failed.add(name)
        while self._changes and self.watcher is not None:
            self._changes.popleft()(self.watcher)
        if self._renamed and self.watcher is not None:
            renamed, self._renamed = self._renamed, set()
            self.watcher.renamed(renamed)

    def _is_shown(self, entry: _Entry) -> bool:
        return entry.is_valid and entry.image.target.digest in self.contents

    def _store(self, digest: Digest, content: ContentInfo) -> None:
        if (known := self.contents.get(digest)) is None:
            self._changes.append(lambda watcher: watcher.added(digest))
            names = self._naming.get(digest, ())
            self._unread.update((name, None) for name in names if digest in self._entries[name].awaits)
        elif known.sources != content.sources:
            self._renamed.add(digest)
        self.contents[digest] = content

    def _remove(self, name: str) -> None:
        if (entry := self._entries.get(name)) is None:
            return
        entry.is_valid = False
        self._tell(entry)
        self._set_named(entry, ())
        del self._entries[name], self._by_key[entry.key][name]
        if not self._by_key[entry.key]:
            del self._by_key[entry.key]
        self._unread.pop(name, None)

    def _read(self, entry: _Entry, read: ReadManifest) -> None:
        """Read the manifests of an image, to find out what the image consists of."""
        name, target, missing = entry.image.name, entry.image.target, set[Digest]()

        def read_or_await(digest: Digest) -> bytes | None:
            content = read(digest)
            if content is None and digest not in self.contents:
                missing.add(digest)
            return content

        named: tuple[Descriptor, ...] = (target,)
        problem = ""
        try:
            named = walk(target, read_or_await)
        except MalformedManifest as error:
            problem = str(error)  # the image is not served by its name, but its target is served by digest
        if self._entries.get(name) is not entry or entry.image.target != target:
            return  # the image was changed while its manifests were read
        self._unread.pop(name, None)
        self._set_named(entry, named)
        entry.awaits = frozenset(missing)
        if any(digest in self.contents for digest in missing):  # missing content has arrived in the meantime
            self._unread[name] = None
        if problem:
            self._skip(name, problem)
        else:
            self.skipped.pop(name, None)
            entry.is_valid = True
            self._tell(entry)

    def _set_named(self, entry: _Entry, named: tuple[Descriptor, ...]) -> None:
        name = entry.image.name
        self._renamed.update(each.digest for each in (*entry.named, *named))
        for each in entry.named:
            names = self._naming[each.digest]
            del names[name]
            if not names:
                del self._naming[each.digest]
        entry.named = named
        for each in named:
            self._naming.setdefault(each.digest, {})[name] = each.media_type

    def _skip(self, name: str, reason: str) -> None:
        if (entry := self._entries.get(name)) is not None:
            entry.is_valid = False
            self._tell(entry)
        if self.skipped.get(name) != reason:
            self.skipped[name] = reason
            log.warning("image skipped", image=name[:_SHOWN_NAME], reason=reason)

    def _tell(self, entry: _Entry) -> None:
        """Tell the watcher about an image name if it has changed since the watcher was last told."""
        name, image = entry.image.name, entry.image if self._is_shown(entry) else None
        if image != entry.told:
            entry.told = image
            self._changes.append(lambda watcher: watcher.tagged(name, image))
