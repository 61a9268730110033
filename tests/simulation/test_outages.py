"""Real mirrors and a registry that fails in many ways: when does the cluster resolve a tag, and when must it not?"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import replace

import pytest

from app.directory.announcer import SUPPRESS_HOLDERS
from app.directory.versions import MAX_DELTA_KEYS
from lab.simulation.pulls import Simulator
from lab.simulation.pulls.fleet import FleetScenario
from lab.simulation.pulls.moved_tag import MovedTag
from lab.simulation.pulls.scenario import (
    IMMUTABLE_TAGS,
    MB,
    NEW,
    OLD,
    PLATFORMS,
    STALE_TAGS,
    Fault,
    Host,
    Image,
    Layout,
    Mishap,
    Outcome,
    Pull,
    PullResult,
    RegistryFault,
    Scenario,
    Secret,
)
from tests.simulation.outcomes import pull_of

#: When the second host begins to pull. By then, the first one has all images.
AT_S = 20.0
FOREVER_S = 1000.0

all_layouts = pytest.mark.parametrize("layout", list(Layout))
both_releases = pytest.mark.parametrize("release", [OLD, NEW])


@pytest.fixture(scope="module")
def simulator() -> Iterator[Simulator]:
    with closing(Simulator()) as simulator:
        yield simulator


def run(
    simulator: Simulator,
    *registry_faults: RegistryFault,
    starts_s: Sequence[float] = (AT_S,),
    faults: Sequence[Fault] = (),
    containerd: str = NEW,
    layout: Layout = Layout.WRAP,
    options: Mapping[str, str | list[str]] = {},
    secret: Secret = Secret.RIGHT,
) -> tuple[list[PullResult], Outcome]:
    """Let the second host pull one image by its tag at each of `starts_s`. Return these pulls."""
    images = [Image(f"app{number}", [1000]) for number in range(len(starts_s))]
    pulls = [Pull(0, image.name, by_tag=True) for image in images]
    pulls += [Pull(1, it.name, at_s, by_tag=True, secret=secret) for it, at_s in zip(images, starts_s, strict=True)]
    hosts = [Host(containerd, options=options, layout=layout)] * 2
    outcome = simulator.run(Scenario(hosts, images, pulls, faults, patience_s=120, registry_faults=registry_faults))
    print(*outcome.log, sep="\n")  # pytest shows it if the test fails
    assert not outcome.errors
    return outcome.pulls[len(images) :], outcome


def attempts(pulls: Sequence[PullResult]) -> list[tuple[int, str]]:
    """Return which attempt of each pull has worked, and who has resolved its tag."""
    return [(len(each.failures) + 1, "cluster" if each.is_resolved_by_mirror else "registry") for each in pulls]


def first_in_outage(layout: Layout) -> tuple[int, str]:
    """Return `attempts` for the first pull in an outage. A single entry never hears that the registry has failed."""
    return 2 if layout is Layout.SINGLE else 1, "cluster"


@all_layouts
def test_a_healthy_registry_is_never_checked(simulator: Simulator, layout: Layout) -> None:
    """Pulls of new and of held images, also of one that the node has, cause no check of the registry."""
    # The download of "app" takes 12 s. So its pulls at 3 s and 9 s overlap with the first, and later ones don't.
    images = [Image("app", layers=[20 * MB] * 3), Image("other", layers=[1000], has_index=True)]
    pulls_by_tag = [
        Pull(host, image.name, at_s=at_s, by_tag=True)
        for host, starts_s in enumerate([(0, 3, 9, 30), (1, 3, 9, 30)])
        for image in images
        for at_s in starts_s
    ]
    pull_by_digest = Pull(host=0, image="app", at_s=60)
    scenario = Scenario(
        hosts=[Host(containerd=OLD, layout=layout), Host(containerd=NEW, layout=layout)],
        images=images,
        pulls=[*pulls_by_tag, pull_by_digest],
        uplink=5 * MB,
    )

    outcome = simulator.run(scenario)

    assert (outcome.errors, outcome.checks) == ([], 0)


@pytest.mark.parametrize(
    ("path", "count", "release", "layout"),
    [("", 1, OLD, Layout.WRAP), ("", 1, NEW, Layout.SINGLE), *(("manifests", 20, NEW, each) for each in Layout)],
)
def test_the_first_pull_in_an_outage(simulator: Simulator, path: str, count: int, release: str, layout: Layout) -> None:
    """The first attempt gets each image within 12 s, if the registry has its own hosts.toml."""
    outage = RegistryFault(503, 10, FOREVER_S, path)
    pulls, _ = run(simulator, outage, starts_s=[AT_S] * count, containerd=release, layout=layout)
    assert attempts(pulls) == [first_in_outage(layout)] * count
    assert layout is Layout.SINGLE or max(each.seconds for each in pulls) < 12


@all_layouts
def test_a_long_outage(simulator: Simulator, layout: Layout) -> None:
    """Once an outage is known, pulls are quick. At a single entry, a real pull must fail again after some minutes."""
    pulls, outcome = run(simulator, RegistryFault(502, 10, FOREVER_S), starts_s=[AT_S, 100, 300, 500], layout=layout)
    assert attempts(pulls) == [first_in_outage(layout), (1, "cluster"), (1, "cluster"), first_in_outage(layout)]
    assert [each.seconds < 1 for each in pulls] == [False, True, True, layout is not Layout.SINGLE]
    assert outcome.checks < 70


def test_a_hang_with_containerd_1(simulator: Simulator) -> None:
    """Its checks ask for a random tag, which may be all that hangs. So other tags still wait for the registry."""
    pulls, _ = run(simulator, RegistryFault(None, 10, 260), starts_s=[AT_S, 160], containerd=OLD)
    assert attempts(pulls) == [(1, "registry")] * 2


@pytest.mark.parametrize(
    ("release", "check_s", "layout"),
    [("2.1.9", 100, Layout.WRAP), ("2.1.9", 100, Layout.SINGLE), (NEW, 30, Layout.WRAP), (NEW, 30, Layout.SINGLE)],
)
def test_a_registry_that_hangs(simulator: Simulator, release: str, check_s: float, layout: Layout) -> None:
    """While a pull hangs, a check's timeout proves the outage. Later pulls work, although 2.1 would wait for ever."""
    hangs = RegistryFault(None, 10, 260)
    pulls, _ = run(simulator, hangs, starts_s=[AT_S, AT_S + check_s + 6, 160, 271], containerd=release, layout=layout)
    assert attempts(pulls[1:]) == [(1, "cluster"), (1, "cluster"), (1, "registry")]
    assert max(each.seconds for each in pulls[1:]) < check_s + 1


@pytest.mark.parametrize("syncing_images", [1, 2])
def test_a_cache_that_syncs_another_image(simulator: Simulator, syncing_images: int) -> None:
    """Although other names have timed out, a tag for which the registry needs 7 s gives the registry's new image."""
    holder, client = range(2)
    old = Image("old", layers=[1000], pushed_to="app")
    new = Image("new", layers=[1000], pushed_to="app", pushed_at_s=30)
    large_images = [Image(f"large{number}", layers=[1000]) for number in range(syncing_images)]
    large_images_hang = RegistryFault(status=None, at_s=29, for_s=150, path="/large./manifests/v1")
    scenario = Scenario(
        hosts=[Host()] * 2,
        images=[old, new, *large_images],
        pulls=[
            Pull(holder, "old", by_tag=True),
            *(Pull(client, image.name, at_s=30, by_tag=True) for image in large_images),
            Pull(client, "new", at_s=100, by_tag=True),
        ],
        registry_faults=[large_images_hang],
        first_byte_s=7,
        patience_s=300,
    )

    outcome = simulator.run(scenario)

    # The hanging names have made the client's mirror declare an outage. Its pod still does not get the holder's image.
    assert any("registry is down" in line for line in outcome.log)
    received_images = [attempt.image for attempt in pull_of(outcome, client, image="new").attempts]
    assert (outcome.errors, received_images) == ([], ["new"])


@all_layouts
@both_releases
@pytest.mark.parametrize("status", [500, None])
def test_a_cache_whose_upstream_is_down(simulator: Simulator, status: int | None, release: str, layout: Layout) -> None:
    """It fails or hangs for all tags but one. A failed pull of another tag gives nobody that one's old image."""
    images = [Image("old", [1000], pushed_to="app"), Image("new", [1000], pushed_to="app", pushed_at_s=5)]
    pulls = [Pull(0, "old", by_tag=True), Pull(0, "gone", by_tag=True), Pull(1, "gone", AT_S, by_tag=True)]
    pulls += [Pull(1, "new", 150, by_tag=True)]
    lacks = RegistryFault(status, 10, 260, "/gone/|/manifests/rykte-check")
    scenario = Scenario([Host(release, layout=layout)] * 2, [*images, Image("gone", [1000])], pulls, patience_s=300)
    outcome = simulator.run(replace(scenario, registry_faults=[lacks]))
    assert outcome.checks > 0
    assert (outcome.errors, [each.image for each in outcome.pulls[-1].attempts]) == ([], ["new"])


@all_layouts
def test_pulls_before_a_hang_is_proven(simulator: Simulator, layout: Layout) -> None:
    """containerd 2 gives up a registry after 30 s, and a pull that began before the proof then gets its image."""
    pulls, _ = run(simulator, RegistryFault(None, 10, 150), starts_s=[AT_S, AT_S + 7], layout=layout)
    assert attempts(pulls) == [first_in_outage(layout)] * 2


@all_layouts
@both_releases
def test_a_registry_that_drops_packets(simulator: Simulator, release: str, layout: Layout) -> None:
    """If no connection is made, the first pull works after containerd's timeout, and later ones after a short check."""
    block = Fault(Mishap.BLOCK, 10, 200, host=1)
    pulls, _ = run(simulator, starts_s=[AT_S, 150], faults=[block], containerd=release, layout=layout)
    assert attempts(pulls) == [first_in_outage(layout), (1, "cluster")]
    assert pulls[1].seconds < 6


def test_all_mirrors_restart_in_the_outage(simulator: Simulator) -> None:
    """A mirror needs no memory of the time before the outage, and no other mirror's word."""
    restarts = [Fault(Mishap.CRASH, 12, 1, host) for host in (0, 1)]
    pulls, _ = run(simulator, RegistryFault(503, 10, FOREVER_S), faults=restarts)
    assert attempts(pulls) == [(1, "cluster")]


@all_layouts
@pytest.mark.parametrize("back_for_s", [1.0, 30.0])
def test_the_outage_returns(simulator: Simulator, back_for_s: float, layout: Layout) -> None:
    """The registry resolves a tag as soon as it is back, and the next outage is noticed like the first."""
    back_at_s = 60
    first_outage = RegistryFault(status=503, at_s=10, for_s=50)
    second_outage = RegistryFault(status=503, at_s=back_at_s + back_for_s, for_s=FOREVER_S)
    # One pull begins in the first outage, one between the two, and one in the second.
    starts_s = [AT_S, back_at_s + 0.5, second_outage.at_s + 1]

    pulls, _ = run(simulator, first_outage, second_outage, starts_s=starts_s, layout=layout)

    # Each pair says which attempt has worked, and who has resolved the tag.
    assert attempts(pulls) == [first_in_outage(layout), (1, "registry"), first_in_outage(layout)]


@both_releases
@pytest.mark.parametrize("options", [{}, STALE_TAGS], ids=["default", "stale-tags"])
def test_a_single_503(simulator: Simulator, release: str, options: Mapping[str, str]) -> None:
    """After one server error, the registry resolves the tag in the same attempt, and without a delay."""
    once = RegistryFault(503, 10, FOREVER_S, every=1000)
    pulls, _ = run(simulator, once, containerd=release, options=options)
    assert attempts(pulls) == [(1, "registry")]
    assert pulls[0].seconds < 1


@pytest.mark.parametrize(
    "faults",
    [
        [RegistryFault(502, AT_S, 0.5)],
        [RegistryFault(503, AT_S, 9.9)],
        [RegistryFault(None, AT_S, 29)],
        [RegistryFault(500, AT_S, FOREVER_S, every=3)],
        [RegistryFault(502, AT_S, 6), RegistryFault(502, AT_S + 15, 3), RegistryFault(502, AT_S + 59.9, 1)],
        *([RegistryFault(status, 10, 80)] for status in (401, 403, 404, 429)),
    ],
)
def test_no_outage(simulator: Simulator, faults: list[RegistryFault]) -> None:
    """Short faults, single errors and verdicts leave every tag to the registry."""
    pulls, _ = run(simulator, *faults, starts_s=[AT_S + 0.1, AT_S + 1.5, AT_S + 7, AT_S + 16, AT_S + 60])
    assert not any(each.is_resolved_by_mirror for each in pulls)


@both_releases
@pytest.mark.parametrize(("status", "cause"), [(404, "app0:v1: not found"), (429, ": 429 Fault"), (503, ": 503 Fault")])
def test_the_error_has_the_status(simulator: Simulator, release: str, status: int, cause: str) -> None:
    """If no node has a tag, the pod's first error ends with the registry's status, and not with one of the mirror."""
    _, outcome = run(simulator, RegistryFault(status, 0, 5), containerd=release)
    assert outcome.pulls[0].failures[0].endswith(cause)


@both_releases
def test_the_error_names_a_timeout(simulator: Simulator, release: str) -> None:
    """If the registry sends no status, the pod's first error ends with the cause, and not with a hint."""
    _, outcome = run(simulator, faults=[Fault(Mishap.BLOCK, 0, 70, host=0)], starts_s=[100], containerd=release)
    assert outcome.pulls[0].failures[0].endswith("timeout")


def test_a_broken_repository(simulator: Simulator) -> None:
    """The cluster resolves the tag that fails, but not one that the registry refuses at the same time."""
    faults = RegistryFault(500, 10, FOREVER_S, "app0/"), RegistryFault(401, 10, 80, "app1/")
    pulls, _ = run(simulator, *faults, starts_s=[AT_S, AT_S + 3])
    assert attempts(pulls)[0] == (1, "cluster")
    assert not pulls[1].is_resolved_by_mirror


@pytest.mark.parametrize("status", [401, 404, 429])
@pytest.mark.parametrize("is_strict", [False, True])
def test_stale_tags(simulator: Simulator, status: int, is_strict: bool) -> None:
    """Without a secret, the second attempt of a stale tag works after any refusal, unless it is strict."""
    options = {"stale_tags": "."} | ({"strict_registry": ["*"]} if is_strict else {})
    pulls, _ = run(simulator, RegistryFault(status, 10, 35), options=options, secret=Secret.NONE)
    assert attempts(pulls) == [(4, "registry") if is_strict else (2, "cluster")]


@pytest.mark.parametrize("status", [404, 429, 503])
def test_no_pull_falls_back_to_nothing(simulator: Simulator, status: int) -> None:
    """A slow holder keeps a late pull if the registry can't deliver this image."""
    pulls = [Pull(0, "app"), Pull(1, "app", AT_S)]
    slow, refusal = Fault(Mishap.SLOW, 10, 60, host=0), RegistryFault(status, 10, FOREVER_S)
    scenario = Scenario([Host(NEW)] * 2, [Image("app", [40 * MB] * 4)], pulls, [slow], 125 * MB)
    assert simulator.run(scenario).pulls[1].registry_bytes > 0
    outcome = simulator.run(replace(scenario, registry_faults=[refusal]))
    assert (outcome.errors, outcome.pulls[1].failures) == ([], [])


def test_the_only_holder_restarts_in_a_known_outage(simulator: Simulator) -> None:
    """If an earlier pull has shown that the registry is down, a pull waits for a holder that refuses connections."""
    images = [Image("earlier", [1000]), Image("app", [10 * MB] * 6)]
    pulls = [Pull(0, "earlier", by_tag=True), Pull(0, "app"), Pull(1, "earlier", 10, by_tag=True), Pull(1, "app", 30)]
    scenario = Scenario([Host(), Host()], images, pulls, [Fault(Mishap.CRASH, 30.1, 5, host=0)])
    outcome = simulator.run(replace(scenario, registry_faults=[RegistryFault(503, 9, FOREVER_S)]))
    assert (outcome.errors, outcome.pulls[-1].failures) == ([], [])


def pull_a_moved_tag(simulator: Simulator, fault: Fault, *other_pulls: Pull) -> PullResult:
    """At 40 s, in a known outage, let host 2 pull a tag. Host 0 has its old image, and host 1 its new one."""
    images = [Image("old", [1000], pushed_to="app"), Image("new", [1000], pushed_to="app", pushed_at_s=3)]
    images += [Image("earlier", [1000]), Image("other", [1000])]
    pulls = [Pull(0, "old", by_tag=True), Pull(1, "new", 5, by_tag=True), Pull(1, "other")]
    pulls += [Pull(0, "earlier", by_tag=True), Pull(2, "earlier", AT_S, by_tag=True)]
    pulls += [*other_pulls, Pull(2, "new", 40, by_tag=True)]
    outage = RegistryFault(503, 10, FOREVER_S)
    outcome = simulator.run(Scenario([Host(NEW)] * 3, images, pulls, [fault], registry_faults=[outage]))
    print(*outcome.log, sep="\n")
    assert (outcome.errors, outcome.pulls[-1].failures) == ([], [])
    return outcome.pulls[-1]


@pytest.mark.parametrize(
    ("fault", "other_pulls"),
    [
        pytest.param(Fault(Mishap.FREEZE, at_s=39.9, for_s=2, host=1), [], id="it pauses"),
        pytest.param(Fault(Mishap.CUT, at_s=39.9, for_s=2, host=1), [], id="it drops SYNs, as with a full backlog"),
        pytest.param(
            Fault(Mishap.FREEZE, at_s=38.4, for_s=4, host=1),
            [Pull(host=2, image="other", at_s=38.5)],
            id="it has just timed out",
        ),
        pytest.param(
            Fault(Mishap.CUT, at_s=38.4, for_s=3, host=1),
            [Pull(host=2, image="other", at_s=38.5)],
            id="it was just unreachable",
        ),
    ],
)
def test_the_holder_of_the_newer_image_is_late(simulator: Simulator, fault: Fault, other_pulls: list[Pull]) -> None:
    """In an outage, a pod gets the newer image although its only holder responds seconds after the other one.

    Host 2 pulls the tag at 40 s. Host 0 has the old image, and host 1, which has the fault, the new one. Only host 1
    has the image "other", so a pull of that makes host 2 run into the fault just before.
    """
    pull = pull_a_moved_tag(simulator, fault, *other_pulls)

    last_attempt = pull.attempts[-1]
    assert last_attempt.image == "new"


def test_the_holder_of_the_newer_image_stays_frozen(simulator: Simulator) -> None:
    """A frozen holder delays a pull in an outage by 5 s, and the pod then starts with the older image."""
    pull = pull_a_moved_tag(simulator, Fault(Mishap.FREEZE, 39.9, 30, host=1))
    assert pull.attempts[-1].image == "old"
    assert 5 < pull.seconds < 6


def test_a_moved_tag_among_many_holders(simulator: Simulator) -> None:
    """In an outage, thousands of nodes with a tag's old image pull the tag. All get the new one, which three have."""
    # The 28 simulated hosts together cause the load of all 5,000 nodes.
    fleet = MovedTag(nodes=5000, stand_ins=28, new_holders=3)

    (rollout,) = fleet.measured(simulator.run(fleet.scenario()))

    # These count the hosts that have got the new image at their first attempt, and those that have got the old one.
    assert (rollout.new, rollout.old) == (fleet.hosts, 0)


def test_a_moved_tag_at_the_end_of_a_broadcast(simulator: Simulator) -> None:
    """The key of a tag fills a broadcast of common keys, and that of its new digest goes into the next. Both are sent.

    Otherwise the peers would not know that the only host with the new image has the tag.
    """
    *old_holders, new_holder = range(5)
    # Before the tag's key, the new holder queues those of the base, and of the layers, config and manifest of "other".
    base = [1000] * 25
    other_layers = [1000] * (MAX_DELTA_KEYS - len(base) - 3)
    scenario = FleetScenario(  # it has no anti-entropy, so the peers know only what is broadcast
        hosts=[Host(unpacks_s=1)] * 5,  # so the tag is stored only when the blobs of "other" are there too
        images=[
            Image("old", layers=[1000], base=base, pushed_to="app"),
            Image("new", layers=[], base=base, pushed_to="app", pushed_at_s=10),
            Image("other", layers=other_layers),
        ],
        pulls=[
            *(Pull(host, "old", by_tag=True) for host in old_holders),
            *(Pull(host, "other") for host in old_holders),
            Pull(new_holder, "new", at_s=11, by_tag=True),
            Pull(new_holder, "other", at_s=11.3),
            Pull(old_holders[0], "new", at_s=20, by_tag=True),
        ],
        registry_faults=[RegistryFault(status=503, at_s=19, for_s=FOREVER_S)],
        synchronised_at_s=10,
        has_tiny_samples=True,  # so four holders make a key too common for a broadcast
        patience_s=100,
    )

    outcome = simulator.run(scenario)

    assert not outcome.errors
    pull_in_outage = outcome.pulls[-1]
    assert pull_in_outage.attempts[-1].image == "new"


@pytest.mark.parametrize("options", [{}, IMMUTABLE_TAGS], ids=["default", "immutable-tags"])
def test_the_latest_image_is_for_another_platform(simulator: Simulator, options: Mapping[str, str]) -> None:
    """If only the old image is there for a node's platform, its pull fails. The log says how many holders responded."""
    old = Image("old", [1000], has_index=True, pushed_to="app")
    hosts = [Host(NEW), Host(NEW, platform=PLATFORMS[1]), Host(NEW, options=options)]
    pulls = [Pull(0, "old", 0, True), Pull(1, "new", 5, True), Pull(2, "new", AT_S, True, max_failures=3)]
    scenario = Scenario(hosts, [old, replace(old, name="new", pushed_at_s=3)], pulls, patience_s=100)
    outcome = simulator.run(replace(scenario, registry_faults=[RegistryFault(503, 10, FOREVER_S)]))
    assert (outcome.errors, len(outcome.pulls[-1].failures)) == ([], 3)
    assert any("tag resolved" in line and "holders=2 responded=2 unheard=0" in line for line in outcome.log)


@pytest.mark.parametrize("host", [2, 3], ids=["it has the tag", "it lacks the tag"])
def test_an_immutable_tag_waits_for_no_frozen_holder(simulator: Simulator, host: int) -> None:
    """If the filters show that all holders agree, one response is enough."""
    pulls = [*(Pull(each, "app", by_tag=True) for each in range(3)), Pull(host, "app", AT_S, by_tag=True)]
    frozen = Fault(Mishap.FREEZE, AT_S - 0.1, 10, host=0)
    outcome = simulator.run(Scenario([Host(NEW, options=IMMUTABLE_TAGS)] * 4, [Image("app", [1000])], pulls, [frozen]))
    assert outcome.pulls[-1].is_resolved_by_mirror
    assert outcome.pulls[-1].attempts[-1].mirror_wait_s < 0.02


@pytest.mark.parametrize("moves", [1, 2, 3])
def test_holders_agree_after_a_rollback(simulator: Simulator, moves: int) -> None:
    """If a tag has moved back and forth on all its holders, a frozen one delays nobody."""
    images = [Image("a", [1000], pushed_to="app"), Image("b", [1000], pushed_to="app", pushed_at_s=3)]
    images += [replace(images[0], name="a again", copy_of="a", pushed_at_s=6)]
    images += [replace(images[1], name="b again", copy_of="b", pushed_at_s=9)]
    pulls = [Pull(host, "a", 1 + 3 * move, by_tag=True) for move in range(moves + 1) for host in (0, 1)]
    hosts = [Host(NEW), Host(NEW), Host(NEW, options=IMMUTABLE_TAGS)]
    frozen = Fault(Mishap.FREEZE, AT_S - 0.1, 10, host=0)
    outcome = simulator.run(Scenario(hosts, images, [*pulls, Pull(2, "a", AT_S, by_tag=True)], [frozen]))
    (attempt,) = outcome.pulls[-1].attempts
    assert (attempt.image, attempt.is_resolved_by_mirror) == ("ab"[moves % 2], True)
    assert attempt.mirror_wait_s < 0.02


def images_in_outage(simulator: Simulator, starts_s: Sequence[tuple[int, float]], *faults: Fault) -> list[str]:
    """Let hosts pull a tag at these times, with one attempt each. Return the images that they get in the outage.

    The tag means "a" at first, "b" from 3 s on, and "c" from 14 s on. The registry fails just before `AT_S`.
    """
    images = [Image(name, [1000], pushed_to="app", pushed_at_s=at_s) for name, at_s in (("a", 0), ("b", 3), ("c", 14))]
    pulls = [Pull(host, "a", at_s, by_tag=True, max_failures=1) for host, at_s in starts_s]
    hosts = [Host(NEW)] * len({each.host for each in pulls})
    outage = RegistryFault(503, AT_S - 1, FOREVER_S)
    outcome = simulator.run(Scenario(hosts, images, pulls, faults, registry_faults=[outage]))
    print(*outcome.log, sep="\n")
    assert not outcome.errors
    return [each.attempts[-1].image for each in outcome.pulls if each.pull.at_s >= AT_S]


def test_a_tag_that_moves_twice_in_a_minute(simulator: Simulator) -> None:
    """A holder's filter still has the bits of its previous digest, but its tombstone makes the other node ask it."""
    holder, client = range(2)
    starts_s = [
        (holder, 1),  # The tag means "a".
        (holder, 4),  # It has moved to "b", which both hosts get.
        (client, 5),
        (holder, 15),  # It has moved to "c", which only the holder gets.
        (client, AT_S),  # The registry is down.
    ]

    assert images_in_outage(simulator, starts_s) == ["c"]


@pytest.mark.parametrize("last_is_copy_of", ["", "b"], ids=["to a new image", "to the image of the others"])
def test_a_tag_moves_on_after_a_rollback(simulator: Simulator, last_is_copy_of: str) -> None:
    """The only host that knows of the latest move is asked, although many have had its tombstone for a minute."""
    clients = range(4)
    holder = 4
    movers = range(5, 5 + SUPPRESS_HOLDERS)
    first = Image("a", [1000], pushed_to="app")
    images = [
        first,
        replace(first, name="b", pushed_at_s=10),
        replace(first, name="a again", copy_of="a", pushed_at_s=14),
        replace(first, name="last", copy_of=last_is_copy_of, pushed_at_s=16),
    ]
    starts_s = [
        *((host, 1 + host / 10) for host in (*clients, holder, *movers)),  # All hosts get "a".
        *((host, 10 + host / 20) for host in movers),  # These get "b", and broadcast the tombstone for "a".
        *((host, 15) for host in clients),  # These keep "a", which is now later than "b".
        (holder, 70),  # Only this host gets the last image, and has the same tombstone.
        *((host, 71) for host in clients),  # The registry is down.
    ]
    pulls = [Pull(host, "a", at_s, by_tag=True, max_failures=1) for host, at_s in starts_s]
    outage = RegistryFault(503, 71, FOREVER_S)

    outcome = simulator.run(Scenario([Host(NEW)] * movers.stop, images, pulls, registry_faults=[outage]))

    assert not outcome.errors
    expected = last_is_copy_of or "last"
    assert [each.attempts[-1].image for each in outcome.pulls[-len(clients) :]] == [expected] * len(clients)


def test_the_only_holder_of_the_winner_keeps_it(simulator: Simulator) -> None:
    """A node's own image takes part in the comparison, so a peer's older one does not replace it."""
    assert images_in_outage(simulator, [(0, 1), (1, 4), (1, AT_S)]) == ["b"]


def test_a_copy_of_the_winner_is_no_older(simulator: Simulator) -> None:
    """A node stores the winner's date with its image, so that image still wins when its first holder has gone."""
    gone = Fault(Mishap.CRASH, 40, 40, host=2)
    assert images_in_outage(simulator, [(0, 1), (1, 4), (2, 15), (0, AT_S), (1, 60), (0, 60)], gone) == ["c"] * 3


def test_a_copy_of_the_winner_is_no_newer(simulator: Simulator) -> None:
    """An old image that has won while the holder of the new one was away loses when that holder has returned."""
    away = Fault(Mishap.CRASH, 18, 20, host=1)
    assert images_in_outage(simulator, [(0, 1), (1, 4), (2, AT_S), (2, 65), (1, 65)], away) == ["a", "b", "b"]


def test_a_winner_that_is_not_delivered(simulator: Simulator) -> None:
    """If the latest image's only holder sends a damaged manifest, the pull fails instead of getting an older image."""
    lies = Fault(Mishap.LIE, 18, 40, host=1)
    assert images_in_outage(simulator, [(0, 1), (1, 4), (0, AT_S)], lies) == [""]
