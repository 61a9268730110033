"""The membership engines, and the gossip tags of a node."""

import re
from random import Random

import pytest
from structlog.testing import capture_logs

from app.access.access import Access
from app.access.key_file import KeyFile
from app.config.config import OPTIONS, Config
from app.node.engines import ENGINES, local_node, local_tags, log_notice
from app.peers.tags import TAG_NAMES, node_name_of, registry_port, zone
from gossip.errors import Unreachable
from gossip.membership import Member, MemberState
from gossip.swim.effects import Notice
from gossip.wire.serf import encode_tags
from lab.fakes.agent import FakeAgents
from lab.loopback.engines import Notices, fresh_host
from tests.contracts.membership import Recorder


def test_each_choice_has_an_engine() -> None:
    """The choices of `--engine` are the keys of `ENGINES`."""
    with pytest.raises(ValueError, match=f": write {' or '.join(ENGINES)}$"):
        OPTIONS["--engine"].parse("other")


def test_new_engine_is_not_started() -> None:
    """A new engine is not running, and can be stopped."""
    for name in ENGINES:
        config = Config.from_options({"engine": name, "advertise_addr": "127.0.0.1", "node_name": "n", "open": "true"})
        engine = ENGINES[name](config, KeyFile(None, Access((), float), encrypts_gossip=True), Random(1), Notices())
        assert not engine.alive
        engine.stop()


def test_address_of_the_serf_agent() -> None:
    """The Serf engine connects to the configured agent. If none responds, the error has the address."""
    network, host = FakeAgents(), fresh_host()
    node = {"advertise_addr": host, "node_name": "n", "zone": "z", "open": "true"}
    given = {"engine": "serf", "serf_rpc_addr": f"{host}:7373", **node}
    make = ENGINES["serf"]
    absent = make(
        Config.from_options(given), KeyFile(None, Access((), float), encrypts_gossip=True), Random(1), Notices()
    )
    with pytest.raises(Unreachable, match=f"{host}:7373"):
        absent.start(Recorder())
    absent.stop()
    agent = network.agent("agent", host)
    agent.tags = {"zone": "of an earlier start", "role": "operator's"}
    agent.miss(agent.row())
    engine = make(
        Config.from_options({**given, "zone": ""}),
        KeyFile(None, Access((), float), encrypts_gossip=True),
        Random(1),
        Notices(),
    )
    engine.start(Recorder())
    assert set(agent.tags) == {"node", "v", "http", "start", "since", "herd", "role"}
    assert agent.tags["node"] == "n"
    engine.stop()
    network.stop()


def test_messages_are_logged() -> None:
    """Notices of the engine are logged with their level and fields."""
    with capture_logs() as lines:
        log_notice(Notice("warning", "queue full", (("dropped", 3),)))
    assert lines == [{"event": "gossip: queue full", "log_level": "warning", "dropped": 3}]


ADDRESSES = {"advertise_addr": "10.0.0.1", "registry_addr": ":5001", "gossip_addr": ":7000"}
GIVEN = {"node_name": "node-1", "open": "true", **ADDRESSES}


def test_each_start_has_a_new_name() -> None:
    """Each start has a new name in the gossip, but the same node name."""
    rng = Random(1)
    config = Config.from_options(GIVEN)
    first, second = local_node(config, rng), local_node(config, rng)
    assert first.name != second.name
    assert first.tags["start"] != second.tags["start"]
    assert re.fullmatch(r"node-1-[0-9a-f]{6}", first.name)
    assert first.tags["node"] == second.tags["node"] == "node-1"
    assert (first.host, first.port) == ("10.0.0.1", 7000)


def test_tags() -> None:
    """Other nodes read name, port and zone from the tags."""
    local = local_node(Config.from_options({**GIVEN, "zone": "zone-a"}), Random(1))
    seen = Member(local.name, local.host, local.port, MemberState.ALIVE, local.tags)
    assert (node_name_of(seen), registry_port(seen), zone(seen)) == ("node-1", 5001, "zone-a")
    assert seen.tags["v"] == "2"


def test_empty_settings_have_no_tag() -> None:
    """A node has no gossip tags for options that are empty or off."""
    assert set(local_node(Config.from_options(GIVEN), Random(1)).tags) == {
        "node",
        "v",
        "http",
        "start",
        "since",
        "herd",
    }
    assert "herd" not in local_tags(Config.from_options({**GIVEN, "herd": "false"}), Random(1))


def test_the_longest_names_fit() -> None:
    """Tags of the maximum length fit into a gossip message."""
    longest = {**GIVEN, "node_name": "n" * 253, "zone": "z" * 63, "registry_addr": ":65535"}
    assert len(encode_tags(local_node(Config.from_options(longest), Random(1)).tags)) <= 512


def test_all_tags_are_in_tag_names() -> None:
    """`TAG_NAMES` has all tags that a node can set."""
    assert set(local_tags(Config.from_options({**GIVEN, "zone": "z"}), Random(1))) == TAG_NAMES
