"""Turns a number, the *seed*, into a random `Scenario`, so that thousands of simulated runs can search for defects.

Each seed begins as a plain *rollout*, in which a few hosts pull the same images while faults hit them. Each host runs a
*mirror*, which is Rykte's process. This file decides what is then added to the rollout, or which story replaces it:

- *Crawling holders*: the hosts that have an image already become very slow.
- *Moved tags*: tags move to new images, and then the registry fails. The new images may be gone by then.
- *Air gaps*: there is no registry, and operators import several builds under one tag.
- *Busy hosts*: one or two hosts pull many images at once.
- *Tenants*: pods ask for each other's private images, before and in an outage, and a secret is revoked.

Tests and bug reports name seeds, so a seed must keep its scenario. Therefore the order of the draws must not change,
and a new feature draws from a generator of its own. `rng.choice([a, a, b])` gives `a` in two of three seeds. The
numbers have no deeper meaning unless a comment gives one.
"""

from dataclasses import replace
from enum import Enum, auto
from random import Random

from lab.simulation.pulls.scenario.broken_pods import Mistake, with_broken_pod
from lab.simulation.pulls.scenario.inputs import STALE_TAGS, Layout, RegistryFault, Scenario
from lab.simulation.pulls.scenario.random_air_gaps import draw_air_gap
from lab.simulation.pulls.scenario.random_busy_hosts import with_busy_hosts
from lab.simulation.pulls.scenario.random_moved_tags import (
    with_lost_images,
    with_lost_pullers,
    with_moved_tags,
    with_second_wave,
)
from lab.simulation.pulls.scenario.random_revocations import with_revocation
from lab.simulation.pulls.scenario.random_rollouts import draw_rollout, with_crawling_holders
from lab.simulation.pulls.scenario.random_tenants import draw_tenants, with_intruders


def scenario_of(seed: int) -> Scenario:
    """Return the cluster, the images and the faults that a seed chooses."""
    scenario = _with_broken_pods(_draw_story(seed), Random(f"broken pods {seed}"))

    rng = Random(f"intruders {seed}")
    if scenario.needs_login:
        scenario = with_intruders(scenario, rng, count=rng.choice([0, 2, 4]))

    if story_of(seed) is Story.TENANTS:
        scenario = with_revocation(scenario, Random(f"revocation {seed}"))
    return scenario


def _with_broken_pods(scenario: Scenario, rng: Random) -> Scenario:
    """In half of the seeds, give some hosts a broken pod."""
    if rng.random() < 0.5:
        return scenario

    mistakes = [mistake for mistake in Mistake if scenario.needs_login or not mistake.is_wrong_secret]
    hosts = range(len(scenario.hosts))
    for host in rng.sample(hosts, rng.randint(1, len(hosts))):
        scenario = with_broken_pod(scenario, host, rng.choice(mistakes), at_s=round(rng.uniform(0, 3), 3))
    return scenario


class Story(Enum):
    ROLLOUT = auto()
    CRAWLING_HOLDERS = auto()
    MOVED_TAGS = auto()
    TENANTS = auto()
    AIR_GAP = auto()


def story_of(seed: int) -> Story:
    """Choose by remainders of the seed, so that even a short run of consecutive seeds meets each story."""
    if seed % 10 == 1:
        return Story.TENANTS
    if seed % 32 in (25, 28, 30):
        return Story.AIR_GAP
    if seed % 28 == 26:  # even, since in odd seeds a mirror never gives up on slow hosts
        return Story.CRAWLING_HOLDERS
    return Story.MOVED_TAGS if seed % 11 in (2, 6, 9) else Story.ROLLOUT


def _draw_story(seed: int) -> Scenario:
    """Return the pulls of a seed that the judge has limits for, with their cluster and their faults, if any."""
    story = story_of(seed)
    has_cells = seed % 5 == 4
    has_outage_behind_login = seed % 8 == 7

    if story is Story.TENANTS:
        return draw_tenants(seed)
    if story is Story.AIR_GAP:
        return draw_air_gap(seed)

    scenario = draw_rollout(seed)
    rng = Random(f"parallel pulls {seed}")
    is_busy = rng.random() < 0.25
    needs_login = rng.random() < 0.7
    options = rng.choice([{}, STALE_TAGS])
    hosts = [replace(host, options=host.options | options) for host in scenario.hosts]
    scenario = replace(scenario, hosts=hosts, needs_login=needs_login, is_watched=True)

    if has_cells and len(hosts) > 2:
        # Rykte divides a large cluster into *cells*, but only if it has more nodes than two cells.
        scenario = replace(scenario, hosts_per_cell=(len(hosts) - 1) / 2)

    if story is Story.CRAWLING_HOLDERS:
        return with_crawling_holders(scenario, rng)
    if story is Story.MOVED_TAGS:
        scenario = with_moved_tags(scenario, Random(f"moved tags {seed}"))
        scenario = with_second_wave(scenario, Random(f"second wave {seed}"))
        scenario = with_lost_images(scenario, Random(f"lost images {seed}"))
        return with_lost_pullers(scenario, Random(f"lost pullers {seed}"))

    if is_busy:
        scenario = with_busy_hosts(scenario, rng)
    scenario = _with_set_ups(scenario, Random(f"set-ups {seed}"))
    if needs_login and has_outage_behind_login:
        scenario = _with_outage_behind_login(scenario)
    return scenario


def _with_outage_behind_login(scenario: Scenario) -> Scenario:
    """Once the holders have their images, requests for a tag with the right secret get a server error for 15 s."""
    # The holders pull at the time 0, so the outage begins with the first later pull.
    at_s = min((pull.at_s for pull in scenario.pulls if pull.at_s), default=0.0)
    path_of_any_tag = "/manifests/[^:]+$"  # a digest would have a colon
    outage = RegistryFault(status=500, at_s=at_s, for_s=15, path=path_of_any_tag, is_behind_login=True)
    return replace(scenario, registry_faults=[*scenario.registry_faults, outage])


def _with_set_ups(scenario: Scenario, rng: Random) -> Scenario:
    """Sometimes give the hosts other layouts of hosts.toml or an image verifier, and the pods several secrets."""
    layouts = rng.choice([[Layout.WRAP]] * 4 + [[Layout.WRAP, Layout.WRAP, Layout.SINGLE]])
    wrong_secret_counts = rng.choice([[0], [0], [0, 1, 2]])
    verifies_s = rng.choice([0.0, 0.0, 0.0, 0.05])
    hosts = [replace(host, layout=rng.choice(layouts), verifies_s=verifies_s) for host in scenario.hosts]

    rejection_counts = [0, 0, 0, 1] if verifies_s else [0]
    pulls = [
        replace(pull, wrong_secrets=rng.choice(wrong_secret_counts), rejections=rng.choice(rejection_counts))
        for pull in scenario.pulls
    ]
    return replace(scenario, hosts=hosts, pulls=pulls)
