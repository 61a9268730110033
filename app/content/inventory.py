"""The content and images of a store, in memory.

The store records changes here, and `settle` reports them to the watcher. This module does no I/O. It guarantees that:

- an image name is visible only while its manifest is present and could be parsed;
- changes that arrive during a full listing are neither lost nor undone by it;
- an invalid image affects no other image;
- the manifests in memory stay within the budgets of each image and of the node (see `walk`). If the node's budget is
  full, the largest images give way;
- the number of names is limited. Those that came before a flood of names stay, and so do the latest ones;
- a manifest in memory is not parsed again, however many names and images have it.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from weakref import WeakValueDictionary

import structlog

from app.content.values import ContentInfo, Descriptor, Image, NotFound, StoreError, StoreWatcher
from app.content.walk import MAX_IMAGE_WEIGHT, Manifest, to_manifest, walk
from app.oci.key import Digest, InvalidName, Key, Tag, host_of, parse_image_name

log = structlog.get_logger()

_SHOWN_NAME = 300  # maximum characters of a name in the log
#: The budget of a node: the weight of all images. 2,000 images, each with 20 layers and an index of 60 entries, fit.
MAX_NODE_WEIGHT = 192 << 20
#: Maximum number of names that a listing keeps; an image usually has two, and each takes up to 5 kB. Until the next
#: listing, there may be twice as many.
MAX_NAMES = 10_000
#: After work of this weight, which takes about 2 ms, requests get their turn.
MAX_TURN_WEIGHT = 128 << 10
# The weight of the work to tell the watcher about one blob, for each of its repositories.
_CHANGE_WEIGHT = 128

#: Returns the bytes of a blob, or enough of them to exceed `MAX_MANIFEST_BYTES`. None if it is missing.
ReadBytes = Callable[[Digest], bytes | None]


class _TreeState(Enum):
    UNREAD = auto()
    VALID = auto()
    INVALID = auto()  # each listing tries it again, since a damaged file may have been replaced
    TOO_LARGE = auto()  # over the budget of an image
    EVICTED = auto()  # has given way to smaller images, until a listing finds room for it


@dataclass(slots=True)
class _Entry:
    """One image name."""

    image: Image
    key: Key
    told: Image | None = None  # the image that the watcher was last told about


@dataclass(slots=True, eq=False)
class _Tree:
    """What all names with the same target have in common. Unless it is valid, the target is its only part."""

    target: Descriptor
    entries: dict[str, _Entry] = field(default_factory=dict)
    repositories: Counter[tuple[str, str]] = field(default_factory=Counter)  # with the number of their names
    state: _TreeState = _TreeState.UNREAD
    problem: str = ""
    parts: Mapping[Digest, Descriptor] = field(default_factory=dict)
    manifests: tuple[Manifest, ...] = ()  # they count for the node's budget
    awaits: frozenset[Digest] = frozenset()  # missing manifests, which may add more parts
    weight: int = 0  # of the last walk
    walked: int = 0  # the weight of all walks since the last listing


class Inventory:
    """See the module's description. Switches greenlets only if the functions passed to it do."""

    def __init__(self, max_weight: int = MAX_NODE_WEIGHT) -> None:
        self._max_weight = max_weight
        #: The weight of the manifests in memory. One that several images have counts for each. Read-only for callers.
        self.weight = 0
        #: All blobs that can be served. Read-only for callers.
        self.contents: dict[Digest, ContentInfo] = {}
        #: The names of images that are not served by name, with the reasons. Read-only for callers.
        self.skipped: dict[str, str] = {}
        #: Media types read from the content, "" if it is not a manifest. An entry is removed with its blob.
        self.read_types: dict[Digest, str] = {}
        #: The `Blob.state` at which a blob was verified. An entry is removed with its blob.
        self.verified: dict[Digest, tuple[int, ...]] = {}
        self._entries: dict[str, _Entry] = {}
        self._surplus: list[Key] = []  # the latest of the names that the last listing has left out
        # Several names can mean the same key, such as `reg.test/x:1@DIGEST` and `reg.test/x@DIGEST`.
        self._by_key: dict[Key, dict[str, _Entry]] = {}
        self._trees: dict[Digest, _Tree] = {}  # by their targets
        self._naming: dict[Digest, list[_Tree]] = {}  # by their parts
        self._unread: dict[_Tree, None] = {}  # those whose manifests must be read; the last comes first
        self._parsed: WeakValueDictionary[Digest, Manifest] = WeakValueDictionary()  # the trees keep them alive
        self._weights: dict[Digest, int] = {}  # of the blobs that were parsed. An entry is removed with its blob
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
        """Return a manifest's own type, or else that from the first image, a valid one if any.

        Returns None if no image lists the blob, and "" if one does, but its claim about the type is unchecked.
        """
        if not (trees := self._naming.get(digest)):
            return None
        tree = next((each for each in trees if each.state is _TreeState.VALID), trees[0])
        return self.read_types.get(digest) or tree.parts[digest].media_type

    def resolve(self, key: Key) -> Image:
        """Return the image of a tag. Raises `NotFound`."""
        for entry in reversed(self._by_key.get(key, {}).values()):  # several names can mean one key: the newest counts
            if self._is_shown(entry):
                return entry.image
        raise NotFound(f"{key} is not in this store")

    def named(self, digest: Digest) -> list[Image]:
        """Return the images whose target is this digest."""
        return [entry.image for entry in self._entries_of(digest)]

    def tags(self, digest: Digest) -> list[Key]:
        """Return the tags that point to the digest and can be resolved."""
        pointing = filter(self._is_shown, self._entries_of(digest))
        return [entry.key for entry in pointing if isinstance(entry.key.reference, Tag)]

    def targets(self, digest: Digest) -> set[Digest]:
        """Return the top manifest of each image that has this part, even if the part is missing."""
        return {tree.target.digest for tree in self._naming.get(digest, ())}

    def repositories(self, digest: Digest) -> frozenset[tuple[str, str]]:
        """Return the `(registry, repository)` pairs that are known to have the blob, from image names and labels.

        The label `containerd.io/distribution.source.<host>` lacks the registry's port. So it counts only if there is no
        image name with the same host and repository.
        """
        content = self.contents.get(digest)
        named = frozenset(each for tree in self._naming.get(digest, ()) for each in tree.repositories)
        hosts = {(host_of(registry), repository) for registry, repository in named}
        labelled = () if content is None else content.sources
        return named.union(each for each in labelled if (host_of(each[0]), each[1]) not in hosts)

    def missing(self, name: str) -> list[Descriptor]:
        """Return the known parts of this image that are missing."""
        entry = self._entries.get(name)
        parts = () if entry is None else self._trees[entry.image.target.digest].parts.values()
        return [each for each in parts if each.digest not in self.contents]

    def over_budget(self) -> dict[Key, str]:
        """Return the names of the images that are skipped because of a budget, with the reasons."""
        trees = (each for each in self._trees.values() if each.state in (_TreeState.TOO_LARGE, _TreeState.EVICTED))
        surplus = dict.fromkeys(self._surplus, f"the node has more than {MAX_NAMES} image names")
        return {entry.key: tree.problem for tree in trees for entry in tree.entries.values()} | surplus

    def manifest(self, digest: Digest, read: ReadBytes, room: int = MAX_IMAGE_WEIGHT) -> Manifest | None:
        """Return a manifest from memory, or else read it, unless it is known to weigh more than `room`."""
        if (manifest := self._parsed.get(digest)) is not None:
            return manifest
        if digest in self.contents and (weight := self._weights.get(digest, self.size(digest))) > room:
            return Manifest.unusable(weight, f"{digest} is too large")
        if (content := read(digest)) is None:
            return None
        manifest = to_manifest(content, str(digest))
        if Digest.of(content, digest.algorithm) == digest:  # a damaged file may be replaced
            self._parsed[digest] = manifest
            if digest in self.contents:
                self._weights[digest] = manifest.weight
                self.read_types[digest] = manifest.media_type
        return manifest

    # -- single changes -------------------------------------------------------

    def put(self, digest: Digest, content: ContentInfo) -> None:
        """Add or update a blob. Known labels are kept, and so is a known `committed_at` if `content` has none."""
        self._touched.add(digest)
        known = self.contents.get(digest)
        if known is not None:  # content from an event has no labels yet
            content = replace(
                content,
                sources=content.sources if content.sources >= known.sources else content.sources | known.sources,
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
        self._weights.pop(digest, None)
        for entry in self._entries_of(digest):
            self._tell(entry)
        self._changes.append(lambda watcher: watcher.on_removed(digest))

    def put_image(self, image: Image) -> None:
        """Set the target of an image name. A name that is not a valid reference is skipped."""
        name = image.name
        entry = self._entries.get(image.name)
        if entry is None and max(len(self._entries), len(self.skipped)) >= 2 * MAX_NAMES:
            return
        self._touched.add(name)
        if entry is not None and entry.image.target.digest == image.target.digest:
            entry.image = image
            self._tell(entry)  # the image may have been pulled again, which confirms the tag
            return
        if entry is None:
            try:
                key = parse_image_name(name)
            except InvalidName as error:
                self._skip(name, str(error))
                return
            entry = self._entries[name] = self._by_key.setdefault(key, {})[name] = _Entry(image, key)
        else:
            self._detach(entry)
        entry.image = image
        self._attach(entry)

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
        listed = {image.name: image for image in self._limit(list(images))}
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
        self._retry()

    def _limit(self, images: list[Image]) -> list[Image]:
        """Return `MAX_NAMES` images at most. Only their age counts, since a pod can invent any registry and digest."""
        self._surplus = []
        if len(images) <= MAX_NAMES:
            return images
        log.warning("too many image names: remove unused images", names=len(images), shared=MAX_NAMES)
        images.sort(key=lambda each: each.created_at)
        half = MAX_NAMES // 2
        later = sorted(images[half:], key=lambda each: each.updated_at, reverse=True)
        for image in later[half:MAX_NAMES]:
            with suppress(InvalidName):
                self._surplus.append(parse_image_name(image.name))
        return images[:half] + later[:half]

    def _put_listed(self, image: Image) -> None:
        self.put_image(image)
        if image.target.digest not in self.contents:
            self._skip(image.name, f"its target {image.target.digest} is not in the store")

    def _retry(self) -> None:
        """Queue the images for which another walk may have another result."""
        room = self._max_weight - self.weight
        for tree in sorted(self._trees.values(), key=lambda each: each.weight):
            tree.walked = 0
            if tree.state is _TreeState.EVICTED and tree.weight <= room:
                room -= tree.weight
                self._queue(tree)
            elif tree.state is _TreeState.INVALID or not self.contents.keys().isdisjoint(tree.awaits):
                self._queue(tree)

    # -- manifests and changes ------------------------------------------------

    def settle(self, read: ReadBytes, pause: Callable[[int], None] = lambda _weight: None) -> None:
        """Read the manifests that arrived since the last call, and tell the watcher. Call this after every change.

        If a manifest can't be read now (`StoreError`), the next call tries it again. Long work is interrupted by calls
        of `pause`, which gets the weight of the work since its last call.
        """
        work = 0

        def count_work(weight: int) -> None:
            nonlocal work
            if (work := work + weight) >= MAX_TURN_WEIGHT:
                pause(work)
                work = 0

        unfinished: list[_Tree] = []
        try:
            while self._unread:
                unfinished.append(tree := self._unread.popitem()[0])
                with suppress(StoreError):
                    self._read(tree, read)
                    unfinished.pop()
                self._notify(count_work)
                count_work(min(tree.weight, MAX_IMAGE_WEIGHT))
        finally:
            self._unread.update((tree, None) for tree in unfinished if tree.entries)
        self._notify(count_work)

    def _notify(self, count_work: Callable[[int], None]) -> None:
        while self.watcher is not None and (self._changes or self._renamed):
            if self._changes:
                self._changes.popleft()(self.watcher)
                count_work(_CHANGE_WEIGHT)
            elif (digest := self._renamed.pop()) in self.contents:
                self.watcher.on_renamed(digest)
                count_work(_CHANGE_WEIGHT * (1 + sum(len(tree.repositories) for tree in self._naming.get(digest, ()))))

    def _entries_of(self, target: Digest) -> Iterable[_Entry]:
        return self._trees[target].entries.values() if target in self._trees else ()

    def _is_shown(self, entry: _Entry) -> bool:
        target = entry.image.target.digest
        return self._trees[target].state is _TreeState.VALID and target in self.contents

    def _store(self, digest: Digest, content: ContentInfo) -> None:
        known = self.contents.get(digest)
        self.contents[digest] = content
        if known is None:
            self._changes.append(lambda watcher: watcher.on_added(digest))
            for tree in self._naming.get(digest, ()):
                # The manifests of a large index can arrive one by one. Then the next listing reads the rest at once.
                if digest == tree.target.digest or (digest in tree.awaits and tree.walked < MAX_IMAGE_WEIGHT):
                    self._queue(tree)
        elif known.sources != content.sources:
            self._renamed.add(digest)

    def _queue(self, tree: _Tree) -> None:
        if tree.target.digest in self.contents:
            self._unread[tree] = None

    def _remove(self, name: str) -> None:
        if (entry := self._entries.get(name)) is None:
            return
        if entry.told is not None:
            self._changes.append(lambda watcher: watcher.on_tagged(name, None))
        self._detach(entry)
        del self._entries[name], self._by_key[entry.key][name]
        if not self._by_key[entry.key]:
            del self._by_key[entry.key]

    def _attach(self, entry: _Entry) -> None:
        """Add a name to the tree of its target."""
        target = entry.image.target
        repository = (entry.key.registry, entry.key.repository)
        if (tree := self._trees.get(target.digest)) is None:
            tree = self._trees[target.digest] = _Tree(target)
            self._set_parts(tree, {target.digest: target})
            self._queue(tree)
        self._renamed.update((target.digest,) if repository in tree.repositories else tree.parts)
        tree.entries[entry.image.name] = entry
        tree.repositories[repository] += 1
        if tree not in self._unread:
            self._publish(tree, entry)

    def _detach(self, entry: _Entry) -> None:
        """Remove a name from its tree, and the tree with its last name."""
        tree = self._trees[entry.image.target.digest]
        repository = (entry.key.registry, entry.key.repository)
        del tree.entries[entry.image.name]
        tree.repositories[repository] -= 1
        self._renamed.add(tree.target.digest)
        if not tree.repositories[repository]:
            del tree.repositories[repository]
            self._renamed.update(tree.parts)
        if not tree.entries:
            self._set_parts(tree, {})
            self._hold(tree, ())
            self._unread.pop(tree, None)
            del self._trees[tree.target.digest]

    def _read(self, tree: _Tree, read: ReadBytes) -> None:
        """Read the manifests of an image, to find out what the image consists of."""
        room = MAX_IMAGE_WEIGHT
        unreadable = set[Digest]()

        def read_within_budget(digest: Digest) -> Manifest | None:
            nonlocal room
            if (manifest := self.manifest(digest, read, room)) is not None:
                room -= manifest.weight
            elif digest in self.contents:
                unreadable.add(digest)
            return manifest

        found = walk(tree.target, read_within_budget)
        if not tree.entries:
            return  # the image was removed while its manifests were read
        tree.weight = found.weight
        tree.walked += found.weight
        # A skipped image holds its manifests too. Otherwise each further image that lists them would parse them again.
        self._hold(tree, tuple(found.manifests.values()))
        if found.weight > MAX_IMAGE_WEIGHT:
            problem = f"its manifests are over the budget of an image ({MAX_IMAGE_WEIGHT >> 20} MiB of memory)"
            self._set_state(tree, _TreeState.TOO_LARGE, problem)
        elif (top := found.manifests.get(tree.target.digest)) is not None and top.problem:
            self._set_state(tree, _TreeState.INVALID, top.problem)
        else:
            self._set_parts(tree, found.parts)
            self._set_state(tree, _TreeState.VALID)
            tree.awaits = frozenset(found.missing - unreadable)
            if not self.contents.keys().isdisjoint(tree.awaits):  # missing content has arrived in the meantime
                self._queue(tree)
        self._evict()

    def _evict(self) -> None:
        """Give up the largest images until the rest fit the node's budget. Among equals, the newest goes first."""
        while self.weight > self._max_weight:
            holding = (each for each in reversed(self._trees.values()) if each.manifests)
            tree = max(holding, key=lambda each: each.weight)
            self._hold(tree, ())
            if tree.state is not _TreeState.TOO_LARGE:
                budget = f"the node's budget for manifests ({self._max_weight >> 20} MiB of memory)"
                self._set_state(tree, _TreeState.EVICTED, f"{budget} is full, and this image is among the largest")

    def _hold(self, tree: _Tree, manifests: tuple[Manifest, ...]) -> None:
        self.weight += sum(each.weight for each in manifests) - sum(each.weight for each in tree.manifests)
        tree.manifests = manifests

    def _set_state(self, tree: _Tree, state: _TreeState, problem: str = "") -> None:
        tree.state = state
        tree.problem = problem
        tree.awaits = frozenset()
        if problem:  # the image is not served by its name, but its blobs are served by digest
            self._set_parts(tree, {tree.target.digest: tree.target})
        self._renamed.add(tree.target.digest)
        for entry in tree.entries.values():
            self._publish(tree, entry)

    def _set_parts(self, tree: _Tree, parts: Mapping[Digest, Descriptor]) -> None:
        for digest in tree.parts.keys() ^ parts.keys():
            if digest in self.contents:
                self._renamed.add(digest)
            if digest in parts:
                self._naming.setdefault(digest, []).append(tree)
            elif self._naming[digest] == [tree]:
                del self._naming[digest]
            else:
                self._naming[digest].remove(tree)
        tree.parts = parts

    def _publish(self, tree: _Tree, entry: _Entry) -> None:
        """Show or skip a name, as the state of its tree demands."""
        if tree.problem:
            self._skip(entry.image.name, tree.problem)
        else:
            self.skipped.pop(entry.image.name, None)
        self._tell(entry)

    def _skip(self, name: str, reason: str) -> None:
        if self.skipped.get(name) != reason:
            self.skipped[name] = reason
            log.warning("image skipped", image=name[:_SHOWN_NAME], reason=reason)

    def _tell(self, entry: _Entry) -> None:
        """Tell the watcher about an image name if it has changed since the watcher was last told."""
        name = entry.image.name
        image = entry.image if self._is_shown(entry) else None
        if image != entry.told:
            entry.told = image
            self._changes.append(lambda watcher: watcher.on_tagged(name, image))
