"""Chooses which pull to give up when the list of running pulls, or that of finished ones, is full. Pure.

Always evicting the oldest pull would let one tenant's flood of pulls push out those of all others. So the choice falls
on the pulls that take the most room. No record expires because of its age.
"""

from collections import Counter
from collections.abc import Callable, Sequence

from app.pulls.record import Pull

MAX_FINISHED_PULLS = 64
#: Maximum number of parts in each of the two lists. A part takes 700 bytes, and a running one also time in each tick.
MAX_TOTAL_PARTS = 6_000


def pull_to_evict(pulls: Sequence[Pull], max_pulls: int) -> Pull | None:
    """Return the pull to evict, or None if the list is within its limits. Of equal candidates, the first one goes."""
    if sum(map(_count_parts, pulls)) > MAX_TOTAL_PARTS:
        return max(pulls, key=_count_parts)
    if len(pulls) <= max_pulls:
        return None

    # Pulls that are alike count as a flood if they fill over a quarter of the list. Each of the following steps keeps
    # only the flood as candidates, if it finds one. For example, a list for 64 pulls has 65, all with bytes of layers
    # and from one registry. If 17 are of one repository, and no other has as many, the first of these 17 goes.
    flood_above = max_pulls / 4
    without_layer_bytes = [pull for pull in pulls if not _has_layer_bytes(pull)]
    candidates = without_layer_bytes if len(without_layer_bytes) > flood_above else pulls
    candidates = _narrow_to_flood(candidates, flood_above, group_of=lambda pull: pull.key.registry)
    candidates = _narrow_to_flood(candidates, flood_above, group_of=lambda pull: pull.key.repository)
    return candidates[0]


def _narrow_to_flood(pulls: Sequence[Pull], flood_above: float, group_of: Callable[[Pull], str]) -> Sequence[Pull]:
    """Return the largest group if it has more than `flood_above` pulls, and otherwise all pulls."""
    ((largest_group, group_size),) = Counter(map(group_of, pulls)).most_common(1)
    if group_size > flood_above:
        return [pull for pull in pulls if group_of(pull) == largest_group]
    return pulls


def _has_layer_bytes(pull: Pull) -> bool:
    return any(part.is_layer and part.offset for part in pull.parts.values())


def _count_parts(pull: Pull) -> int:
    """Return the size of a pull's record. The children of an index take room too, although they are no parts."""
    return max(len(pull.parts), len(pull.children or ()), len(pull.index_children))
