"""Questions that several files ask about the outcome of simulated pulls."""

from lab.simulation.pulls.scenario import Outcome, PullResult
from lab.simulation.pulls.truth import needless_refusals, wrong_digests

#: In place of an image's name: the pull has got no digest.
REFUSED = ""


def pull_of(outcome: Outcome, host: int, image: str = "app") -> PullResult:
    """Return the result of this host's only pull of this image."""
    (result,) = (result for result in outcome.pulls if result.pull.host == host and result.pull.image == image)
    return result


def pull_of_last_host(outcome: Outcome) -> PullResult:
    """Return the pull of "app" on the host with the highest number."""
    return pull_of(outcome, host=len(outcome.scenario.hosts) - 1)


def received_images(result: PullResult) -> list[str]:
    """Return the image to which each attempt of this pull has resolved its name, or "" if it has got no digest."""
    return [attempt.image for attempt in result.attempts]


def judged_images(outcome: Outcome) -> list[str]:
    """Return the image of each pull's last attempt. Asserts that the judge objects to no image and to no refusal."""
    objections = [*wrong_digests(outcome), *needless_refusals(outcome)]
    assert not objections, objections
    return [result.attempts[-1].image for result in outcome.pulls]


def has_logged(outcome: Outcome, text: str) -> bool:
    """Return whether a line of the log contains this text. Lines look like "12.3456 n1 info: message key=value"."""
    return any(text in line for line in outcome.log)


def count_requests(outcome: Outcome) -> int:
    """Return how many requests for content all mirrors together have received, from containerd and from peers."""
    return sum(" request method=" in line for line in outcome.log)
