"""Compares what the mirrors have said in a simulated run with what has really happened.

The simulation keeps its own record of each attempt to pull an image (`Attempt`), and of each fault. These checks use
only that record. They share no code with the mirrors, so a mistake in a mirror can't hide itself here.

- `access.py`: has each pod got only what the registry would give it? `revocations.py` has the rules for a
  secret that has lost its rights.
- `images.py`: has each pull got the right image for its tag?
- `refusals.py`: has each pull worked for which a running host had the right image?
- `listings.py`: is the list of pulls true that each mirror shows to an operator?

The checks of tags get from `history.py` which host had which image, and from `air_gaps.py` the rules for imports.

Each check yields one message for each problem, and nothing for a correct run.
"""

from lab.simulation.pulls.truth.access import leaked_images
from lab.simulation.pulls.truth.images import wrong_digests
from lab.simulation.pulls.truth.listings import wrong_listings
from lab.simulation.pulls.truth.refusals import needless_refusals

__all__ = ["leaked_images", "needless_refusals", "wrong_digests", "wrong_listings"]
