"""Finds out which of the node's images are public, by asking their registries for them without a secret.

A pull can't show that. It may have used a secret that it did not need, or the identity of its node, and the images from
before the install were never seen. So some holder of each image makes a check, and the others copy its grant.

To a registry, thousands of refused requests look like an attack. Two rules keep the checks few:

- **Each holder waits for a random time**, of up to one second for each node of the cluster, and then looks for another
  node's result first. If all of 5,000 nodes have the image, the first one is due within about a minute, and its result
  has usually spread before the next one is. Only the node that has brought the image into the cluster checks at once.
- **A check without success pauses the checks of its whole repository**, on all nodes. After a refusal, the pause lasts
  until the end of the day. A node announces it as a claim (`claims.py`).

A check must not tell a registry a private name that it has never heard. So it needs a name that a pull has stored, and
follows that pull through the hosts of the hosts.toml, up to the first one that may have given it the image.
"""

import heapq
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import takewhile
from math import inf
from random import Random
from typing import NamedTuple

import gevent
import structlog
from gevent.pool import Pool

from app.background import BackgroundTask
from app.content.values import Image, StoreError
from app.grants.grantees import EVERYBODY, NODE, Pods
from app.grants.grants import Grants
from app.hosts.routes import UpstreamHost
from app.limited_dict import LimitedDict
from app.oci.key import Digest, Key, has_repository, parse_image_name
from app.outages.check import RegistryChecker
from app.outages.result import CheckResult
from app.pulls.table import Pulls

log = structlog.get_logger()

#: The longest wait before a check, for each node of the cluster. A result should reach the other nodes in this time.
_DELAY_PER_NODE_S = 1.0
#: A check makes three transfers, and so takes containerd about as long as a small pull. It waits this much longer for
#: each other pull of the node, so that a crowd of pulls can finish first. Case: `many` of `bench.peers`.
_DELAY_PER_PULL_S = 0.1
#: The part of the wait for other nodes that is drawn once for each repository. A smaller one gives private repositories
#: more refusals.
_REPOSITORY_SHARE = 0.75
#: A pause ends when the wall clock is next a multiple of its period, so that all nodes make the same claim for it.
_REFUSAL_PERIOD_S = 24 * 3600
_FAILURE_PERIOD_S = 15 * 60
#: The first delay before we try again if no check is possible, as with containerd 1.x. It doubles each time.
_MIN_RETRY_DELAY_S = 5.0
_MAX_PARALLEL_CHECKS = 4
#: Maximum number of pauses of other nodes to remember. A forgotten one is looked up again.
_MAX_KNOWN_PAUSES = 4096

#: The results that a repetition would not change.
_LASTING_RESULTS = (CheckResult.DENIES, CheckResult.ERRS, CheckResult.LACKS, CheckResult.UNTRUSTED)


@dataclass(order=True, slots=True)
class _Candidate:
    """An image that may be public. The one that was stored last is the smallest, and so leaves a heap first."""

    negated_stored_at: float
    image: Key = field(compare=False)
    retry_delay_s: float = field(default=_MIN_RETRY_DELAY_S, compare=False)


class _CheckPause(NamedTuple):
    claim: str
    ends_at: float


@dataclass(eq=False)
class PublicImages:
    """Checks the images in the background. `wall_clock` gives Unix times."""

    grants: Grants
    checker: RegistryChecker
    pulls: Pulls
    rng: Random
    wall_clock: Callable[[], float]

    def __post_init__(self) -> None:
        self._claims = self.grants.claims
        #: All images that are waiting, due or being checked.
        self._candidates: dict[str, dict[Key, _Candidate]] = {}  # by the name of the repository
        #: Images that have come since the last round, each with whether this node has brought it into the cluster.
        self._new: list[tuple[_Candidate, bool]] = []
        self._waiting: list[tuple[float, _Candidate]] = []  # a heap, by the time at which each is due
        self._due: list[_Candidate] = []  # a heap
        self._checks = Pool(_MAX_PARALLEL_CHECKS)
        self._latest_check_by_repository: dict[str, gevent.Greenlet[..., None]] = {}
        self._own_pauses: set[_CheckPause] = set()
        self._macs_of_keys: list[str] = []  # changes with the cluster's keys
        self._seed = self.rng.random()
        self._known_pauses: LimitedDict[_CheckPause, None] = LimitedDict(_MAX_KNOWN_PAUSES)
        self._task = BackgroundTask("finding public images", self._start_due_checks, retry_s=_MIN_RETRY_DELAY_S)

    def start(self) -> None:
        """Call this when the node has joined its cluster, whose size decides how long it waits."""
        self._task.start()

    def stop(self) -> None:
        self._task.stop()
        self._checks.kill()

    def record_image(self, name: Key, image: Image) -> None:
        """Call this when containerd has created or changed the record of this name. Returns at once."""
        # An imported image may never have been in a registry, which then should not learn its name from us.
        if image.is_imported:
            return

        key = replace(name, reference=image.target.digest)
        is_known = key in self._candidates.get(key.repository_name, ())
        if is_known or not self.grants.is_advertised(key):
            return

        candidate = _Candidate(-image.updated_at, key)
        self._candidates.setdefault(key.repository_name, {})[key] = candidate
        self._new.append((candidate, self.pulls.was_first_to_download(key)))
        self._task.wake()

    # -- when to check --

    def _start_due_checks(self) -> float:
        """Start as many of the due checks as may run, and return the seconds until the next one is due."""
        now = self.wall_clock()
        for candidate, is_first_holder in self._new:
            delay_s = 0.0 if is_first_holder else self._random_delay_s(candidate.image)
            heapq.heappush(self._waiting, (now + delay_s + self.pulls.unfinished_count * _DELAY_PER_PULL_S, candidate))
        self._new.clear()

        # After the install, hundreds of old images are due at once. The pods that start next need the new ones.
        while self._waiting and self._waiting[0][0] <= now:
            heapq.heappush(self._due, heapq.heappop(self._waiting)[1])
        while self._due and self._checks.free_count():
            self._start_check(heapq.heappop(self._due))

        self._update_pauses(now)

        next_due_at = self._waiting[0][0] if self._waiting else inf
        return min([next_due_at, *(pause.ends_at for pause in self._own_pauses)]) - now

    def _random_delay_s(self, image: Key) -> float:
        # Most of the delay is the same for all of the node's images of a repository. Otherwise 20 images would be due
        # 20 times as often as one, and a private repository would get as many refusals before its pause has spread.
        # The rest differs, or the first nodes would go through a public repository's images side by side.
        # Case: `test_a_private_repository_gets_a_few_checks_a_day_from_the_whole_cluster`.
        of_repository = Random(f"{self._seed} {image.repository_name}").random()  # noqa: S311 - it is no secret
        fraction = _REPOSITORY_SHARE * of_repository + (1 - _REPOSITORY_SHARE) * self.rng.random()
        return fraction * _DELAY_PER_NODE_S * self._claims.directory.cluster_size

    def _start_check(self, candidate: _Candidate) -> None:
        repository = candidate.image.repository_name
        check = self._checks.spawn(self._run_check, candidate, self._latest_check_by_repository.get(repository))
        self._latest_check_by_repository[repository] = check
        check.rawlink(lambda _check: self._task.wake())

    def _run_check(self, candidate: _Candidate, earlier_check: gevent.Greenlet[..., None] | None) -> None:
        image = candidate.image
        retry_at = None
        try:
            if earlier_check is not None:  # if the registry refuses that one, ours is paused
                earlier_check.join()
            retry_at = self._settle(candidate)
        except Exception:  # a greenlet has no caller that could handle the error
            log.exception("checking whether an image is public failed", key=str(image))

        if self._latest_check_by_repository.get(image.repository_name) is gevent.getcurrent():
            del self._latest_check_by_repository[image.repository_name]
        if retry_at is None:
            del self._candidates[image.repository_name][image]
            if not self._candidates[image.repository_name]:
                del self._candidates[image.repository_name]
        else:
            heapq.heappush(self._waiting, (retry_at + self._random_delay_s(image), candidate))

    # -- one image --

    def _settle(self, candidate: _Candidate) -> float | None:
        """Get the image's grant from a peer or the registry. Return when to try again, or None if there is no need."""
        image = candidate.image
        assert isinstance(image.reference, Digest)
        if image not in self.grants.store.inventory.images_of(image.reference):
            return None

        retry_times = []
        for grantee in self._possible_grantees(image):
            retry_at = self._seek_grant(candidate, grantee)
            if retry_at is None:
                break
            retry_times.append(retry_at)
        return min(retry_times, default=None)

    def _possible_grantees(self, image: Key) -> list[Pods]:
        """Return the grantees that a check of the image's hosts could show, the widest first."""
        hosts = self._hosts_of_pull(image)

        # Without a host to ask, a peer may still have the grant, and the hosts.toml may come later.
        if not any(host.gets_credential for host in hosts):
            return [EVERYBODY]

        # A host that gets a credential of the node can only show that the node's pool may have the image. If it is the
        # first, it usually ends the check, and all holders would ask it in search of a wider grant.
        return [NODE] if hosts[0].gets_credential else [EVERYBODY, NODE]

    def _seek_grant(self, candidate: _Candidate, grantee: Pods) -> float | None:
        """Return None if the node has got this grant or a wider one, and otherwise when to try again."""
        image = candidate.image
        sufficient_grantees = list(dict.fromkeys((EVERYBODY, grantee)))
        if not self.grants.shared_grantees(image).isdisjoint(sufficient_grantees):
            return None

        if peers_grantee := self.grants.find_at_peers(image, sufficient_grantees):
            self.grants.record_copy(image, peers_grantee)
            return None

        if pause := self._find_pause(image, grantee):
            return pause.ends_at

        # Registries delete old builds. The 404 for one would look like a refusal, and pause the current image's check.
        newest = min(self._candidates[image.repository_name].values())
        has_newest_failed = newest is not candidate and self._seek_grant(newest, grantee) is not None
        if has_newest_failed and (pause := self._find_pause(image, grantee)):
            return pause.ends_at
        return self._check(candidate, grantee)

    def _check(self, candidate: _Candidate, grantee: Pods) -> float | None:
        image = candidate.image
        hosts = self._hosts_of_pull(image)
        if grantee == EVERYBODY:
            hosts = list(takewhile(lambda host: not host.gets_credential, hosts))

        outcome = self.checker.check_without_secret(image, hosts)
        if outcome is None:
            log.debug("image can't be checked without a secret", key=str(image), has_hosts=bool(hosts))
            candidate.retry_delay_s = min(2 * candidate.retry_delay_s, _REFUSAL_PERIOD_S)
            return self.wall_clock() + candidate.retry_delay_s / 2

        host, result = outcome
        log.debug("image checked without a secret", key=str(image), grantee=grantee, result=result.name)
        if result is CheckResult.WORKS:
            self.grants.record(image, NODE if host.gets_credential else EVERYBODY)
            return None

        pause = self._pause_after(image, grantee, result)
        self._own_pauses.add(pause)
        self._announce_pause(pause)
        return pause.ends_at

    # -- which hosts may hear of it --

    def _hosts_of_pull(self, image: Key) -> Sequence[UpstreamHost]:
        """Return the hosts that the image's pull has asked until one had it. There are none if it was not pulled."""
        name = self._find_pulled_name(image)
        return () if name is None else self.checker.hosts_asked_for(name)

    def _find_pulled_name(self, image: Key) -> Key | None:
        """Return the tag or digest by which a pull has stored the image in its repository, if one has. May block."""
        # A pull labels the image with its repository, and `ctr images tag` does not.
        if not self._has_source_label(image):
            return None

        # That label has neither the port nor the tag, so only the first name that fits it is surely a pull's. Somebody
        # may have added the others by hand. k3s labels its imports too.
        first = self._find_first_record(image)
        if first is None or first.is_imported:
            return None
        name = parse_image_name(first.name)
        return name if name.repository_name == image.repository_name else None

    def _has_source_label(self, image: Key) -> bool:
        assert isinstance(image.reference, Digest)
        store = self.grants.store
        content = store.contents.get(image.reference)
        if content is not None and has_repository(content.sources, image):
            return True

        # The inventory may learn of a new label only with its next listing.
        try:
            return has_repository(store.look_up_sources(image.reference), image)
        except StoreError:
            return False

    def _find_first_record(self, image: Key) -> Image | None:
        """Return the record that has first named the image in its repository, at any port of the registry's host."""
        assert isinstance(image.reference, Digest)
        store = self.grants.store
        content = store.contents.get(image.reference)
        downloaded_at = (content and content.committed_at) or 0.0

        def named_at(record: Image) -> float:
            # A record that is older than the image has named another one before.
            return record.created_at if record.created_at >= downloaded_at else record.updated_at

        repository = [(image.registry, image.repository)]
        records = store.inventory.images_with_target(image.reference)
        fitting = [record for record in records if has_repository(repository, parse_image_name(record.name))]
        return min(fitting, key=named_at, default=None)

    # -- pauses --

    def _pause_after(self, image: Key, grantee: Pods, result: CheckResult) -> _CheckPause:
        """Return the pause that must follow a check without success."""
        of_image, of_repository, after_failure = self._possible_pauses(image, grantee)

        # Some registries hide a private repository behind a 404. But if another of its images is public, this one was
        # deleted, which must not hold up the repository's new images.
        if result is CheckResult.LACKS and self.grants.has_public_image_in(image.repository_name):
            return of_image
        return of_repository if result in _LASTING_RESULTS else after_failure

    def _find_pause(self, image: Key, grantee: Pods) -> _CheckPause | None:
        """Return a pause of this node or of a peer that covers the image. May wait for peers."""
        pauses = {pause.claim: pause for pause in self._possible_pauses(image, grantee)}
        for pause in pauses.values():
            if pause in self._own_pauses or pause in self._known_pauses:
                return pause

        claim = self._claims.find(list(pauses))
        if claim is None:
            return None
        self._known_pauses[pauses[claim]] = None
        return pauses[claim]

    def _possible_pauses(self, image: Key, grantee: Pods) -> Iterator[_CheckPause]:
        """Yield the pauses that would cover the image now: after a refusal of it or its repository, and a failure."""
        # Another pool or login has other credentials, which the registry may accept.
        asker = f"nodes {self.grants.pool or self.grants.node_login(image)}" if grantee == NODE else EVERYBODY
        scopes = (
            (image.image_name, _REFUSAL_PERIOD_S),
            (image.repository_name, _REFUSAL_PERIOD_S),
            (image.repository_name, _FAILURE_PERIOD_S),
        )
        for scope, period_s in scopes:
            ends_at = (int(self.wall_clock()) // period_s + 1) * period_s
            yield _CheckPause(f"pause {scope} {period_s} {ends_at} {asker}", ends_at)

    def _update_pauses(self, now: float) -> None:
        """Withdraw the pauses that have ended, and announce the others anew if the cluster's keys have changed."""
        for pause in [pause for pause in self._own_pauses if now >= pause.ends_at]:
            self._own_pauses.remove(pause)
            self._claims.replace(pause, {})

        # A node may have a pause for each of a thousand repositories, which is too many to announce after each check.
        macs_of_keys = self._claims.access.disguise("pauses")
        if macs_of_keys != self._macs_of_keys:
            self._macs_of_keys = macs_of_keys
            for pause in self._own_pauses:
                self._announce_pause(pause)

    def _announce_pause(self, pause: _CheckPause) -> None:
        self._claims.replace(pause, {pause.claim: None})
