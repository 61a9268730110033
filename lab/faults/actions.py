"""The ways in which the fault matrix breaks a pull. `rows.py` says which result each of them must have.

Each node runs a containerd and a *mirror* (Rykte). Up to two nodes, the *holders*, have an image, and a third, the
*puller*, pulls it. A `Trial` has set all this up. This module has three sorts of functions:

- An *action* takes a `Trial`, causes a fault, pulls the image, and returns the outcome: `large_packets_are_lost`.
- A function that returns an `Action` builds one from its arguments: `slow_holder(megabit_per_s=8)`.
- An *event* does one thing to a node or a file, and is such an argument: `while_holder_sends(kill_mirror)`.

Strings such as "flip" (invert one byte) or "end" (close the connection) are the kinds of faults that
`lab/nodes/interceptor.py` can put into a response. The number after a kind is usually the offset in the body.
"""

import time
from collections.abc import Callable
from pathlib import Path

from lab.faults.trial import HOLDERS, LAYER_BYTES, MID_LAYER_OFFSET, PULL_TIMEOUT_S, Trial
from lab.nodes import clock_behind
from lab.nodes.cri import Call, Outcome
from lab.nodes.node import Node
from lab.nodes.rykte import GOSSIP_PORT, PYTHON, REGISTRY_PORT
from lab.waiting import wait_until, wait_until_equal

Action = Callable[[Trial], Outcome]

#: Less than five minutes, since mirrors whose clocks differ by more refuse each other's requests.
_CLOCK_BEHIND_S = 240
#: Seconds between the starts of two pulls. The registry refuses the first one, which must not have failed yet when the
#: second one starts.
_HEAD_START_S = 0.1
#: An offset that even a manifest or a config has.
_OFFSET_IN_SMALL_BLOB = 20


# -- a holder sends a bad response ----------------------------------------------


def bad_response(kind: str, value: float = 0, *, method: str = "GET", path: str = "") -> Action:
    """The holder that is first asked for `path` (default: the layer) responds with a fault of this kind."""

    def action(trial: Trial) -> Outcome:
        trial.break_first_asked_holder(kind, value, method=method, path=path)
        return trial.pull()

    return action


def wrong_byte_in_manifest(trial: Trial) -> Outcome:
    trial.stop_registry()  # a working registry sends the manifest itself
    trial.break_first_asked_holder("flip", _OFFSET_IN_SMALL_BLOB, path=trial.image.manifest.digest)
    return trial.pull()


def wrong_byte_in_config(trial: Trial) -> Outcome:
    trial.break_first_asked_holder("flip", _OFFSET_IN_SMALL_BLOB, path=trial.image.config.digest)
    return trial.pull()


def wrong_byte_in_layer(trial: Trial) -> Outcome:
    holder = trial.holders[0]
    trial.make_puller_choose(holder)
    trial.break_holder(holder, "flip", MID_LAYER_OFFSET)
    return trial.pull()


def range_is_ignored(trial: Trial) -> Outcome:
    """One holder's body ends early. The other holder is asked for the rest, but sends the whole layer."""
    trial.break_all_holders("end", MID_LAYER_OFFSET, kind_of_others="range")
    return trial.pull()


def holder_has_just_failed(trial: Trial) -> Outcome:
    """The only holder has just failed a request, and works again. The puller must give it another chance."""
    holder = trial.holders[0]
    trial.break_holder(holder, "status", 500, method="HEAD", path="/")
    # The puller's mirror asks the holder and gets the 500. It responds with 404, as always when no peer can help.
    assert trial.puller.rykte.status_of(f"{trial.repository}/manifests/{trial.image.digest}") == 404

    trial.repair_holder(holder)
    return trial.pull()


# -- a holder, or the way to it, fails --------------------------------------------


def while_holder_sends(event: Callable[[Node], None], *, after_bytes: int = MID_LAYER_OFFSET) -> Action:
    """The event happens to the holder that serves the layer, when it has sent this much."""
    return lambda trial: trial.pull_with_interruption(event, after_bytes=after_bytes)


def kill_mirror(node: Node) -> None:
    node.rykte.process.kill()


def drop_all_packets(node: Node) -> None:
    """The node falls silent, and neither side gets an error."""
    node.namespace.cut()


def unplug(node: Node) -> None:
    """The node's link goes down, which its own programs notice."""
    node.namespace.unplug()


def holder_is_killed_before_the_pull(trial: Trial) -> Outcome:
    kill_mirror(trial.holders[0])
    return trial.pull()


def holders_containerd_restarts(trial: Trial) -> Outcome:
    def restart_containerd(holder: Node) -> None:
        holder.containerd.process.kill()
        trial.lab.start_containerds(holder.name)

    return trial.pull_with_interruption(restart_containerd, after_bytes=MID_LAYER_OFFSET)


def holder_accepts_no_connection(trial: Trial) -> Outcome:
    """A firewall drops the first packet of each new connection to a holder's mirror, so connecting hangs."""
    namespace = trial.holders[0].namespace
    # The trial redirects the mirror's port to the interceptor's, where the rule below would not match. Undo that first.
    namespace.restore_connectivity()
    namespace.drop_incoming("tcp", REGISTRY_PORT, "--syn")
    return trial.pull()


def large_packets_are_lost(trial: Trial) -> Outcome:
    """The holders respond to HEAD, but bodies don't arrive, because the MTU is too high somewhere between the nodes."""
    for holder in trial.holders:
        trial.puller.namespace.drop_large_packets_from(holder.namespace.address)
    return trial.pull()


def slow_holder(megabit_per_s: int) -> Action:
    """The holder that the puller chooses sends at this rate."""

    def action(trial: Trial) -> Outcome:
        holder = trial.holders[0]
        trial.make_puller_choose(holder)
        holder.namespace.slow_down(megabit_per_s)
        return trial.pull()

    return action


def holder_is_suspected(trial: Trial) -> Outcome:
    """Gossip does not reach the holder, so the puller suspects that it is dead. Its registry port still works."""
    holder = trial.holders[0]

    def state_of_holder() -> str | None:
        members = trial.puller.rykte.api("members")["members"]
        return next((member["state"] for member in members if member["node"] == holder.name), None)

    for protocol in ("udp", "tcp"):
        holder.namespace.drop_incoming(protocol, GOSSIP_PORT)
    wait_until_equal(f"the state of {holder.name} at the puller", state_of_holder, "suspect", timeout_s=20)
    return trial.pull()


# -- a holder's disk fails --------------------------------------------------------


def damaged_layer(damage: Callable[[Path], None], *, then_restart_mirror: bool = False) -> Action:
    """The layer's file is damaged on the holder that serves it."""

    def action(trial: Trial) -> Outcome:
        holder = trial.holders[0]
        trial.make_puller_choose(holder)
        file = holder.containerd.blob(trial.layer)
        file.chmod(0o644)
        damage(file)

        if then_restart_mirror:
            trial.restart_mirror(holder)
        return trial.pull()

    return action


def cut_in_half(file: Path) -> None:
    with file.open("r+b") as opened:
        opened.truncate(LAYER_BYTES // 2)


def flip_a_byte(file: Path) -> None:
    with file.open("r+b") as opened:
        opened.seek(MID_LAYER_OFFSET)
        (byte,) = opened.read(1)
        opened.seek(MID_LAYER_OFFSET)
        opened.write(bytes([byte ^ 0xFF]))


def layer_is_unreadable(trial: Trial) -> Outcome:
    holder = trial.holders[0]
    trial.make_puller_choose(holder)
    trial.break_disk(holder, good_bytes=MID_LAYER_OFFSET, how="unreadable")
    return trial.pull()


def layer_is_deleted_while_served(trial: Trial) -> Outcome:
    def delete_layer(holder: Node) -> None:
        holder.containerd.blob(trial.layer).unlink()

    return trial.pull_with_interruption(delete_layer, after_bytes=MID_LAYER_OFFSET)


def all_files_are_deleted(trial: Trial) -> Outcome:
    """The holder's containerd still lists content whose files are deleted."""
    holder = trial.holders[0]
    trial.make_puller_choose(holder)
    for file in (holder.containerd.content / "blobs").glob("*/*"):
        file.unlink()
    holder.containerd.process.stop()
    trial.lab.start_containerds(holder.name)
    return trial.pull()


def holder_starts_with_wrong_clock(trial: Trial) -> Outcome:
    """A power failure has damaged the holder's layer, and its mirror starts with a clock that is behind.

    A holder checks a blob's digest while it first sends the blob, so some wrong bytes may reach the puller. In spite of
    its clock, the holder must then count the layer as damaged.
    """
    holder = trial.holders[0]
    trial.make_puller_choose(holder)
    with_wrong_clock = (str(PYTHON), "-P", clock_behind.__file__, str(_CLOCK_BEHIND_S))
    trial.restart_mirror(holder, *with_wrong_clock)
    trial.break_disk(holder, good_bytes=MID_LAYER_OFFSET, how="wrong")

    outcome = trial.pull()

    # Earlier rows have damaged other blobs, so their number says nothing.
    def has_logged_damage() -> bool:
        lines = holder.rykte.process.log.read_text().splitlines()
        return any("content is damaged" in line and trial.layer in line for line in lines)

    wait_until(f"{holder.name} counts the layer as damaged", has_logged_damage)
    holder.rykte.process.stop()  # the next row needs the right clock
    return outcome


# -- something happens on the puller itself ---------------------------------------


def own_mirror_is_killed(trial: Trial) -> Outcome:
    return trial.pull_with_interruption(lambda _holder: kill_mirror(trial.puller), after_bytes=MID_LAYER_OFFSET)


def own_mirror_is_terminated(trial: Trial) -> Outcome:
    return trial.pull_with_interruption(
        lambda _holder: trial.puller.rykte.process.terminate(), after_bytes=MID_LAYER_OFFSET
    )


def own_mirror_restarts(trial: Trial) -> Outcome:
    def restart_own_mirror(_holder: Node) -> None:
        kill_mirror(trial.puller)
        trial.lab.start_mirrors(trial.puller.name)

    return trial.pull_with_interruption(restart_own_mirror, after_bytes=MID_LAYER_OFFSET)


def registry_has_own_directory(trial: Trial) -> Outcome:
    """`rykte mirror add` runs for all registries, while the image's registry has a hosts.toml of its own."""
    trial.lab.bypass_mirrors(trial.puller.name)
    trial.puller.rykte.add_to_containerd("_default")
    return trial.pull()


# -- the registry is down ---------------------------------------------------------


def registry_is_down(trial: Trial) -> Outcome:
    """The pull is by tag. The mirrors resolve a tag among themselves once they are sure that the registry is down."""
    trial.lab.stop_upstream()
    return trial.pull()


def registry_is_down_and_holder_stalls(trial: Trial) -> Outcome:
    """Without a registry to fall back on, a mirror is more patient with a silent holder. Here it has a better one."""
    trial.break_first_asked_holder("stall", MID_LAYER_OFFSET)
    trial.stop_registry()
    return trial.pull()


# -- nobody has the image yet -----------------------------------------------------
# One node, the *downloader*, gets the image from the registry. Its mirror passes the bytes on to other nodes while they
# arrive, and calls those nodes its *children*. The puller becomes such a child.


def while_downloader_shares(event: Callable[[Node, Call], None]) -> Action:
    """`event` is called with the downloader and its pull, as soon as the puller copies from it."""

    def action(trial: Trial) -> Outcome:
        downloader = trial.lab.nodes[HOLDERS[0]]
        download = downloader.start_pull(trial.reference, PULL_TIMEOUT_S)
        config_digest = trial.image.config.digest
        wait_until(f"{downloader.name} has the config", lambda: downloader.has_file(config_digest), timeout_s=20)

        pull = trial.start_pull()
        wait_until(
            f"{downloader.name} shares its download with a child",
            lambda: downloader.rykte.api("status")["sharing"],
            satisfies=lambda sharing: sharing["children"],
            timeout_s=20,
        )

        event(downloader, download)
        return pull.outcome()

    return action


def kill_and_restart_mirror(node: Node) -> None:
    node.rykte.kill()
    node.rykte.start()


def registry_refuses_downloader(*, status: int, path: str) -> Action:
    """The registry responds with this status to the downloader's requests for `path`, but works for the puller."""

    def action(trial: Trial) -> Outcome:
        downloader = trial.lab.nodes[HOLDERS[0]]
        with trial.lab.upstream.refusing_requests(downloader.namespace, status=status, path=path):
            return _pull_shortly_after(downloader, trial)

    return action


def registry_delays_downloader(*, delay_s: int, path: str) -> Action:
    """The registry responds this late to the downloader's requests for `path`, but at once to the puller."""

    def action(trial: Trial) -> Outcome:
        downloader = trial.lab.nodes[HOLDERS[0]]
        with trial.lab.upstream.delaying_responses(downloader.namespace, delay_s=delay_s, path=path):
            return _pull_shortly_after(downloader, trial)

    return action


def _pull_shortly_after(downloader: Node, trial: Trial) -> Outcome:
    downloader.start_pull(trial.reference, PULL_TIMEOUT_S)
    time.sleep(_HEAD_START_S)
    return trial.pull()
