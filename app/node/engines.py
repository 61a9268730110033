"""Creates the membership engine that the configuration names, with the tags that tell other nodes about this one."""

import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from random import Random

import structlog

from app.access.key_file import KeyFile
from app.config.config import Config
from app.directory.versions import REFRESH_TOPIC
from app.peers.tags import PROTOCOL_VERSION, TAG_NAMES
from gossip.engine import SwimEngine
from gossip.membership import Engine
from gossip.serf_agent.connection import AgentAccess
from gossip.serf_agent.engine import SerfAgentEngine
from gossip.swim.effects import Notice
from gossip.swim.protocol import LocalNode
from gossip.swim.settings import LAN

log = structlog.get_logger()

#: The settings of the embedded engine.
GOSSIP = replace(LAN, piggyback_topics=frozenset((REFRESH_TOPIC,)))

Notify = Callable[[Notice], None]


def local_tags(config: Config, rng: Random) -> dict[str, str]:
    """Return this node's gossip tags, which `app/peers/tags.py` reads. The tag `start` has to be new at each start."""
    tags = {
        "node": config.node_name,
        "v": PROTOCOL_VERSION,
        "http": str(config.registry_addr[1]),
        "start": _random_text(rng),
        "since": str(int(time.time() * 1000)),
        "herd": str(int(time.time())) if config.shares_downloads else "",
        "zone": config.zone,
    }
    return {name: value for name, value in tags.items() if value}


def local_node(config: Config, rng: Random) -> LocalNode:
    """Return this node as a member for the embedded engine.

    The member's name is the node's name with a random suffix. Otherwise, if the node came back with a different address
    after a crash, the other nodes would refuse it for half a minute.
    """
    return LocalNode(
        name=f"{config.node_name}-{_random_text(rng)}",
        host=config.advertise_addr,
        port=config.gossip_addr[1],
        tags=local_tags(config, rng),
    )


def _random_text(rng: Random) -> str:
    return "".join(rng.choices("0123456789abcdef", k=6))


def _swim(config: Config, keys: KeyFile, rng: Random, notify: Notify) -> Engine:
    return SwimEngine(
        GOSSIP,
        local_node(config, rng),
        rng=Random(rng.getrandbits(64)),  # noqa: S311 - delays and orders, no secrets
        notify=notify,
        bind=config.gossip_addr,
        keyring=lambda: keys.keyring,
    )


def _serf(config: Config, _keys: KeyFile, rng: Random, notify: Notify) -> Engine:
    """Create an engine for the node's Serf agent. The agent encrypts the gossip, so `_keys` is not used."""
    access = AgentAccess(*config.serf_rpc_addr, config.serf_rpc_auth_file)
    return SerfAgentEngine(access, local_tags(config, rng), rng=rng, notify=notify, own_tags=TAG_NAMES)


#: The functions that create an engine, by the values of `--engine`. They start nothing.
ENGINES: Mapping[str, Callable[[Config, KeyFile, Random, Notify], Engine]] = {"swim": _swim, "serf": _serf}


def log_notice(notice: Notice) -> None:
    getattr(log, notice.level)(f"gossip: {notice.event}", **dict(notice.fields))
