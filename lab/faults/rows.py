"""The rows of the fault matrix: what breaks, and which results are allowed."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from lab.faults.scene import HOLDERS, LAYER_BYTES, MIDDLE, PULL_TIMEOUT_S, Scene
from lab.nodes import clock_behind
from lab.nodes.cri import Call, Outcome
from lab.nodes.node import Node
from lab.nodes.rykte import PYTHON
from lab.waiting import wait_until, wait_until_equal

_NEAR_THE_END = LAYER_BYTES - 64 * 1024
_GOSSIP_PORT, _REGISTRY_PORT = 7946, 7950
#: The layers of an image that needs many requests. If each request waited for a faulty holder, the times would add up.
_MANY_LAYERS = (20_000,) * 12
#: Time limit for pulling this image while a holder is faulty. Without a mirror, the pull takes less than 1 s.
_HARDLY_LONGER_S = 2.5
#: Time limit for a pull if one holder stalls. The mirror waits for it once, for 1 s.
_ONE_STALL_S = 6.0
#: Less than five minutes, since mirrors whose clocks differ by more refuse each other's requests.
_CLOCK_BEHIND_S = 240
#: Time limit for a small pull if all holders stall. The deadline promises twice the time without a mirror, plus 10 s.
_PROMISED_S = 12.0
#: The same limit without a deadline. The mirror then waits for the holders once, for 20 s.
_ALL_STALL_S = 32.0
_NO_DEADLINE = ("--max-slowdown", "off")
#: With this link, the registry needs 4 s for the large layer.
_SLOW_MEGABIT_PER_S = 50
_VERY_SLOW_MEGABIT_PER_S = 8
_CRAWLING_MEGABIT_PER_S = 2
#: Seconds between the starts of two pulls. The registry refuses the first one, which must not have failed yet when the
#: second one starts.
_HEAD_START_S = 0.1


@dataclass(frozen=True, slots=True)
class Row:
    """One fault.

    `holders`: number of nodes that have the image. `from_upstream`: bytes of the layer may come from the registry.
    `retry`: the first pull may fail, and the second must succeed. `important`: `make integration` runs the row too.
    `layers` are the sizes of the image's layers. `limit_s` is the time limit for the pull on an idle machine.

    The mirrors have the default options, unless `options` adds some for the pulling node. The lab's registry is faster
    than any slow peer, so the deadline sends a pull there after about 6 s. If the peers are to deliver although they
    need longer, `registry_megabit_per_s` makes the registry slow too. The mirrors then forget its earlier speed.
    """

    name: str
    act: Callable[[Scene], Outcome]
    holders: int = 2
    from_upstream: bool = False
    retry: bool = False
    important: bool = False
    layers: tuple[int, ...] = (1000, LAYER_BYTES)
    limit_s: float = PULL_TIMEOUT_S
    options: tuple[str, ...] = ()
    registry_megabit_per_s: int | None = None


def _spoilt(kind: str, value: float = 0, **where: str) -> Callable[[Scene], Outcome]:
    def act(scene: Scene) -> Outcome:
        scene.spoil(kind, value, **where)
        return scene.pull()

    return act


def _document(kind: str, value: int, document: str) -> Callable[[Scene], Outcome]:
    def act(scene: Scene) -> Outcome:
        digest = scene.image.manifest.digest if document == "manifest" else scene.image.config.digest
        scene.spoil(kind, value, path=digest)
        return scene.pull()

    return act


def _at(value: int, happens: Callable[[Node], None]) -> Callable[[Scene], Outcome]:
    return lambda scene: scene.pull_and_at(value, happens)


def _kill(node: Node) -> None:
    node.rykte.process.kill()


def _cut(node: Node) -> None:
    node.namespace.cut()


def _unplug(node: Node) -> None:
    node.namespace.unplug()


def _killed_before(scene: Scene) -> Outcome:
    scene.holders[0].rykte.process.kill()
    return scene.pull()


def _syn_swallowed(scene: Scene) -> Outcome:
    # Remove the redirection to the interceptor's port, since the rule below only drops packets to the registry port.
    scene.holders[0].namespace.mend()
    scene.holders[0].namespace.swallow("tcp", _REGISTRY_PORT, "--syn")
    return scene.pull()


def _large_packets_lost(scene: Scene) -> Outcome:
    """The holder responds to HEAD, but bodies don't arrive, because the MTU is too high somewhere between the nodes."""
    for holder in scene.holders:
        scene.puller.namespace.swallow_large(holder.namespace.address)
    return scene.pull()


def _slow_link(scene: Scene) -> Outcome:
    """The preferred holder would need 25 s for the layer."""
    scene.prefer(scene.holders[0])
    scene.holders[0].namespace.slow_down(_VERY_SLOW_MEGABIT_PER_S)
    return scene.pull()


def _slow_only_holder(scene: Scene) -> Outcome:
    """Each body gets less than 1 Mbit/s, and TCP pauses some of them. Probes get lost too."""
    scene.holders[0].namespace.slow_down(_CRAWLING_MEGABIT_PER_S)
    return scene.pull()


def _files_deleted(scene: Scene) -> Outcome:
    """containerd still lists content whose files are deleted."""
    holder = scene.holders[0]
    scene.prefer(holder)
    for file in (holder.containerd.content / "blobs").glob("*/*"):
        file.unlink()
    holder.containerd.process.stop()
    scene.lab.start_containerds(holder.name)
    return scene.pull()


def _range_ignored(scene: Scene) -> Outcome:
    scene.spoil_first_then_all(scene.first_fault("end", MIDDLE), "range")
    return scene.pull()


def _disk_error(scene: Scene) -> Outcome:
    scene.prefer(scene.holders[0])
    scene.break_disk(scene.holders[0], MIDDLE)
    return scene.pull()


def _on_disk(change: Callable[[Node, str], None], *, restart: bool = False) -> Callable[[Scene], Outcome]:
    """Use `change` to damage the layer's file on the holder that serves it. With `restart`, then restart its mirror."""

    def act(scene: Scene) -> Outcome:
        holder = scene.holders[0]
        scene.prefer(holder)
        change(holder, scene.layer)
        if restart:
            holder.rykte.process.stop()
            scene.lab.start_mirrors(holder.name)
            scene.wait_until_known(holder)
        return scene.pull()

    return act


def _clock_behind(scene: Scene) -> Outcome:
    """A power failure damaged the preferred holder's layer, and its mirror starts with a wrong clock.

    Some wrong bytes may be sent while they are hashed for the first time. The holder has to detect this.
    """
    holder = scene.holders[0]
    scene.prefer(holder)
    holder.rykte.process.stop()
    holder.rykte.process.start(str(PYTHON), "-P", clock_behind.__file__, str(_CLOCK_BEHIND_S))
    scene.lab.start_mirrors()
    scene.wait_until_known(holder)
    scene.break_disk(holder, MIDDLE, "wrong")
    outcome = scene.pull()
    wait_until_equal(f"{holder.name} finds the damage", lambda: holder.rykte.api("status")["store"]["damaged"], 1)
    holder.rykte.process.stop()  # the next row needs the right clock
    return outcome


def _truncate(node: Node, digest: str) -> None:
    blob = node.containerd.blob(digest)
    blob.chmod(0o644)
    with blob.open("r+b") as file:
        file.truncate(LAYER_BYTES // 2)


def _rot(node: Node, digest: str) -> None:
    blob = node.containerd.blob(digest)
    blob.chmod(0o644)
    with blob.open("r+b") as file:
        file.seek(MIDDLE)
        byte = file.read(1)[0]
        file.seek(MIDDLE)
        file.write(bytes([byte ^ 0xFF]))


def _deleted_while_served(scene: Scene) -> Outcome:
    return scene.pull_and_at(MIDDLE, lambda holder: holder.containerd.blob(scene.layer).unlink())


def _lying_peer(scene: Scene) -> Outcome:
    scene.prefer(scene.holders[0])
    scene.spoil_at(scene.holders[0], "flip", MIDDLE)
    return scene.pull()


def _own_mirror(happens: Callable[[Scene], None]) -> Callable[[Scene], Outcome]:
    return lambda scene: scene.pull_and_at(MIDDLE, lambda _holder: happens(scene))


def _own_killed(scene: Scene) -> None:
    scene.puller.rykte.process.kill()


def _own_restarted(scene: Scene) -> None:
    scene.puller.rykte.process.kill()
    scene.lab.start_mirrors(scene.puller.name)


def _own_terminated(scene: Scene) -> None:
    scene.puller.rykte.process.terminate()


def _containerd_restarted(scene: Scene) -> Outcome:
    def restart(holder: Node) -> None:
        holder.containerd.process.kill()
        scene.lab.start_containerds(holder.name)

    return scene.pull_and_at(MIDDLE, restart)


def _suspected(scene: Scene) -> Outcome:
    holder = scene.holders[0]
    for protocol in ("udp", "tcp"):
        holder.namespace.swallow(protocol, _GOSSIP_PORT)
    wait_until_equal(f"{holder.name} is suspected", lambda: _state(scene, holder), "suspect", timeout_s=20)
    return scene.pull()


def _state(scene: Scene, node: Node) -> str:
    members = scene.puller.rykte.api("members")["members"]
    return next((str(member["state"]) for member in members if member["node"] == node.name), "none")


def _resting(scene: Scene) -> Outcome:
    """The only holder has just failed a request. It must still be used."""
    holder = scene.holders[0]
    scene.spoil_at(holder, "status", 500, method="HEAD", path="/")
    digest = scene.image.digest
    assert scene.puller.rykte.registry("HEAD", f"faults/x/manifests/{digest}").status == 404
    scene.spoil_at(holder, "range", path="/nothing")
    return scene.pull()


def _own_directory(scene: Scene) -> Outcome:
    """Run `rykte mirror add` for all registries, while the image's registry has a hosts.toml of its own."""
    scene.lab.without_mirrors(scene.puller.name)
    scene.puller.rykte.add_to_containerd("_default")
    return scene.pull()


def _sharing(name: str, happens: Callable[[Node, Call], None], *, from_upstream: bool = True) -> Row:
    """Return a row that calls `happens` with a node that downloads the image, while the pulling node copies from it."""

    def act(scene: Scene) -> Outcome:
        first = scene.lab.nodes[HOLDERS[0]]
        download = first.start_pull(scene.reference, PULL_TIMEOUT_S)
        wait_until(f"{first.name} has begun", lambda: first.has_file(scene.image.config.digest), timeout_s=20)
        pull = scene.start_pull()
        wait_until(f"{first.name} sends what it has", partial(_shares, first), timeout_s=20)
        happens(first, download)
        return pull.outcome()

    return Row(name, act, holders=0, from_upstream=from_upstream, registry_megabit_per_s=_SLOW_MEGABIT_PER_S)


def _refused(status: int, path: str, kind: str = "status") -> Callable[[Scene], Outcome]:
    """Two nodes pull the same image. The registry refuses the one that downloads it for both (see `refusing`)."""

    def act(scene: Scene) -> Outcome:
        first = scene.lab.nodes[HOLDERS[0]]
        with scene.lab.upstream.refusing(first.namespace, status, path, kind):
            first.start_pull(scene.reference, PULL_TIMEOUT_S)
            time.sleep(_HEAD_START_S)
            return scene.pull()

    return act


def _shares(node: Node) -> bool:
    return bool(node.rykte.api("status")["sharing"]["children"])


def _restart(node: Node) -> None:
    node.rykte.kill()
    node.rykte.start()


def _upstream_down(scene: Scene) -> Outcome:
    """The pull is by tag, which the cluster resolves when checks have proved the outage."""
    scene.lab.upstream.process.stop()
    return scene.pull()


def _upstream_down_one_stalls(scene: Scene) -> Outcome:
    """In an outage, a silent holder gets more time, but not while a good one has the layer."""
    scene.spoil("stall", MIDDLE)
    scene.stop_upstream()
    return scene.pull()


ROWS = (
    Row("no-fault", lambda scene: scene.pull(), important=True),
    Row("peer-killed-before", _killed_before),
    Row("peer-killed-in-the-middle", _at(MIDDLE, _kill), important=True),
    Row("peer-killed-near-the-end", _at(_NEAR_THE_END, _kill)),
    Row("reset", _spoilt("reset", MIDDLE)),
    Row("stall", _spoilt("stall", MIDDLE), important=True),
    Row("trickle", _spoilt("trickle", MIDDLE)),
    Row("slow-link", _slow_link, limit_s=_ONE_STALL_S),
    Row(
        "slow-link-only-holder",
        _slow_only_holder,
        holders=1,
        important=True,
        layers=(400_000,) * 5,
        registry_megabit_per_s=_CRAWLING_MEGABIT_PER_S,
    ),
    Row("short-body", _spoilt("end", MIDDLE)),
    Row("short-body-only-holder", _spoilt("end", MIDDLE), holders=1, from_upstream=True, important=True),
    Row("no-body-closed", _spoilt("end")),
    Row("no-body-reset", _spoilt("reset")),
    Row("no-body-stalled", _spoilt("stall"), limit_s=_ONE_STALL_S),
    Row("no-body-closed-only-holder", _spoilt("end"), holders=1, from_upstream=True, important=True),
    Row("no-body-reset-only-holder", _spoilt("reset"), holders=1, from_upstream=True),
    Row("no-body-stalled-only-holder", _spoilt("stall"), holders=1, from_upstream=True, limit_s=_PROMISED_S),
    Row(
        "no-body-stalled-no-deadline",
        _spoilt("stall"),
        holders=1,
        from_upstream=True,
        limit_s=_ALL_STALL_S,
        options=_NO_DEADLINE,
    ),
    Row("1000-bytes-only-holder", _spoilt("end", 1000), holders=1, from_upstream=True),
    Row("large-packets-lost", _large_packets_lost, from_upstream=True, layers=_MANY_LAYERS, limit_s=_PROMISED_S),
    # The deadline would hide a mirror that waits for the same holders again for each layer.
    Row(
        "large-packets-lost-no-deadline",
        _large_packets_lost,
        from_upstream=True,
        layers=_MANY_LAYERS,
        limit_s=_ALL_STALL_S,
        options=_NO_DEADLINE,
    ),
    Row("files-deleted", _files_deleted),
    Row("files-deleted-only-holder", _files_deleted, holders=1, from_upstream=True, important=True),
    Row("long-body", _spoilt("longer")),
    Row("wrong-manifest", _document("flip", 20, "manifest"), important=True),
    Row("wrong-config", _document("flip", 20, "config")),
    Row("wrong-layer-on-the-wire", _lying_peer, retry=True, important=True),
    Row("wrong-layer-first-serve", _on_disk(_rot, restart=True), retry=True),
    Row("wrong-layer-later", _on_disk(_rot), retry=True),
    Row("clock-behind-at-the-start", _clock_behind, retry=True),
    Row("length-too-large", _spoilt("length", 1000)),
    Row("length-too-small", _spoilt("length", -1000)),
    Row("wrong-digest-header", _spoilt("digest", method="HEAD")),
    Row("range-ignored", _range_ignored),
    Row("slow-accept", _spoilt("wait", 4)),
    Row("slow-accept-of-probes", _spoilt("wait", 4, method="HEAD")),
    Row("syn-swallowed", _syn_swallowed, important=True),
    Row(
        "port-blocked-only-holder",
        _syn_swallowed,
        holders=1,
        from_upstream=True,
        important=True,
        layers=_MANY_LAYERS,
        limit_s=_HARDLY_LONGER_S,
    ),
    Row("partitioned", _at(MIDDLE, _cut), important=True),
    Row("link-cut", _at(MIDDLE, _unplug)),
    Row("disk-error", _disk_error, important=True),
    Row("layer-truncated", _on_disk(_truncate), important=True),
    Row("deleted-while-served", _deleted_while_served),
    Row("own-mirror-killed", _own_mirror(_own_killed), from_upstream=True, important=True),
    Row("own-mirror-restarted", _own_mirror(_own_restarted), from_upstream=True),
    Row("own-mirror-terminated", _own_mirror(_own_terminated), from_upstream=True),
    Row("containerd-restarted", _containerd_restarted),
    Row("false-positives", _spoilt("status", 404, method="HEAD", path="/"), holders=1, from_upstream=True),
    Row("only-holder-busy", _spoilt("status", 503, method="HEAD", path="/"), holders=1, from_upstream=True),
    Row("only-holder-suspected", _suspected, holders=1),
    Row("only-holder-resting", _resting, holders=1),
    Row("upstream-down", _upstream_down),
    Row("upstream-down-one-stalls", _upstream_down_one_stalls, limit_s=_ONE_STALL_S),
    Row("registry-with-own-directory", _own_directory),
    _sharing("sharing", lambda _node, _pull: None, from_upstream=False),
    _sharing("sharing-cancelled", lambda _node, pull: pull.cancel()),
    _sharing("sharing-containerd-killed", lambda node, _pull: node.containerd.process.kill()),
    _sharing("sharing-mirror-killed", lambda node, _pull: _kill(node)),
    _sharing("sharing-mirror-restarted", lambda node, _pull: _restart(node)),
    Row("sharing-unauthorized", _refused(401, "/blobs/"), holders=0, from_upstream=True, limit_s=4.0),
    # many registries serve blobs from a host of their own; here the first node can't reach that host
    Row("sharing-unreachable", _refused(60, "/blobs/", "wait"), holders=0, from_upstream=True, limit_s=8.0),
    Row("sharing-rate-limited", _refused(429, "/manifests/"), holders=0, from_upstream=True, limit_s=4.0),
    _sharing("sharing-cut", lambda node, _pull: _cut(node)),
)
