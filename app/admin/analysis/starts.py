"""Says whether pods would get their images if the registries failed now, for the doctor and for `rykte explain`.

A mirror knows nothing about workloads, and can't tell which of its grants belong to secrets that are still in use. So
the operator's client (`app/plugin/starts`) names each image with the hashes of a pod's pull secrets. We judge the
hardest ordinary case: a pull on a node like this one, in the same pool, that has nothing of the image. It takes

1. an image that the cluster would choose for the name,
2. all of its layers, from nodes that have them in its repository, and
3. the consent of `NameResolver`, which includes the pod's grant (`prediction.py`).

Content counts as absent only if all nodes that may have it say so (`lost_images.py`). In doubt, the verdict is unknown.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import gevent
from gevent.pool import Pool

from app.admin.analysis import air_gap
from app.admin.analysis.explain import Explainer, LocatedImage
from app.admin.analysis.lost_images import BlobSearch
from app.admin.analysis.prediction import PullPredictor
from app.admin.documents import StartProblem, StartVerdict
from app.doctor.diagnosis import join_names
from app.names.decision import TagAction
from app.names.resolver import DeclinedName, describe_pool
from app.oci.key import Key
from app.oci.platform import own_platform
from app.source import BuildUnknown

#: Each image has up to 16 probes running. More images at once would take the probes that real pulls need.
_MAX_PARALLEL_IMAGES = 4

_IN_DOUBT = StartProblem("unknown", "a node that may have it does not respond, or has just joined")
_TOO_LATE = StartProblem("unknown", "the peers have not responded in time")


class ImaginedPull(NamedTuple):
    name: Key
    #: The `hash_secret` of each login that the kubelet would try.
    secret_hashes: Sequence[str]


@dataclass(eq=False)
class StartJudge:
    """Judges the pulls of one request. `explainer` must be one `for_empty_node`."""

    explainer: Explainer

    def __post_init__(self) -> None:
        self._names = self.explainer.names
        self._obstacles_by_registry: dict[str, list[str]] = {}

    def judge(self, pulls: Sequence[ImaginedPull], timeout_s: float) -> list[StartVerdict]:
        """Return a verdict for each pull, in their order. Asks peers, but no registry."""
        problems = [[_TOO_LATE] for _ in pulls]

        # Many teams may pull one image, each with its own secret. We locate it only once.
        positions_by_name: defaultdict[Key, list[int]] = defaultdict(list)
        for position, pull in enumerate(pulls):
            positions_by_name[pull.name].append(position)

        def judge_name(name: Key) -> None:
            located = self._locate(name)
            for position in positions_by_name[name]:
                if isinstance(located, StartProblem):
                    problems[position] = [located]
                else:
                    problems[position] = [
                        *self._find_missing_parts(name, located),
                        *self._ask(pulls[position], located),
                    ]

        workers = Pool(_MAX_PARALLEL_IMAGES)
        try:
            with gevent.Timeout(timeout_s, exception=False):
                workers.map(judge_name, positions_by_name)
        finally:
            workers.kill()

        air_gaps = self.explainer.node.air_gaps
        return [
            StartVerdict(pull.name.image_name, its_problems, is_air_gap=air_gaps.has(pull.name.registry))
            for pull, its_problems in zip(pulls, problems, strict=True)
        ]

    # -- what is the same for all pods --

    def _locate(self, name: Key) -> LocatedImage | StartProblem:
        """Return the name's image, or why no pod would get any."""
        policies = self._names.policies
        if policies.of(name).is_excluded:
            return StartProblem("excluded", policies.exclusion_reason(name))

        if obstacles := self._find_obstacles(name.registry):
            node = self.explainer.node.config.node_name
            return StartProblem("unknown", f"{join_names(obstacles)} may keep containerd on {node} from its mirror")

        try:
            located = self.explainer.locate(name)
        except BuildUnknown:
            return _IN_DOUBT

        if located is None:
            return StartProblem("image", "no running mirror has it") if self._is_on_no_node(name) else _IN_DOUBT
        if located.parts is None:
            return StartProblem("image", f"no running mirror delivers it for {own_platform()}")
        return located

    def _find_obstacles(self, registry: str) -> list[str]:
        if registry not in self._obstacles_by_registry:  # the search reads all hosts.toml files
            findings = self.explainer.obstacles.of(registry).findings
            self._obstacles_by_registry[registry] = list({finding.name for finding in findings})
        return self._obstacles_by_registry[registry]

    def _find_missing_parts(self, name: Key, located: LocatedImage) -> Iterator[StartProblem]:
        parts = located.parts or ()
        missing = [part for part in parts if part.info.source != "peers"]
        if not missing:
            return

        if any(self._is_on_no_node(replace(name, reference=part.digest)) for part in missing):
            what = air_gap.describe_parts([part.info for part in missing], among=[part.info for part in parts])
            yield StartProblem("layers", f"no running mirror has {what} in this repository")
        else:
            yield _IN_DOUBT

    def _is_on_no_node(self, key: Key) -> bool:
        # A search has only a few seconds, so each key gets its own.
        return BlobSearch(self.explainer.node, self.explainer.finder).is_on_no_node(key)

    # -- what depends on the pod --

    def _ask(self, pull: ImaginedPull, located: LocatedImage) -> Iterator[StartProblem]:
        """Yield the resolver's reason to decline the pod, if it has one."""
        predictor = PullPredictor(self._names, pull.name, located.image, is_for_new_node=True)
        result = predictor.resolve_for_pod(pull.secret_hashes)
        if not isinstance(result, DeclinedName):
            # The prediction assumes that the mirror notices the outage.
            needs_outage = result.action is TagAction.RESOLVE_OUTAGE
            if needs_outage and (faults := self.explainer.obstacles.of_outage(pull.name.registry)):
                node = self.explainer.node.config.node_name
                yield StartProblem("unknown", f"{join_names(faults)} may keep {node} from noticing an outage")
            return

        # A grant would not help if the cluster refuses the image to every pod.
        if refusal := located.image.refusal:
            yield StartProblem("image", refusal.cause)
        elif result.reason == "no grant":
            yield self._describe_missing_grant(pull, predictor)
        elif result.reason == "other protocol":  # this passes when the upgrade ends
            yield StartProblem("unknown", result.text)
        else:
            yield StartProblem("image", result.text)

    def _describe_missing_grant(self, pull: ImaginedPull, predictor: PullPredictor) -> StartProblem:
        pool = self._names.grants.pool
        nodes = "nodes without a pool" if pool == "" else describe_pool(pool)
        if not pull.secret_hashes:
            return StartProblem("pool", f"no grant for {nodes}")
        if not predictor.may_ask_for_secret():
            return StartProblem("pool", f"no grant for {nodes}, and the mirror may not ask for pull secrets")
        return StartProblem("secret", "no grant for its pull secret")
