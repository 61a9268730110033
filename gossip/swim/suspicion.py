"""The dynamic suspicion of the Lifeguard paper: the more members suspect a node, the less time it has to refute.

Source: memberlist `suspicion.go`.
"""

import math

from gossip.swim.settings import Settings
from gossip.swim.timers import Timer


class Suspicion:
    """The suspicion of one member.

    It lasts `maximum_s`. Other members confirm it by reporting the same suspicion, and each of them shortens it. With
    `needed_confirmations` such members, it lasts `minimum_s`.
    """

    def __init__(self, settings: Settings, members: int, accuser: str, now: float) -> None:
        """`members` is the size of the cluster. If too few of them could confirm, the suspicion lasts `minimum_s`."""
        # This and the timeout are rounded down to three decimals, as in memberlist.
        logarithm = math.floor(max(1.0, math.log10(max(1, members))) * 1000) / 1000
        self.minimum_s = settings.suspicion_mult * logarithm * settings.probe_interval_s
        self.maximum_s = self.minimum_s * settings.suspicion_max_mult

        wanted = settings.suspicion_mult - 2  # memberlist's rule
        possible = members - 2  # all but the suspect and its accuser
        self.needed_confirmations = wanted if possible >= wanted else 0

        self._suspected_by = [accuser]
        self._started_at = now
        self.timers: list[Timer] = []  # to cancel when the suspicion ends

    @property
    def ends_at(self) -> float:
        """When the member counts as dead. This can change to a time in the past if another member suspects it too."""
        if self.needed_confirmations == 0:
            return self._started_at + self.minimum_s
        share = math.log(len(self._suspected_by)) / math.log(self.needed_confirmations + 1)
        timeout_s = self.maximum_s - (self.maximum_s - self.minimum_s) * share
        return self._started_at + max(self.minimum_s, math.floor(timeout_s * 1000) / 1000)

    def confirm(self, accuser: str) -> bool:
        """Record that `accuser` suspects the member too. Return True if that shortens the suspicion: then gossip it."""
        if len(self._suspected_by) > self.needed_confirmations or accuser in self._suspected_by:
            return False
        self._suspected_by.append(accuser)
        return True
