"""Questions that several files ask about the outcome of simulated pulls."""

from lab.simulation.pulls.scenario import Outcome, PullResult


def pull_of(outcome: Outcome, host: int, image: str = "app") -> PullResult:
    """Return the result of this host's only pull of this image."""
    (result,) = (each for each in outcome.pulls if each.pull.host == host and each.pull.image == image)
    return result


def count_requests(outcome: Outcome) -> int:
    """Return how many requests for content all mirrors together have received, from containerd and from peers."""
    return sum(" request method=" in line for line in outcome.log)
