"""Keeps an old image that the cluster has chosen in an outage from staying on the node in silence.

Suppose that `app:main` has moved, and the registry fails before any node has pulled it. The cluster then gives a new
pod the old image. Without Rykte, that pod would wait, and the kubelet would pull the new image in the end. With Rykte
it runs, so nobody pulls again, and with `imagePullPolicy: IfNotPresent` even later pods get the old image.

So the image is *unconfirmed* for this tag. Its manifest has the label `rykte.unconfirmed.…` with the time of the
resolution, until one of two things happens:

- The registry confirms the tag for this image.
- This node has resolved no name of that registry in an outage for a day. A later move of the tag is an ordinary one.

If a node stores another image for the tag meanwhile, ours is *outdated*. We then delete the tag, so that the next pod
pulls. The image and its label stay, and the doctor names the pods that still run it.

Nothing else is a reason to delete. A container's restart needs the tag too, and without the tag it needs a pull, which
fails if the pod's secret has expired, the registry has cleaned up, or it is down again. Without Rykte, that restart
works. The same harm remains possible after a move, which is why the label ends after a day.

A restarted mirror knows only the labels' times, and not those of later resolutions. So a label may then end sooner.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from math import inf

import structlog

from app.background import BackgroundTask, in_turns
from app.content.values import Image, NotFound, RunningContainer, StoreError, TagEvent
from app.limited_dict import LimitedDict
from app.oci.key import Digest, Key, Tag
from app.tags.confirmations import Confirmations
from app.telemetry.metrics import Metrics

log = structlog.get_logger()

#: The labels of a registry's images end this long after this node last resolved one of its names in an outage.
UNCONFIRMED_TTL_S = 24 * 3600.0
#: The time between two reviews while there may be labels. No event tells us when a container starts or ends.
_REVIEW_INTERVAL_S = 30.0
#: Maximum number of registries whose last resolution is remembered. A forgotten one's labels may end sooner.
_MAX_REGISTRIES = 256
#: Maximum number of containers in the metric. The doctor counts the others too.
_MAX_CONTAINER_SERIES = 512


@dataclass(frozen=True, slots=True)
class _Label:
    """A manifest's label. It has only the tag's fingerprint, and may outlast the tag."""

    fingerprint: int
    digest: Digest
    resolved_at: float
    #: The tag, or a name of the image if the node no longer has that.
    name: Key


@dataclass(frozen=True, slots=True)
class UnconfirmedUse:
    """A running container whose image is unconfirmed."""

    pod: str  # `namespace/name`
    container_id: str
    #: The tag, or only its repository if nobody knows the tag any more.
    image_name: str
    is_outdated: bool
    #: Whether the tag still points to this image, so that a new pod would get it too.
    is_still_tagged: bool


@dataclass(eq=False)
class UnconfirmedTags:
    """Sets and ends the labels, and deletes the outdated tags in the background. All times are Unix times."""

    confirmations: Confirmations
    metrics: Metrics

    def __post_init__(self) -> None:
        self._store = self.confirmations.store
        self._inventory = self._store.inventory
        self._clock = self.confirmations.clock
        #: By registry: when this node last resolved one of its names in an outage.
        self._last_resolved_at: LimitedDict[str, float] = LimitedDict(_MAX_REGISTRIES)
        self._task = BackgroundTask("unconfirmed tags", self.review, retry_s=_REVIEW_INTERVAL_S)

    def start(self) -> None:
        self._task.start()

    def stop(self) -> None:
        self._task.stop()

    # -- events. None of them blocks --

    def record_resolution(self, name: Key, digest: Digest) -> None:
        """Call this when the cluster has resolved a tag or a digest in an outage."""
        if not self._is_recent(self._last_resolved_at.get(name.registry, -inf)):
            self._task.wake()
        self._last_resolved_at[name.registry] = self._clock()
        if not isinstance(name.reference, Tag):
            return

        # A pod with `Always` resolves the tag again. The first time must stay, since it shows what has set the tag.
        resolved_at = self.confirmations.time_of(TagEvent.UNCONFIRMED, name, digest)
        has_label = resolved_at is not None and not self._is_confirmed(
            _Label(name.fingerprint, digest, resolved_at, name)
        )
        if not has_label or self._target_of(name.fingerprint) != digest:
            self.confirmations.record_time(TagEvent.UNCONFIRMED, name, digest, self._clock())

    def record_confirmation(self, tag: Key) -> None:
        """Call this when a pull from the registry has set this node's image for the tag."""
        digest = self._target_of(tag.fingerprint)
        if digest is not None:
            self._review_if_labelled(tag, digest)

    def record_successor(self, tag: Key, digest: Digest) -> None:
        """Call this when a node has stored another image for the tag than this one."""
        self._review_if_labelled(tag, digest)

    def _review_if_labelled(self, tag: Key, digest: Digest) -> None:
        if self.confirmations.time_of(TagEvent.UNCONFIRMED, tag, digest) is not None:
            self._task.wake()

    # -- the background work --

    def review(self) -> float:
        """End labels, delete outdated tags, and update the metric. Returns the seconds until the next review."""
        self._store.listed.wait()

        valid, ended = self._read_labels()
        for label in ended:
            self.confirmations.erase_time(TagEvent.UNCONFIRMED, label.fingerprint, label.digest)

        outdated = [label for label in valid if self._is_outdated(label)]
        for label in outdated:
            with suppress(StoreError):  # the tag has changed, containerd is away, or it can't delete safely
                self._delete_tag_if_safe(label)

        with suppress(StoreError):
            self._update_metric(outdated)

        # A resolution's label appears only when its pull has stored the manifest.
        may_have_labels = valid or ended or any(map(self._is_recent, self._last_resolved_at.values()))
        return _REVIEW_INTERVAL_S if may_have_labels else inf

    def _delete_tag_if_safe(self, label: _Label) -> None:
        """Delete the tag of an outdated image, unless there is a reason to keep it. Raises `StoreError`."""
        if self._target_of(label.fingerprint) != label.digest:
            return

        # Without its last name, containerd would delete the image. CRI names each image by its digest too, but after a
        # pull by another client, the tag is the only name. We ask containerd, since the inventory may be behind.
        tag = label.name
        by_digest = self._store.look_up(replace(tag, reference=label.digest))
        image = self._store.look_up(tag)
        if by_digest.target.digest != label.digest or image.target.digest != label.digest:
            return

        # A pin says that the node needs the image. containerd pulls the pause image again without a pod's secret.
        if any(each.is_pinned for each in (image, by_digest, *self._inventory.images_with_target(label.digest))):
            return

        # The node would have a tag from before the outage without Rykte too.
        if not self._is_set_by_resolution(image, label):
            return

        # Whoever has set the tag after its move wants this image: the operator, `--stale-tags`, or the registry itself.
        superseded_at = self.confirmations.time_of(TagEvent.SUPERSEDED, tag, label.digest)
        if superseded_at is None or superseded_at <= image.updated_at:
            return

        self._store.delete_name(image.name, label.digest)
        log.warning("tag from an outage deleted, since it has moved", key=str(tag), digest=str(label.digest))

    def _is_set_by_resolution(self, image: Image, label: _Label) -> bool:
        """Return whether the name or its manifest is newer than the resolution, and no import has brought it."""
        manifest = self._store.contents.get(label.digest)
        stored_at = manifest.committed_at if manifest else None
        arrived_at = round(max(image.created_at, stored_at or 0.0), 3)  # as exact as the label
        return not image.is_imported and arrived_at >= label.resolved_at

    def _update_metric(self, outdated: list[_Label]) -> None:
        """Raises `StoreError`, and then changes nothing."""
        uses = list(self._uses_of(outdated))
        self.metrics.outdated_containers.clear()
        for use in uses[:_MAX_CONTAINER_SERIES]:
            # This is how Kubernetes writes the ID, so the alert can look up the pod in kube-state-metrics.
            self.metrics.outdated_containers.labels(f"containerd://{use.container_id}").set(1)

    # -- the pods --

    def uses(self) -> list[UnconfirmedUse]:
        """Return the running containers whose images are unconfirmed. May block, and raise `StoreError`."""
        valid, _ = self._read_labels()
        return list(self._uses_of(valid))

    def _uses_of(self, labels: list[_Label]) -> Iterator[UnconfirmedUse]:
        if not labels:
            return

        labels_by_digest: dict[Digest, list[_Label]] = {}
        for label in labels:
            labels_by_digest.setdefault(label.digest, []).append(label)

        for pod in in_turns(self._store.sandboxes()):
            for container in pod.running:
                targets = self._inventory.targets_containing(container.image)
                for target in targets & labels_by_digest.keys():
                    for label in labels_by_digest[target]:
                        if self._has_image_by_label(container, targets, label):
                            yield self._describe_use(pod.name, container, label)

    def _has_image_by_label(self, container: RunningContainer, targets: set[Digest], label: _Label) -> bool:
        """Return whether the container has the label's image for its tag. `targets` are the images with its config."""
        # A pod that asks for this image by its digest or by another tag has got what it wants.
        if container.image_name is not None and container.image_name.fingerprint != label.fingerprint:
            return False

        # A new index may have the same image for this node's platform. No restart would change such a container.
        current = self._target_of(label.fingerprint)
        return current == label.digest or current not in targets

    def _describe_use(self, pod: str, container: RunningContainer, label: _Label) -> UnconfirmedUse:
        name = container.image_name or label.name
        return UnconfirmedUse(
            pod=pod,
            container_id=container.id,
            image_name=name.image_name if name.fingerprint == label.fingerprint else name.repository_name,
            is_outdated=self._is_outdated(label),
            is_still_tagged=self._target_of(label.fingerprint) == label.digest,
        )

    # -- the labels --

    def _read_labels(self) -> tuple[list[_Label], list[_Label]]:
        """Return the labels that are valid, and those that have ended. May switch greenlets."""
        targets = dict.fromkeys(image.target.digest for image in self._inventory.images())
        labels = [label for digest in in_turns(targets, size=500) for label in self._labels_of(digest)]

        resolutions = [*self._last_resolved_at.items(), *((label.name.registry, label.resolved_at) for label in labels)]
        recent_registries = {registry for registry, at in resolutions if self._is_recent(at)}

        valid: list[_Label] = []
        ended: list[_Label] = []
        for label in labels:
            is_valid = label.name.registry in recent_registries and not self._is_confirmed(label)
            (valid if is_valid else ended).append(label)
        return valid, ended

    def _labels_of(self, digest: Digest) -> Iterator[_Label]:
        manifest = self._store.contents.get(digest)
        for (event, fingerprint), resolved_at in manifest.tag_times.items() if manifest else ():
            if event is not TagEvent.UNCONFIRMED:
                continue
            tag = self._inventory.tag_with_fingerprint(fingerprint)
            name = tag or min(self._inventory.images_of(digest), key=str, default=None)
            if name is not None:
                yield _Label(fingerprint, digest, resolved_at, name)

    def _is_recent(self, resolved_at: float) -> bool:
        # After the clock was set back by years, a label must not last for that long.
        return abs(self._clock() - resolved_at) < UNCONFIRMED_TTL_S

    def _is_confirmed(self, label: _Label) -> bool:
        # Comparing the times also covers a confirmation to an earlier version, which leaves the label in place.
        confirmed_at = self._time_of(TagEvent.CONFIRMED, label)
        return confirmed_at is not None and confirmed_at > label.resolved_at

    def _is_outdated(self, label: _Label) -> bool:
        """Return whether a node has stored another image for the label's tag since."""
        target = self._target_of(label.fingerprint)
        if target is None:
            return self._time_of(TagEvent.SUPERSEDED, label) is not None
        if target != label.digest:
            return True
        return self.confirmations.is_superseded(label.name, self._inventory.resolve(label.name))

    def _time_of(self, event: TagEvent, label: _Label) -> float | None:
        """Return the time of another event of the label's tag and image."""
        if label.name.fingerprint == label.fingerprint:
            return self.confirmations.time_of(event, label.name, label.digest)
        manifest = self._store.contents.get(label.digest)
        return manifest.tag_times.get((event, label.fingerprint)) if manifest else None

    def _target_of(self, fingerprint: int) -> Digest | None:
        """Return the digest that this node has for a tag."""
        tag = self._inventory.tag_with_fingerprint(fingerprint)
        with suppress(NotFound):
            return None if tag is None else self._inventory.resolve(tag).target.digest
        return None
