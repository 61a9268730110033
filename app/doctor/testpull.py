"""Learns whether containerd asks this node's mirror, by making it pull an image that does not exist.

Many things must be right before containerd's request reaches the mirror: its configuration, the hosts.toml files, the
credential in them, and the network. Their rules differ between versions of containerd, and a pod may not even see the
files. A real pull is the only test that works with every version and configuration.

The test image has a random digest, and its registry has no address. So the pull can't succeed, and leaves no content
behind. The mirror records the digests that it was asked for, and the test is passed if ours is among them.
On a Docker host, Docker makes the pull in containerd's place.
"""

import random
from collections.abc import Callable, Collection
from dataclasses import dataclass
from enum import Enum, auto

from app.content.containerd.api import DOCKER_NAMESPACE
from app.content.containerd.connection import NotServed
from app.content.values import NotFound, StoreError
from app.doctor.diagnosis import Finding, Result, Skipped, Topic
from app.doctor.network import Network
from app.oci.key import DOCTOR_REGISTRY
from app.registry.doctor import DOCTOR_REPOSITORY

#: containerd asks the mirror within some milliseconds, and what it does after that does not matter.
_PULL_TIMEOUT_S = 3.0
#: A Kubernetes Service leads to a new mirror only some seconds after it is ready, so the first pull may miss it.
#: `NodeDoctor` would not repeat that pull. It confirms only new faults, and may know this one from an inspection before
#: the mirror was ready.
_MAX_ATTEMPTS_ON_NEW_NODE = 2


class MirrorAsked(Enum):
    """Whether the test pull has reached this node's mirror."""

    #: So the way to the mirror works, whatever we can or can't see in containerd's files.
    YES = auto()
    NO = auto()
    #: There was no test pull. For example, the mirror, containerd or Docker does not respond, containerd's version
    #: can't be parsed, or containerd has no CRI plugin.
    UNKNOWN = auto()


@dataclass(frozen=True, slots=True)
class TestPullOutcome:
    mirror_asked: MirrorAsked
    #: What the diagnosis should say about the test pull.
    results: tuple[Result, ...] = ()
    lacks_cri_plugin: bool = False


def pull_test_image(
    pull: Callable[[str, float], None],
    requested_digests: Collection[str],
    network: Network,
    rng: random.Random,
    *,
    is_new_node: bool,
) -> TestPullOutcome:
    """Make the test pull with `pull`, which takes the name of an image and a timeout.

    `requested_digests` is the mirror's own record of the requests for test images, which changes during this call.
    """
    max_attempts = _MAX_ATTEMPTS_ON_NEW_NODE if is_new_node else 1
    cause = "it succeeded"  # unless a pull raises an error, as it should

    for attempt_number in range(max_attempts):
        if attempt_number > 0:
            network.wait_before_retry()

        # We pull by digest, because containerd does not ask every mirror for tags.
        digest = f"sha256:{rng.getrandbits(256):064x}"
        try:
            pull(f"{DOCTOR_REGISTRY}/{DOCTOR_REPOSITORY}@{digest}", _PULL_TIMEOUT_S)
        except NotServed as error:
            hint = f"For Docker, set --containerd-namespace {DOCKER_NAMESPACE}"
            skipped = Skipped(Topic.TEST_PULL, f"{error}: its CRI plugin is not loaded. {hint}")
            # If this is a retry, the attempt before it has missed the mirror.
            mirror_asked = MirrorAsked.NO if attempt_number > 0 else MirrorAsked.UNKNOWN
            return TestPullOutcome(mirror_asked, (skipped,), lacks_cri_plugin=True)
        except NotFound:
            # The test registry has no address, so it can't have sent a 404. If our mirror has not either, containerd
            # has taken another program for a mirror.
            cause = 'something else has responded "not found"'
        except StoreError as error:
            cause = _root_cause(error, digest)

        if digest in requested_digests:
            return TestPullOutcome(MirrorAsked.YES)

    finding = Finding("mirror-not-asked", f"the test pull ended without the mirror: {cause}")
    return TestPullOutcome(MirrorAsked.NO, (finding,))


def _root_cause(error: StoreError, digest: str) -> str:
    """Return the end of a failed pull's error, without the random digest.

    Before the cause, containerd repeats the image's name for each step:

        failed to pull and unpack image "NAME@DIGEST": failed to resolve reference "NAME@DIGEST": CAUSE
    """
    _, _, cause = str(error).rpartition(f'@{digest}": ')
    return cause.replace(digest, "sha256:...")
