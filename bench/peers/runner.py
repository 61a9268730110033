"""Takes one of the compared mirrors, a *candidate*, through the *cases*: situations such as a slow registry.

Each case usually gets a new *lab*, which is a registry and four nodes with real containerds. A candidate that takes
long to start keeps one lab for all cases, and only the containerds are restarted in between.
"""

from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, nullcontext

from bench.peers.candidates import NODES, Candidate, UnsupportedNode
from bench.peers.cases import CASES, Case
from bench.peers.front import secure_front
from bench.peers.trial import CaseImage, Result, Trial
from lab.nodes.containerd import Release
from lab.nodes.image import Image
from lab.nodes.lab import Lab


def measure_candidate(
    candidate: Candidate, images: Mapping[str, CaseImage], release: Release
) -> Iterator[tuple[str, Result]]:
    """Run the cases that are the keys of `images`. Yield each name with its result; a failed pull is a result too."""
    suitable = {name: image for name, image in images.items() if CASES[name].suits(candidate)}
    if not candidate.shares_lab_between_cases:
        for name, image in suitable.items():
            try:
                yield from _measure_in_one_lab(candidate, {name: image}, release)
            except UnsupportedNode as refusal:
                yield name, {"remark": str(refusal)}
    elif suitable:
        yield from _measure_in_one_lab(candidate, suitable, release)


def _measure_in_one_lab(
    candidate: Candidate, images: Mapping[str, CaseImage], release: Release
) -> Iterator[tuple[str, Result]]:
    needs_tls_and_login = any(CASES[name].needs_tls_and_login for name in images)
    with Lab(release, NODES) as lab, closing(candidate), secure_front(lab) if needs_tls_and_login else nullcontext():
        lab.start_upstream()
        candidate.install(lab)

        for index, (name, image) in enumerate(images.items()):
            with _running_containerds(candidate, CASES[name]):
                if index == 0:  # the candidate then runs on until the lab ends
                    candidate.start()

                # In a real cluster, a rollout is not the first pull of a node. So the extra work of a first pull is
                # done before the measurement.
                tiny_image = CaseImage("earlier", Image.of(f"before-{name}", 1000), size=1000)
                Trial(candidate, tiny_image).pull(candidate.nodes)
                candidate.wait_until_settled()

                yield name, CASES[name].measure(Trial(candidate, image))


@contextmanager
def _running_containerds(candidate: Candidate, case: Case) -> Iterator[None]:
    """Run the containerds with the configuration of this case."""
    default_configs = {node.containerd: node.containerd.config.read_text() for node in candidate.nodes}
    for containerd in default_configs:
        case.configure(containerd)
    candidate.lab.start_containerds(*NODES)
    yield
    for containerd, text in default_configs.items():
        containerd.process.kill()
        containerd.config.write_text(text)
