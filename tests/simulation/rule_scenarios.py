"""Builds the scenarios of `test_herd_*.py` and `test_fetch_*.py`.

Those files test rules that only save time or traffic: without such a rule, a pull still works, but is slower or costs
more. The rule's comment in `app/` ends with "Case: `test_name`", so a search for the name of a test finds its rule.

Sizes are in bytes, and speeds in bytes per second. Hosts are numbered from 0, and further keyword arguments go to
`Host` or `Scenario` unchanged.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from lab.simulation.pulls.fleet import Fleet
from lab.simulation.pulls.scenario import MB, NO_DEADLINE, Fault, Host, Image, Mishap, Pull, Scenario

#: 1 Gbit/s, which is also the default of `Host.link`.
FAST_LINK = 125 * MB
#: In `pull_from_holders`, the holders have the image by this time, and the clients begin to pull it.
CLIENTS_START_S = 5


# -- hosts --


def host_without_deadline(
    *, send_speed: float = FAST_LINK, options: Mapping[str, str] | None = None, **fields: Any
) -> Host:
    """Return a host that receives fast, and whose pulls stay with other hosts however slow these are.

    A mirror normally sends a late pull to the registry. That would rescue the pull, and so hide a broken rule.
    """
    return replace(Host(link=send_speed, receive_speed=FAST_LINK, options={**NO_DEADLINE, **(options or {})}), **fields)


def host_without_sharing(*, zone: str = "", **fields: Any) -> Host:
    """Return a `host_without_deadline` that exchanges only complete layers, and none that are still arriving."""
    return host_without_deadline(options={"herd": "false", "zone": zone}, **fields)


def freeze_for_a_minute(*, hosts: Iterable[int], at_s: float) -> list[Fault]:
    """Return faults during which the mirrors of these hosts keep their connections, but don't respond."""
    return [Fault(Mishap.FREEZE, at_s=at_s, for_s=60, host=number) for number in hosts]


# -- pulls of an image that no host has yet --


def rollout(*, hosts: Sequence[Host], layers_mb: Sequence[float], starts_s: Sequence[float], **fields: Any) -> Scenario:
    """Return a scenario in which each host pulls the new image "app", at its time in `starts_s`."""
    image = Image("app", layers=[round(size_mb * MB) for size_mb in layers_mb])
    pulls = [Pull(host=number, image="app", at_s=start_s) for number, start_s in enumerate(starts_s)]
    return Scenario(hosts=hosts, images=[image], pulls=pulls, **fields)


def one_after_another(*, hosts: int) -> list[float]:
    """Return start times 0.2 s apart, at which each host begins to copy from the one before it."""
    return [0.2 * number for number in range(hosts)]


def pull_from_root(*, root: Host, children: Sequence[Host], layers: Sequence[int], **fields: Any) -> Scenario:
    """Return a scenario in which host 0 downloads the new image "app", and the children ask for it 0.05 s later."""
    hosts = [root, *children]
    pulls = [Pull(host=0, image="app")]
    pulls += [Pull(host=number, image="app", at_s=0.05) for number in range(1, len(hosts))]
    return Scenario(hosts=hosts, images=[Image("app", layers=layers)], pulls=pulls, **fields)


# -- pulls of an image that some hosts, the holders, have already --


def pull_from_holders(
    *,
    holders: Sequence[Host],
    clients: Sequence[Host],
    layers: Sequence[int],
    start_s: float = CLIENTS_START_S,
    uplink: float = FAST_LINK,
    **fields: Any,
) -> Scenario:
    """Return a scenario in which the holders pull the image "app" first, and the clients at `start_s`.

    The numbers of the hosts begin with the holders.
    """
    hosts = [*holders, *clients]
    pulls = [Pull(host=number, image="app") for number in range(len(holders))]
    pulls += [Pull(host=number, image="app", at_s=start_s) for number in range(len(holders), len(hosts))]
    return Scenario(hosts=hosts, images=[Image("app", layers=layers)], pulls=pulls, uplink=uplink, **fields)


def rollout_from_one_holder(
    *, hosts: int, layers_mb: Sequence[float], link: float, uplink: float = FAST_LINK
) -> Scenario:
    """Return a scenario in which host 0 has an image, and all others begin to pull it within a second.

    All hosts send and receive at the speed `link`, and have the usual deadline.
    """
    return Fleet(
        nodes=hosts, layers_mb=layers_mb, send_speed=link, receive_speed=link, uplink=uplink, has_holder=True
    ).scenario()
