"""The rows of the fault matrix: what breaks, and which results are allowed.

Each node runs a containerd and a *mirror* (Rykte). By default, two nodes, the *holders* or *peers*, have an image with
a small and a large layer. A third node, the *puller*, pulls it while the row's action breaks something. That pull must
get the right bytes at the first attempt and the config and the layers from peers, unless the row says otherwise.
For example,

    Row("short-body-only-holder", bad_response("end", MID_LAYER_OFFSET), holders=1, may_use_registry=True)

lets the only holder close the connection within the large layer, and allows the puller to turn to the registry.
`lab/nodes/interceptor.py` lists the faults that `bad_response` takes, and what the number means for each.

The limits mention the *deadline*: a mirror leaves a pull to the registry when the peers would take too much longer
(`--max-slowdown`). The lab's registry is faster than any slow peer, so that happens after about 6 s.
"""

from collections.abc import Callable
from dataclasses import dataclass

from app.outages.health import MIN_OUTAGE_S
from lab.faults import actions
from lab.faults.actions import Action, bad_response
from lab.faults.trial import LAYER_BYTES, MID_LAYER_OFFSET, PULL_TIMEOUT_S, Trial
from lab.nodes.cri import Call
from lab.nodes.node import Node

_NEAR_THE_END = LAYER_BYTES - 64 * 1024
#: The layers of an image that needs many requests. If each request waited for a faulty holder, the times would add up.
_MANY_SMALL_LAYERS = (20_000,) * 12
#: Time limit for pulling that image while a holder is faulty. Without a mirror, the pull takes less than 1 s.
_MANY_LAYERS_LIMIT_S = 2.5
#: Time limit for a pull if one holder stalls. The mirror waits for it once, for 1 s.
_ONE_STALL_LIMIT_S = 6.0
#: The same limit if the mirror must first make sure that the registry is down.
_OUTAGE_AND_STALL_LIMIT_S = MIN_OUTAGE_S + _ONE_STALL_LIMIT_S
#: Time limit for a small pull if all holders stall. The deadline promises twice the time without a mirror, plus 10 s.
_DEADLINE_LIMIT_S = 12.0
#: The same limit without a deadline. The mirror then waits for the holders once, for 20 s.
_NO_DEADLINE_LIMIT_S = 32.0
_LATE_RESPONSE_S = 4
_NO_DEADLINE = ("--max-slowdown", "off")
#: With this link, the registry needs 4 s for the large layer.
_SLOW_MEGABIT_PER_S = 50
_CRAWLING_MEGABIT_PER_S = 2


@dataclass(frozen=True, slots=True)
class Row:
    """One fault, the setting in which it happens, and the results that are allowed."""

    name: str
    action: Action
    #: `make integration` runs this row too.
    important: bool = False

    #: How many nodes have the image before the pull.
    holders: int = 2
    layer_sizes: tuple[int, ...] = (1000, LAYER_BYTES)
    #: Added to the default options of the puller's mirror.
    puller_options: tuple[str, ...] = ()
    #: Slows the registry down, so that the deadline lets slow peers deliver.
    registry_megabit_per_s: int | None = None

    #: Whether the puller may get more than the manifest from the registry.
    may_use_registry: bool = False
    #: Whether the first pull may fail. The second must then succeed.
    may_retry: bool = False
    #: The time limit for the pull on an idle machine.
    limit_s: float = PULL_TIMEOUT_S


def _sharing_row(name: str, event: Callable[[Node, Call], None], *, may_use_registry: bool = True) -> Row:
    """Return a row in which the puller copies from a node that is still downloading, when the event hits that node."""
    return Row(
        name,
        actions.while_downloader_shares(event),
        holders=0,
        registry_megabit_per_s=_SLOW_MEGABIT_PER_S,
        may_use_registry=may_use_registry,
    )


ROWS = (
    Row("no-fault", Trial.pull, important=True),
    # -- A holder dies, or sends too slowly.
    Row("peer-killed-before", actions.holder_is_killed_before_the_pull),
    Row("peer-killed-in-the-middle", actions.while_holder_sends(actions.kill_mirror), important=True),
    Row("peer-killed-near-the-end", actions.while_holder_sends(actions.kill_mirror, after_bytes=_NEAR_THE_END)),
    Row("reset", bad_response("reset", MID_LAYER_OFFSET)),
    Row("stall", bad_response("stall", MID_LAYER_OFFSET), important=True),
    Row("trickle", bad_response("trickle", MID_LAYER_OFFSET)),
    # This holder would need 25 s for the layer.
    Row("slow-link", actions.slow_holder(megabit_per_s=8), limit_s=_ONE_STALL_LIMIT_S),
    Row(
        "slow-link-only-holder",
        # Each body gets less than 1 Mbit/s, and TCP pauses some of them. Probes get lost too.
        actions.slow_holder(_CRAWLING_MEGABIT_PER_S),
        holders=1,
        important=True,
        layer_sizes=(400_000,) * 5,
        registry_megabit_per_s=_CRAWLING_MEGABIT_PER_S,
    ),
    # -- A body ends early, or never starts.
    Row("short-body", bad_response("end", MID_LAYER_OFFSET)),
    Row(
        "short-body-only-holder",
        bad_response("end", MID_LAYER_OFFSET),
        holders=1,
        may_use_registry=True,
        important=True,
    ),
    Row("no-body-closed", bad_response("end")),
    Row("no-body-reset", bad_response("reset")),
    Row("no-body-stalled", bad_response("stall"), limit_s=_ONE_STALL_LIMIT_S),
    Row("no-body-closed-only-holder", bad_response("end"), holders=1, may_use_registry=True, important=True),
    Row("no-body-reset-only-holder", bad_response("reset"), holders=1, may_use_registry=True),
    Row(
        "no-body-stalled-only-holder",
        bad_response("stall"),
        holders=1,
        may_use_registry=True,
        limit_s=_DEADLINE_LIMIT_S,
    ),
    Row(
        "no-body-stalled-no-deadline",
        bad_response("stall"),
        holders=1,
        may_use_registry=True,
        limit_s=_NO_DEADLINE_LIMIT_S,
        puller_options=_NO_DEADLINE,
    ),
    Row("1000-bytes-only-holder", bad_response("end", 1000), holders=1, may_use_registry=True),
    Row(
        "large-packets-lost",
        actions.large_packets_are_lost,
        may_use_registry=True,
        layer_sizes=_MANY_SMALL_LAYERS,
        limit_s=_DEADLINE_LIMIT_S,
    ),
    # The deadline would hide a mirror that waits for the same holders again for each layer.
    Row(
        "large-packets-lost-no-deadline",
        actions.large_packets_are_lost,
        may_use_registry=True,
        layer_sizes=_MANY_SMALL_LAYERS,
        limit_s=_NO_DEADLINE_LIMIT_S,
        puller_options=_NO_DEADLINE,
    ),
    # -- A holder has lost its files, or sends wrong bytes or headers.
    Row("files-deleted", actions.all_files_are_deleted),
    Row("files-deleted-only-holder", actions.all_files_are_deleted, holders=1, may_use_registry=True, important=True),
    Row("long-body", bad_response("longer")),
    Row("wrong-manifest", actions.wrong_byte_in_manifest, important=True),
    Row("wrong-config", actions.wrong_byte_in_config),
    Row("record-damaged", bad_response("damage", MID_LAYER_OFFSET), important=True),
    Row("wrong-layer-on-the-wire", actions.wrong_byte_in_layer, may_retry=True, important=True),
    Row(
        "wrong-layer-first-serve", actions.damaged_layer(actions.flip_a_byte, then_restart_mirror=True), may_retry=True
    ),
    Row("wrong-layer-later", actions.damaged_layer(actions.flip_a_byte), may_retry=True),
    Row("clock-behind-at-the-start", actions.holder_starts_with_wrong_clock, may_retry=True),
    Row("length-too-large", bad_response("length", 1000)),
    Row("length-too-small", bad_response("length", -1000)),
    Row("wrong-digest-header", bad_response("digest", method="HEAD")),
    Row("range-ignored", actions.range_is_ignored),
    # -- A holder is hard to reach.
    Row("slow-accept", bad_response("wait", _LATE_RESPONSE_S)),
    Row("slow-accept-of-probes", bad_response("wait", _LATE_RESPONSE_S, method="HEAD")),
    Row("syn-swallowed", actions.holder_accepts_no_connection, important=True),
    Row(
        "port-blocked-only-holder",
        actions.holder_accepts_no_connection,
        holders=1,
        may_use_registry=True,
        important=True,
        layer_sizes=_MANY_SMALL_LAYERS,
        limit_s=_MANY_LAYERS_LIMIT_S,
    ),
    Row("partitioned", actions.while_holder_sends(actions.drop_all_packets), important=True),
    Row("link-cut", actions.while_holder_sends(actions.unplug)),
    # -- A holder's disk fails.
    Row("disk-error", actions.layer_is_unreadable, important=True),
    Row("layer-truncated", actions.damaged_layer(actions.cut_in_half), important=True),
    Row("deleted-while-served", actions.layer_is_deleted_while_served),
    # -- The puller's own mirror, or a holder's containerd, ends during the pull.
    Row("own-mirror-killed", actions.own_mirror_is_killed, may_use_registry=True, important=True),
    Row("own-mirror-restarted", actions.own_mirror_restarts, may_use_registry=True),
    Row("own-mirror-terminated", actions.own_mirror_is_terminated, may_use_registry=True),
    Row("containerd-restarted", actions.holders_containerd_restarts),
    # -- The only holder denies having the content, or looks unhealthy.
    Row("false-positives", bad_response("status", 404, method="HEAD", path="/"), holders=1, may_use_registry=True),
    Row("only-holder-busy", bad_response("status", 503, method="HEAD", path="/"), holders=1, may_use_registry=True),
    Row("only-holder-suspected", actions.holder_is_suspected, holders=1),
    Row("only-holder-resting", actions.holder_has_just_failed, holders=1),
    # -- The registry is down, or has a hosts.toml of its own.
    Row("upstream-down", actions.registry_is_down),
    Row("upstream-down-one-stalls", actions.registry_is_down_and_holder_stalls, limit_s=_OUTAGE_AND_STALL_LIMIT_S),
    Row("registry-with-own-directory", actions.registry_has_own_directory),
    # -- Nobody has the image. The puller copies from a node that is still downloading it from the registry.
    _sharing_row("sharing", lambda _node, _pull: None, may_use_registry=False),
    _sharing_row("sharing-cancelled", lambda _node, pull: pull.cancel()),
    _sharing_row("sharing-containerd-killed", lambda node, _pull: node.containerd.process.kill()),
    _sharing_row("sharing-mirror-killed", lambda node, _pull: actions.kill_mirror(node)),
    _sharing_row("sharing-mirror-restarted", lambda node, _pull: actions.kill_and_restart_mirror(node)),
    Row(
        "sharing-unauthorized",
        actions.registry_refuses_downloader(status=401, path="/blobs/"),
        holders=0,
        may_use_registry=True,
        limit_s=4.0,
    ),
    # Many registries serve blobs from a host of their own. Here the downloader can't reach that host.
    Row(
        "sharing-unreachable",
        actions.registry_delays_downloader(delay_s=60, path="/blobs/"),
        holders=0,
        may_use_registry=True,
        limit_s=8.0,
    ),
    Row(
        "sharing-rate-limited",
        actions.registry_refuses_downloader(status=429, path="/manifests/"),
        holders=0,
        may_use_registry=True,
        limit_s=4.0,
    ),
    _sharing_row("sharing-cut", lambda node, _pull: actions.drop_all_packets(node)),
)
