"""Works out what the hosts had for a tag during one attempt, and what their mirrors must have known about it.

All of it follows from the simulation's own record of pulls, imports, removals and faults. The terms:

- A *confirmation* says which image the tag means. The registry gives one to a pull. In an air gap, an import is one.
- A *copy* is one image that a host has for the tag, from its arrival until it is replaced or deleted.
- A *move* is a confirmation of another image than the one before. Its mirror must broadcast it.
- A pull *shows* its confirmation to the mirror when it requests the manifest. That must be broadcast too, also if the
  pull breaks off. The mirror is excused if two names of the repository begin at once, since it can't tell them apart.
- A mirror is *away* while it is stopped, frozen or without a network. It then misses the broadcasts.

News take time, so the questions here are what a mirror *must* know. Around each event, there are some seconds in which
it may or may not, and either is right.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import pairwise
from math import inf

from lab.simulation.pulls.scenario import STOPS_MIRROR, TINY_SAMPLE, AppliedFault, Attempt, Ending, Mishap, Outcome

#: During these, a mirror is away.
ABSENCES = (*STOPS_MIRROR, Mishap.NO_NETWORK)
#: All running mirrors have got a broadcast after this time.
BROADCAST_S = 3.0
#: A mirror has noticed a request or a new image of its own host after this time.
_NOTICE_S = 0.2
#: Mirrors also compare their knowledge regularly. After this time, they know even what no broadcast has told them.
_CATCH_UP_S = 25.0


@dataclass(frozen=True)
class Confirmation:
    """A mirror may date it at any time between `earliest_s` and `latest_s`."""

    host: int
    image: str
    earliest_s: float
    latest_s: float
    #: When the host had the image. That is never if its pull has not finished.
    stored_s: float


@dataclass(frozen=True)
class Copy:
    """One arrival of an image on a host. A further pull or import of the same image gives a further copy."""

    host: int
    image: str
    #: When its pull began, and when it ended. An import takes no time.
    began_s: float
    stored_s: float
    #: None if the host has got the image from the cluster.
    confirmation: Confirmation | None
    #: An operator has set the name. It stays an import if a pull gets the same image again.
    is_import: bool = False


class TagHistory:
    """The tag of `attempt`, which ran on `host`, up to the end of the attempt's resolution."""

    def __init__(self, outcome: Outcome, host: int, attempt: Attempt) -> None:
        self._outcome = outcome
        self._host = host
        self._attempt = attempt
        #: When the attempt got its digest, or else when it failed.
        self.until_s = min(attempt.resolved_s, attempt.ended_s)

        self._attempts = [
            (result.pull.host, other)
            for result in (*outcome.pulls, *outcome.broken_pulls)
            for other in result.attempts
            if other.name == attempt.name and other is not attempt and other.resolved_s <= self.until_s
        ]
        self._changes = [
            change for change in outcome.name_changes if change.name == attempt.name and change.at_s <= self.until_s
        ]
        #: The oldest first.
        self.confirmations = self._find_confirmations()
        #: For each host: the copies that it has had since it last lacked the tag, the oldest first.
        self._copies = self._find_copies()

    # -- confirmations --

    def _find_confirmations(self) -> list[Confirmation]:
        by_registry = [_confirmation_of(host, pull) for host, pull in self._attempts if not pull.is_resolved_by_mirror]
        imports = [
            Confirmation(change.host, change.image, change.at_s, change.at_s, change.at_s)
            for change in self._changes
            if change.image and self.is_rival(change.image)
        ]
        return sorted(by_registry + imports, key=lambda confirmation: confirmation.earliest_s)

    def is_rival(self, image: str) -> bool:
        """Return whether this image competes for the tag. In an air gap, each platform has a contest of its own."""
        scenario = self._outcome.scenario
        return not scenario.is_air_gap or scenario.image_named(image).runs_on(scenario.hosts[self._host])

    def last_confirmed_s(self, image: str) -> float:
        """Return the latest date that any mirror can have for this image, or `-inf` if it was never confirmed."""
        return max((each.latest_s for each in self.confirmations if each.image == image), default=-inf)

    def last_rival_s(self, image: str) -> float:
        """Return the same for all other images together."""
        return max((each.latest_s for each in self.confirmations if each.image != image), default=-inf)

    def remembered_confirmation_s(self, copy: Copy) -> float:
        """Return the date that the holder's mirror must at least have for this copy, or `-inf` if any is excusable."""
        # containerd's record has the time of an import. But if a mirror was away during a pull, it can only guess.
        is_imported_now = copy.is_import and copy.confirmation is not None
        if not is_imported_now and self._was_away_around(copy.host, copy.began_s, copy.stored_s):
            return -inf
        if copy.confirmation is not None:
            return copy.confirmation.earliest_s

        # The date came with the image from an earlier holder. We don't know from which, so the earliest one counts.
        sources = [each for each in self.confirmations if each.image == copy.image and each.latest_s <= copy.stored_s]
        return min((each.earliest_s if self._is_dated(each) else -inf for each in sources), default=-inf)

    def _is_dated(self, confirmation: Confirmation) -> bool:
        if self._outcome.scenario.is_air_gap:
            return True
        ended_s = confirmation.latest_s if confirmation.stored_s == inf else confirmation.stored_s
        return not self._was_away_around(confirmation.host, confirmation.earliest_s, ended_s)

    # -- copies --

    def _find_copies(self) -> dict[int, list[Copy]]:
        copies: dict[int, list[Copy]] = {}
        for copy in sorted(self._arrivals_and_removals(), key=lambda copy: copy.stored_s):
            earlier = copies.setdefault(copy.host, [])
            if not copy.image:
                earlier.clear()
            elif earlier and earlier[-1].image == copy.image and earlier[-1].is_import:
                earlier.append(replace(copy, is_import=True))
            else:
                earlier.append(copy)
        return {host: of_host for host, of_host in copies.items() if of_host}

    def _arrivals_and_removals(self) -> Iterator[Copy]:
        """Yield all copies that there have been. A removal is a copy without an image."""
        for host, pull in self._attempts:
            if pull.ending is Ending.DONE and pull.ended_s <= self.until_s:
                confirmation = None if pull.is_resolved_by_mirror else _confirmation_of(host, pull)
                yield Copy(host, pull.image, pull.began_s, pull.ended_s, confirmation)

        for change in self._changes:
            confirmation = Confirmation(change.host, change.image, change.at_s, change.at_s, change.at_s)
            yield Copy(change.host, change.image, change.at_s, change.at_s, confirmation, is_import=True)

        for fault in self._outcome.applied_faults:
            if fault.mishap is Mishap.REMOVE and fault.from_s <= self.until_s:
                yield Copy(fault.host, "", fault.from_s, fault.from_s, confirmation=None)

    def recent_copies(self) -> Iterator[Copy]:
        """Yield each copy that a host has had at some time of the attempt, whether its mirror runs or not."""
        for copies in self._copies.values():
            replaced_at_s = [*(copy.stored_s for copy in copies[1:]), inf]
            for copy, until_s in zip(copies, replaced_at_s, strict=True):
                if until_s > self._attempt.began_s - BROADCAST_S and self.is_rival(copy.image):
                    yield copy

    def copies_in_reach(self) -> Iterator[Copy]:
        """Yield each holder's last copy that the attempt's mirror must have known of, if it could reach that holder."""
        for holder, copies in self._copies.items():
            known = [copy for copy in copies if self._known_to_all_s(copy) < self._attempt.began_s]
            if known and self.is_rival(known[-1].image) and self._could_ask(holder):
                yield known[-1]

    def is_kept(self, copy: Copy) -> bool:
        """Return whether the host has had this image and no other from this copy's arrival to the attempt's end."""
        return all(later.image == copy.image for later in self._copies[copy.host] if later.stored_s > copy.stored_s)

    def _known_to_all_s(self, copy: Copy) -> float:
        # A mirror saves its broadcast if many hosts have the image already. "Many" is more than any seed has, unless
        # the scenario lowers that limit to `TINY_SAMPLE`.
        earlier = [each for each in self.confirmations if each.image == copy.image and each.latest_s <= copy.stored_s]
        is_common = self._outcome.scenario.has_tiny_samples and len(earlier) > TINY_SAMPLE
        may_lack_broadcast = is_common or copy.confirmation is None
        return copy.stored_s + (_CATCH_UP_S if may_lack_broadcast else BROADCAST_S)

    def _could_ask(self, holder: int) -> bool:
        if holder == self._host:
            return True

        # After an absence of either mirror, the two need some time to learn of each other's images again.
        from_s = self._attempt.began_s - _CATCH_UP_S
        return not any(self._absences(either, from_s, self.until_s) for either in (self._host, holder))

    # -- broadcasts --

    def news_of_successors(self, image: str) -> Iterator[str]:
        """Yield a message for each holder in reach that has this image, and must know that the tag has left it."""
        last_confirmed_s = self.last_confirmed_s(image)
        for copy in self.copies_in_reach():
            later_moves = [move for move in self.moves_heard_by(copy) if move.earliest_s > last_confirmed_s]
            if copy.image == image and later_moves:
                move = later_moves[-1]
                yield f"n{copy.host} has heard that n{move.host} got {move.image} at {move.stored_s:.2f} s"
            elif copy.image == image and (shown := self._successor_shown_to(copy)):
                host, pull = shown
                yield f"n{copy.host} has heard that the registry gave n{host} {pull.image} at {pull.resolved_s:.2f} s"

    def _successor_shown_to(self, copy: Copy) -> tuple[int, Attempt] | None:
        """Return a host and its pull by which this holder must know that the registry has named a later image."""
        last_confirmed_s = self.last_confirmed_s(copy.image)
        rivals = [each for each in self.confirmations if each.image != copy.image and each.latest_s > last_confirmed_s]
        if not rivals or not self.is_kept(copy) or self._outcome.scenario.is_air_gap:
            return None

        # The first of these pulls may have caused the only broadcast, so the holder must have listened since then.
        moved_s = rivals[0].earliest_s
        if self._has_image_since_s(copy) + BROADCAST_S >= moved_s:
            return None

        for host, pull in self._attempts:
            shown_s = pull.target_requested_s
            is_in_time = last_confirmed_s < pull.began_s and shown_s < self._attempt.began_s - BROADCAST_S
            if pull.is_resolved_by_mirror or not is_in_time or self._began_with_another_name(host, pull):
                continue
            if self._could_tell(host, pull.began_s, shown_s) and not self._was_away_around(copy.host, moved_s, shown_s):
                return host, pull
        return None

    def _began_with_another_name(self, host: int, pull: Attempt) -> bool:
        """Return whether the host has asked for this digest, or another tag of its repository, at the same time."""
        by_digest = f"{pull.repository}@{pull.manifests[0]}"
        for other in self._outcome.attempts_of(host):
            is_other_tag = other.repository == pull.repository and other.name != pull.name and "@" not in other.name
            asked_until_s = min(other.resolved_s, other.ended_s)
            is_at_once = other.began_s <= pull.target_requested_s + _NOTICE_S and pull.began_s <= asked_until_s
            if is_at_once and (is_other_tag or other.name == by_digest):
                return True
        return False

    def moves_heard_by(self, copy: Copy) -> Iterator[Confirmation]:
        """Yield the moves whose broadcasts reached this holder before the attempt, while it had the copy's image."""
        if not self.is_kept(copy):
            return

        has_image_since_s = self._has_image_since_s(copy)
        for move in self._moves():
            is_in_time = has_image_since_s + BROADCAST_S < move.stored_s < self._attempt.began_s - BROADCAST_S
            if is_in_time and not self._was_away_around(copy.host, move.earliest_s, move.stored_s):
                yield move

    def _has_image_since_s(self, copy: Copy) -> float:
        return min(each.stored_s for each in self._copies[copy.host] if self.is_kept(each))

    def _moves(self) -> Iterator[Confirmation]:
        """Yield the confirmations that were surely broadcast. Further ones of the same image are no news."""
        stored = [each for each in self.confirmations if each.stored_s < inf]
        for previous, confirmation in pairwise(stored):
            could_tell = self._could_tell(confirmation.host, confirmation.earliest_s, confirmation.stored_s)
            if confirmation.image != previous.image and could_tell:
                yield confirmation

    # -- absences --

    def is_away_throughout(self, host: int) -> bool:
        """Return whether this host's mirror can't have responded to the attempt's mirror."""
        began_s = self._attempt.began_s
        return any(
            each.from_s < began_s and self.until_s < each.to_s for each in self._absences(host, began_s, began_s)
        )

    def _could_tell(self, host: int, from_s: float, to_s: float) -> bool:
        """Return whether the mirror has seen this time, and could broadcast after it. A stop in order is no excuse."""
        absences = self._absences(host, from_s - BROADCAST_S, to_s + BROADCAST_S)
        return all(each.mishap is Mishap.RESTART and each.from_s > to_s + _NOTICE_S for each in absences)

    def _was_away_around(self, host: int, from_s: float, to_s: float) -> bool:
        return bool(self._absences(host, from_s - BROADCAST_S, to_s + BROADCAST_S))

    def _absences(self, host: int, from_s: float, to_s: float) -> list[AppliedFault]:
        """Return the absences of the host's mirror that overlap this time."""
        absences = self._outcome.faults_of(host, mishaps=ABSENCES)
        return [absence for absence in absences if absence.from_s <= to_s and from_s <= absence.to_s]


def _confirmation_of(host: int, pull: Attempt) -> Confirmation:
    stored_s = pull.ended_s if pull.ending is Ending.DONE else inf
    return Confirmation(host, pull.image, pull.began_s, pull.resolved_s, stored_s)
