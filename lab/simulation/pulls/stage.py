"""What all hosts of a run share: the scenario, its clock, the registry, the log and the outcome.

Import this only after `kernel.install` and `network.install`.
"""

import io
from pathlib import Path
from random import Random
from typing import Any

from app.herd.messages import PREFIX as HERD_PREFIX
from app.server.listener import Listener
from lab.simulation.pulls import registry
from lab.simulation.pulls.kernel import LOOP
from lab.simulation.pulls.log import RunLog
from lab.simulation.pulls.registry import Registry
from lab.simulation.pulls.scenario import Image, Outcome, Pull, PullResult, Scenario

#: The time in which the mirrors start and meet, before the first pull.
START_S = 2.0


class Stage:
    """The part of the `World` that its hosts can see. It knows none of them."""

    def __init__(self, scenario: Scenario, folder: Path) -> None:
        self.scenario = scenario
        self.folder = folder
        self.rng = Random(scenario.seed)
        self.outcome = Outcome(
            scenario,
            pulls=[PullResult(pull) for pull in scenario.pulls],
            broken_pulls=[PullResult(pull) for pull in scenario.broken_pulls],
        )
        self.log = RunLog(self.outcome, folder, self.now_s)
        #: The loop's time at the scenario's time 0.
        self.began_at = LOOP.time + START_S
        self.registry = Registry(scenario, self.now_s)

    def now_s(self) -> float:
        """Return the time of the scenario."""
        return LOOP.time - self.began_at

    def name_of(self, pull: Pull) -> str:
        """Return the name that the kubelet asks for."""
        image = self.scenario.image_of(pull)
        if pull.by_tag:
            return tagged_name(image, pull.tag_number)
        return f"{registry.NAME}/{image.repository}@{self.registry.images[image.name].digest}"

    def build_listener(self, address: tuple[Any, ...], application: Any, *args: Any, **limits: Any) -> Listener:
        """Return the HTTP server of a mirror's registry port. The arguments are those of `Listener`.

        With `damages_herd_messages`, it reverses the bytes of each message by which mirrors arrange a shared download.
        """

        def damage_and_serve(environ: dict[str, Any], start_response: Any) -> Any:
            if environ["PATH_INFO"].startswith(HERD_PREFIX):
                environ["wsgi.input"] = io.BytesIO(environ["wsgi.input"].read()[::-1])
            return application(environ, start_response)

        serve = damage_and_serve if self.scenario.damages_herd_messages else application
        return Listener(address, serve, *args, **limits)


def tagged_name(image: Image, tag_number: int) -> str:
    return f"{registry.NAME}/{image.repository}:{image.tags[tag_number]}"
