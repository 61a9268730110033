"""Withdraws a secret's grant on all nodes when the registry refuses that secret, so that its latest word counts.

Suppose that an operator revokes a secret. The next pod with it is refused, and keeps retrying. Without this module, it
would start in the next outage, since the holders of its image still have the secret's grant.

The node that sees the refusal is rarely a holder. So it looks up the name's image in the cluster, and if some node has
the secret's grant for that, it broadcasts a MAC of that grant. Each node that has got the image before the refusal then
withdraws the grant, for as long as it has the image. A node that pulls the image later earns the grant anew, so a
refusal by mistake heals if the pod's node lacks the image. If a holder has missed the broadcast, the pod's next attempt
causes another.

Four things are left alone on purpose:

- An image of which only a tag is gone. A registry's clean-up deletes `:pr-7`, while `:v1` still names that image.
- The secret's other images. A policy may block only this one, and one mistaken 401 would close a whole repository.
- The grant for everybody. Docker Hub has refused public images during its own incidents.
- The grants of nodes. A node whose credential provider fails pulls without a secret too.

The mirror sees a refusal only by a check with the pod's secret. So it misses one at a single entry, one that concerns
only a manifest's GET, and with containerd 1.x, whose checks ask for a random name, one that concerns only one image.
"""

import struct
from collections.abc import Callable
from dataclasses import dataclass, replace
from math import inf
from random import Random

import gevent
import structlog
from gevent.pool import Pool

from app.background import BackgroundTask, in_turns
from app.content.values import PullSecret
from app.grants.grantees import SecretGrantee, grantee_of
from app.grants.grants import Grants
from app.limited_dict import LimitedDict
from app.names.images import ImageChooser
from app.oci.key import Digest, Key
from app.outages.health import SHORT_CHECK_TIMEOUT_S
from app.outages.result import CheckReport, CheckResult
from app.source import Client, Kind, Query
from app.tags.news import draw_delay_s

log = structlog.get_logger()

#: The gossip's name for these broadcasts.
TOPIC = "rykte-refused"
#: The fingerprint of the image's digest, the start of the grant's MAC, and the refusal's age in milliseconds.
_FIELDS = struct.Struct(">Q12sQ")
_GRANT_MAC_BYTES = 12

#: Maximum number of refusals that wait for their broadcast. A further one is dropped, and comes again with its retry.
_MAX_UNSENT = 256
#: Maximum number of refusals to remember, for an image or a grant that reaches this node after the broadcast.
_MAX_HEARD = 1024
#: A refusal this soon after one that was broadcast is no news. The kubelet retries a pull after 10 s at first.
_REPEAT_DELAY_S = 5.0
#: The pause if the gossip's budget is used up, or containerd has not saved a withdrawal yet.
_RETRY_DELAY_S = 1.0

#: The first two of `_FIELDS`.
type _Subject = tuple[int, bytes]


def encode(subject: _Subject, *, age_s: float) -> bytes:
    return _FIELDS.pack(*subject, max(0, round(1000 * age_s)))


@dataclass(eq=False)
class Withdrawals:
    """Sends and receives the refusals, in the background. `wall_clock` gives Unix times."""

    images: ImageChooser
    grants: Grants
    check: Callable[[Key, float, PullSecret], CheckReport]  # a `RegistryChecker`
    rng: Random
    wall_clock: Callable[[], float]

    def __post_init__(self) -> None:
        self._store = self.images.store
        self._directory = self.images.directory
        #: The time of the latest refusal that this node has heard or sent.
        self._refused_at: LimitedDict[_Subject, float] = LimitedDict(_MAX_HEARD)
        self._announcements = Pool(_MAX_UNSENT)
        self._task = BackgroundTask("withdrawing grants", self._withdraw_refused_grants, retry_s=_RETRY_DELAY_S)

    def start(self) -> None:
        self._task.start(after_s=inf)

    def stop(self) -> None:
        self._task.stop()
        self._announcements.kill()

    # -- on the node that sees the refusal --

    def record_refusal(self, name: Key, secret: PullSecret, report: CheckReport) -> None:
        """Record that the registry has just refused this name to this secret, which must not be empty. Never blocks."""
        # A rollout with a wrong secret must not make each node ask the holders at each attempt.
        if self.grants.may_have_grant_in(name, grantee_of(secret, name)) and not self._announcements.full():
            self._announcements.spawn(self._run_announcement, name, secret, report, self.wall_clock())

    def _run_announcement(self, name: Key, secret: PullSecret, report: CheckReport, refused_at: float) -> None:
        try:
            self._announce(name, secret, report, refused_at)
        except Exception:  # a greenlet has no caller that could handle the error
            log.exception("announcing a refused secret failed", key=str(name))

    def _announce(self, name: Key, secret: PullSecret, report: CheckReport, refused_at: float) -> None:
        # A thousand nodes may be refused at once. Most of them wait long enough to find the grant withdrawn already.
        gevent.sleep(draw_delay_s(self._directory.cluster_size, self.rng))

        # The broadcast names the image and not the tag, since other nodes may have it by its digest or another tag.
        digest = name.reference if isinstance(name.reference, Digest) else self._find_digest(name)
        if digest is None:
            return
        image = replace(name, reference=digest)
        grantee = grantee_of(secret, image)
        if self.grants.find(image, [grantee]) is None:
            return

        # A tag's 404 may mean that it was deleted, or that the registry now hides the repository from this secret.
        is_missing_tag = name != image and report.result is CheckResult.LACKS
        if is_missing_tag and not self.check(image, SHORT_CHECK_TIMEOUT_S, secret).is_refusal:
            return

        # A holder that can't withdraw, such as an older mirror, must not make every refused node send a broadcast.
        subject = digest.fingerprint, self._macs_of_grant(image, grantee)[0]
        if refused_at < self._refused_at.get(subject, -inf) + _REPEAT_DELAY_S:
            return

        log.warning("the registry has refused a pull secret: withdrawing its grant for this image", key=str(image))
        self._record_news(subject, refused_at)
        while not self._directory.try_broadcast(TOPIC, encode(subject, age_s=self.wall_clock() - refused_at)):
            gevent.sleep(_RETRY_DELAY_S)

    def _find_digest(self, tag: Key) -> Digest | None:
        image = self.images.choose(Query(Kind.MANIFEST, tag, client=Client(is_rykte_command=True)))
        return None if image is None else image.digest

    def _macs_of_grant(self, image: Key, grantee: SecretGrantee) -> list[bytes]:
        """Return one for each of the cluster's keys. Without a key, nobody can make one, or guess its secret."""
        macs = self.grants.claims.access.disguise(f"{TOPIC} {image} {grantee}")
        return [bytes.fromhex(mac)[:_GRANT_MAC_BYTES] for mac in macs]

    # -- on every node. None of the events blocks --

    def receive(self, topic: str, payload: bytes) -> None:
        if topic == TOPIC and len(payload) == _FIELDS.size:
            fingerprint, mac, age_ms = _FIELDS.unpack(payload)
            self._record_news((fingerprint, mac), self.wall_clock() - age_ms / 1000)

    def _record_news(self, subject: _Subject, refused_at: float) -> None:
        self._refused_at[subject] = max(refused_at, self._refused_at.get(subject, -inf))
        self._task.wake()

    def record_change(self) -> None:
        """Call this when an image's grants may have changed. A slow pull can earn one after its secret was refused."""
        if self._refused_at:
            self._task.wake()

    def _withdraw_refused_grants(self) -> float:
        inventory = self._store.inventory
        fingerprints = {fingerprint for fingerprint, _ in self._refused_at}
        targets = {image.target.digest for image in inventory.images()}
        images = [image for each in targets if each.fingerprint in fingerprints for image in inventory.images_of(each)]

        next_run_s = inf
        for image in in_turns(images):
            for grantee in self.grants.secret_grantees(image):
                if self._is_refused(image, grantee):
                    self.grants.withdraw(image, grantee)
                    next_run_s = _RETRY_DELAY_S  # the grant stays if containerd fails to save the label
        return next_run_s

    def _is_refused(self, image: Key, grantee: SecretGrantee) -> bool:
        """Return whether the registry has refused the image to this secret since this node has got its manifest."""
        assert isinstance(image.reference, Digest)
        subjects = [(image.reference.fingerprint, mac) for mac in self._macs_of_grant(image, grantee)]
        refusal_times = [self._refused_at[subject] for subject in subjects if subject in self._refused_at]
        if not refusal_times:
            return False

        # After the clock was set back, an old manifest can lie in the future.
        manifest = self._store.contents.get(image.reference)
        stored_at = manifest and manifest.committed_at
        return not (stored_at and max(refusal_times) < stored_at <= self.wall_clock())
