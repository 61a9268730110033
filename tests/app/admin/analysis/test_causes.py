"""The cause of a slow or failed pull. `tests/simulation/test_seeing.py` has the causes that come from real mirrors."""

import re
from collections.abc import Sequence
from pathlib import Path

import pytest
from msgspec.structs import replace

from app.admin.analysis.causes import cause_of
from app.admin.analysis.rollouts import describe_rollout
from app.admin.documents import CauseKind, Failover, PartInfo, PullInfo, SegmentInfo
from lab.fakes.admin import MB, fake_pull


def _pull(
    *layers: list[SegmentInfo],
    node: str = "n1",
    resolving_s: float = 0,
    unpacking_s: float | None = None,
    failovers: Sequence[Failover] = (),
) -> PullInfo:
    part = PartInfo("", "layer", 0, 0, "complete", requested_s=0, latest_failovers=list(failovers))
    parts = [replace(part, wait_s=each[0].began_s, segments=each) for each in layers]
    seconds = max(each[-1].ended_s for each in layers)
    took_s = resolving_s + seconds + (unpacking_s or 0)
    times = {"resolving_s": resolving_s, "unpacking_s": unpacking_s, "took_s": took_s}
    return replace(fake_pull(node, "app", 1), began_at=100, seconds=seconds, parts=parts, **times)


def _sent(peers: str, began_s: float, ended_s: float, megabytes: int) -> SegmentInfo:
    return SegmentInfo("peers", began_s, ended_s, megabytes * MB, peers.split())


def _said(pull: PullInfo, others: Sequence[PullInfo]) -> str:
    """Return the kind and all texts of the pull's cause, in one line."""
    found = cause_of(pull, others)
    return " ".join([f"{found.kind}: {found.headline}.", *found.evidence, found.hint or ""]).strip()


_CAUSES = {
    "unpacking": (
        _pull([_sent("n2", 0, 4, 8)], unpacking_s=13),
        "unpacking",
        ["Unpacking took 13.0s of 17.0s, after the last byte had arrived."],
    ),
    "tag": (_pull([_sent("n2", 0, 4, 8)], resolving_s=9), "tag", ["Resolving the tag took 9.0s of 13.0s."]),
    "waiting": (
        _pull([_sent("n2", 7, 8, 8)]),
        "waiting",
        ["No data arrived for 7.0s of 8.0s.", "The longest wait was for a layer from n2."],
    ),
    "one slow sender": (
        _pull([_sent("n2", 0, 1, 40)], [_sent("n3", 0, 20, 20)]),
        "peers",
        [
            "The download from peers took 20.0s of 20.0s.",
            "n1 received 60.0 MB at 3.0 MB/s from n2, n3.",
            "The slowest sender was n3, with 20.0 MB at 1.0 MB/s.",
        ],
    ),
    "a dead holder that is tried again": (
        _pull(
            [_sent("n2 n3 n4", 0, 4, 20), _sent("n2", 6, 10, 30), _sent("n2", 12, 20, 34)],
            failovers=[Failover("n3", 4, "closed"), Failover("n3", 11, "refused")],
        ),
        "failover",
        [
            "The transfer from n3 to n1 broke off after 4.0s.",
            "Then n2 sent 64.0 MB of that layer in 16.0s.",
            "For 4.0s of that time, no data arrived.",
        ],
    ),
    "a silent holder": (
        _pull([_sent("n2", 6.1, 8, 8)], failovers=[Failover("n3", 6, "timeout")]),
        "failover",
        ["n1 received no response from n3 after 6.0s.", "Then n2 sent 8.0 MB of that layer in 2.0s."],
    ),
    "a failover that costs nothing": (
        _pull([_sent("n2", 0, 10, 8)], failovers=[Failover("n3", 0, "refused")]),
        "peers",
        [
            "The download from peers took 10.0s of 10.0s.",
            "n1 received 8.0 MB at 800.0 kB/s from n2.",
            "n1 could not connect to n3 after 0ms.",
            "Then n2 sent 8.0 MB of that layer in 10.0s.",
        ],
    ),
    "a failover before a long unpacking": (
        _pull([_sent("n3", 0, 1, 20), _sent("n2", 1, 4, 3)], unpacking_s=40, failovers=[Failover("n3", 1, "stalled")]),
        "unpacking",
        [
            "Unpacking took 40.0s of 44.0s, after the last byte had arrived.",
            "The transfer from n3 to n1 stalled after 1.0s.",
            "Then n2 sent 3.0 MB of that layer in 3.0s.",
        ],
    ),
}


@pytest.mark.parametrize(("pull", "kind", "evidence"), _CAUSES.values(), ids=_CAUSES)
def test_the_largest_cause_comes_first(pull: PullInfo, kind: str, evidence: list[str]) -> None:
    """Layers that arrive at the same time count once. A failover is named even if it has cost little."""
    found = cause_of(pull, [])
    assert (found.kind, found.evidence) == (kind, evidence)


def test_the_docs_list_each_kind() -> None:
    """Users can look up every kind that the API returns."""
    text = (Path(__file__).parents[4] / "docs/how-to/watch.md").read_text()
    table = text.partition("| `kind` | Meaning |")[2].partition("\n\n")[0]
    assert set(re.findall(r"`(\w+)`", table)) == set(CauseKind)


@pytest.mark.parametrize(("began_at", "is_named"), [(99, True), (80, False)])
def test_a_sender_that_was_pulling_too(began_at: float, is_named: bool) -> None:
    """The registry's speed is named only if the sender was downloading during the wait."""
    root = replace(_pull([SegmentInfo("registry", 0, 8, 16 * MB)], node="n2"), began_at=began_at)
    assert ("The registry sent 16.0 MB at 2.0 MB/s to n2" in _said(_pull([_sent("n2", 7, 8, 16)]), [root])) == is_named


def test_no_cause_without_the_beginning() -> None:
    """Nothing is guessed about a pull that the mirror has seen only in part."""
    assert cause_of(replace(_pull([_sent("n2", 0, 4, 8)]), took_s=None), []) is None


def test_a_failed_pull() -> None:
    """A sender that was delivering is not blamed: the node's disk may be full."""
    pull = _pull([_sent("n2", 0, 4, 400)])
    part = replace(pull.parts[0], state="failed", source="peers", peers=["n2"])
    said = _said(replace(pull, state="failed", parts=[part]), [])
    assert said.startswith("failed: The pull failed or was cancelled. containerd stopped at")
    assert "full disk" in said


@pytest.mark.parametrize(("state", "is_whole"), [("complete", True), ("failed", False)])
def test_a_pull_that_ends_at_its_index(state: str, is_whole: bool) -> None:
    """If the whole index has arrived, the platform is suspected, and neither the transfer nor the disk."""
    pull = _pull([SegmentInfo("registry", 0, 0.2, 304)])
    index = replace(pull.parts[0], kind="manifest", state=state, size=304, received=304 if is_whole else 100)
    said = _said(replace(pull, state="failed", parts=[index]), [])
    assert ("may lack this node's platform" in said) == is_whole
    assert ("transfer" in said or "disk" in said) != is_whole


def test_the_first_cause_comes_before_a_fallback() -> None:
    """A fallback does not hide the failover that has led to it."""
    pull = _pull([_sent("n2", 0, 2, 4), SegmentInfo("registry", 9, 10, MB)], failovers=[Failover("n2", 2, "closed")])
    said = _said(replace(pull, parts=[replace(pull.parts[0], fallback_reason="deadline")]), [])
    assert said.startswith("deadline: ")
    assert said.index("The transfer from n2 to n1 broke off after 2.0s") < said.index("n1 fell back to the registry")


def test_a_wait_after_the_fallback() -> None:
    """The time until the registry's first bytes does not count against the peers."""
    pull = _pull([_sent("n2", 0, 2, 4), SegmentInfo("registry", 9, 10, MB)])
    found = cause_of(replace(pull, parts=[replace(pull.parts[0], fallback_reason="deadline", fell_back_s=3)]), [])
    assert found.evidence == [
        "n1 fell back to the registry after 3.0s (--max-slowdown).",
        "Until then, it had received 4.0 MB from n2.",
        "No data had arrived for the last 1.0s.",
        "The registry sent 1.0 MB at 142.9 kB/s to n1.",
    ]


@pytest.mark.parametrize(
    ("peers_until_s", "shares_slots", "speed"), [(1, False, "1.0"), (8, False, "4.5"), (1, True, "9.0")]
)
def test_a_wait_for_a_download_slot(peers_until_s: float, shares_slots: bool, speed: str) -> None:
    """The registry's time counts from the fallback, but not while peers or other pulls may have had the slots."""
    pull = _pull([SegmentInfo("registry", 9, 10, 9 * MB)], [_sent("n2", 0, peers_until_s, 1)])
    late = replace(pull.parts[0], fallback_reason="deadline", fell_back_s=1)
    pull = replace(pull, parts=[late, pull.parts[1]], shares_slots=shares_slots)
    assert f"The registry sent 9.0 MB at {speed} MB/s" in _said(pull, [replace(pull, id="other", digest="other")])


@pytest.mark.parametrize(("seconds", "is_blamed"), [(1, True), (10, False)])
def test_a_root_without_its_first_piece(seconds: float, is_blamed: bool) -> None:
    """It is named only if the registry has served its successor at the usual speed."""
    earlier = replace(_pull([SegmentInfo("registry", 0, 1, 8 * MB)]), began_at=50)
    pull = _pull([SegmentInfo("registry", 15, 15 + seconds, 8 * MB)], failovers=[Failover("n2", 15, "replaced")])
    waiting = PartInfo("", "layer", 8 * MB, 0, "waiting", "registry", fallback_reason="first", fell_back_s=0)
    root = replace(pull, node="n2", state="running", parts=[waiting])
    said = _said(pull, [earlier, root])
    assert ("stopped waiting" in said, "registry" in said) == (is_blamed, True)


def test_a_registry_that_is_slow_for_one_node() -> None:
    """It is not said to have become slower if another node gets its usual speed."""
    fast, slow = (
        _pull([SegmentInfo("registry", 0, 1, 8 * MB)], node="n2"),
        _pull([SegmentInfo("registry", 0, 8, 8 * MB)]),
    )
    earlier = replace(fast, began_at=50)
    alone, beside = cause_of(slow, [earlier]), cause_of(slow, [earlier, fast])
    assert (alone.kind, alone.evidence[-1]) == ("slow_registry", "In earlier pulls, the registry sent 8.0 MB/s.")
    assert (beside.kind, beside.evidence[-1]) == ("registry", "Meanwhile, the registry sent 8.0 MB/s to n2.")


def test_a_node_that_was_fast_before_the_registry_slowed_down() -> None:
    """Its speed does not make the later node look slow."""
    fast = _pull([SegmentInfo("registry", 0, 1, 8 * MB)], node="n2")
    slow = _pull([SegmentInfo("registry", 2, 10, 8 * MB)])
    assert cause_of(slow, [replace(fast, began_at=50), fast]).kind == "slow_registry"


def test_nodes_that_share_the_uplink() -> None:
    """The registry is not called slower if its downloads together have the usual speed."""
    first, *others = (_pull([SegmentInfo("registry", 0, 4, 8 * MB)], node=f"n{number}") for number in range(4))
    found = cause_of(first, [replace(_pull([SegmentInfo("registry", 0, 1, 8 * MB)]), began_at=50), *others])
    assert (found.kind, found.evidence[-1]) == ("registry", "Meanwhile, it sent 8.0 MB/s to 4 nodes together.")


@pytest.mark.parametrize(("sent", "reason"), [(0, "blocked by a firewall"), (MB, "refuse the blob, or the network")])
def test_a_blob_that_the_registry_does_not_send(sent: int, reason: str) -> None:
    """Its storage is suspected only if it has sent no other blob."""
    part = PartInfo("", "layer", 0, 0, "failed", "registry")
    pull = replace(_pull([_sent("n2", 0, 1, 1)]), state="failed", parts=[part, replace(part, from_registry=sent)])
    assert reason in _said(pull, [])
    assert " took " not in _said(pull, [])


def test_a_containerd_that_does_not_read() -> None:
    """Its senders are not called slow."""
    said = _said(replace(_pull([_sent("n2", 0, 11, 20)]), unread_s=8), [])
    assert said.startswith("containerd: containerd on n1 stopped reading. For 8.0s of 11.0s")


@pytest.mark.parametrize(("megabytes", "has_stalled"), [(20, True), (2, False)])
def test_a_registry_that_stalls(megabytes: int, has_stalled: bool) -> None:
    """A node that was fast afterwards proves nothing. The gaps between the pieces of a slow download are no stall."""
    pull = _pull([SegmentInfo("registry", 0, 15, megabytes * MB, gap=(10, 2))])
    said = _said(pull, [_pull([SegmentInfo("registry", 13, 14, 8 * MB)], node="n2")])
    assert ("stalled for 10.0s" in said, "to n2" in said) == (has_stalled, not has_stalled)


def test_a_download_that_stalls_on_one_node() -> None:
    """The registry is not called slower if it has served another node during the stall."""
    stalled = _pull([SegmentInfo("registry", 0, 15, 20 * MB, gap=(10, 2))])
    fast = _pull([SegmentInfo("registry", 8, 9, 8 * MB)], node="n2")
    found = cause_of(stalled, [replace(fast, began_at=50), fast])
    assert (found.kind, found.hint) == ("registry", "Check the network between the registry and n1.")


@pytest.mark.parametrize(("second", "is_named"), [(_sent("n3", 10, 20, 10), True), (_sent("n3", 10, 12, 16), False)])
def test_a_node_for_which_all_senders_are_slow(second: SegmentInfo, is_named: bool) -> None:
    """One fast sender clears the node."""
    said = _said(_pull([_sent("n2", 0, 10, 10), second]), [_pull([_sent("n2", 0, 2, 20)], node="n3")])
    assert (said.startswith("slow_node: All senders were slow for n1")) == is_named


@pytest.mark.parametrize(("ended_s", "is_named"), [(20, True), (11, False)])
def test_a_slow_node_that_pulls_alone(ended_s: float, is_named: bool) -> None:
    """It is compared with earlier pulls of the image, and the registry is not said to have become slower."""
    pull = _pull([_sent("n2", 0, 10, 10), SegmentInfo("registry", 10, ended_s, 10 * MB)])
    pull = replace(pull, fell_back=True, parts=[replace(pull.parts[0], fallback_reason="deadline")])
    earlier = _pull([SegmentInfo("registry", 0, 2, 20 * MB)], node="n2"), _pull([_sent("n2", 0, 1, 20)], node="n3")
    said = _said(pull, [replace(each, began_at=50) for each in earlier])
    assert (said.startswith("slow_node: All senders were slow for n1"), "earlier pulls" in said) == (is_named, False)


@pytest.mark.parametrize("fell_back", [False, True])
def test_a_node_is_not_compared_with_itself(fell_back: bool) -> None:
    """Neither a short burst in its pull nor its own earlier pull shows that the senders are faster for other nodes."""
    pull = _pull([_sent("n2", 0, 10, 10), _sent("n3", 10, 20, 10), _sent("n4", 20, 20.9, 90)])
    pull = replace(pull, fell_back=fell_back)
    earlier = replace(_pull([_sent("n2", 0, 1, 110)]), id="earlier", began_at=50)
    assert cause_of(pull, [earlier, pull]).kind == "peers"


@pytest.mark.parametrize(("node", "layers", "is_named"), [("n1", 3, True), ("n1", 2, False), ("n2", 3, False)])
def test_a_pull_behind_another(node: str, layers: int, is_named: bool) -> None:
    """The time before the first request does not count against the registry if the node had no free download slot."""
    large = _pull([_sent("n3", 1, 12, 50)], node=node)
    parts = [replace(large.parts[0], requested_s=1)] * layers
    large = replace(large, id="other", image="model:v1", began_at=88, parts=parts)
    small = _pull([_sent("n2", 0, 1, 2)], resolving_s=10)
    assert "slots" not in _said(small, [large]), "before containerd 2.1, each pull has its own"
    said = _said(replace(small, shares_slots=True), [large])
    assert ("n1 was downloading model:v1" in said, "registry" in said) == (is_named, not is_named)


def test_a_containerd_that_restarts() -> None:
    """The pause after its own download is no wait for the peer that sends the rest."""
    said = _said(_pull([SegmentInfo("registry", 0, 4, 10 * MB), _sent("n2", 14, 15, 20)]), [])
    assert said.endswith("when containerd's download from the registry stopped. See containerd's log on n1.")
    assert "n2" not in said


@pytest.mark.parametrize(("gap_s", "is_named"), [(10, True), (2, False)])
def test_a_download_from_a_peer_that_stands_still(gap_s: float, is_named: bool) -> None:
    """A long pause, as between two attempts, does not pass for the peer's speed."""
    said = _said(_pull([replace(_sent("n2", 0, 15, 60), gap=(gap_s, 2))]), [])
    assert ("stood still for 10.0s" in said, "MB/s" in said) == (is_named, not is_named)


def test_a_short_download_is_not_called_slow() -> None:
    """Its speed shows only how often the mirror polls."""
    short, earlier = (_pull([SegmentInfo("registry", 0, seconds, 8 * MB)]) for seconds in (0.4, 0.1))
    assert "earlier pulls" not in _said(short, [replace(earlier, began_at=50)])


def test_a_cancelled_pull_with_queued_layers() -> None:
    """The registry is not suspected of lacking a layer that has had no download slot."""
    queued = PartInfo("", "layer", 0, 0, "failed", "registry")
    parts = [queued, *[replace(queued, from_registry=MB, received=MB)] * 3]
    assert "lack" not in _said(replace(_pull([_sent("n2", 0, 1, 1)]), state="failed", parts=parts), [])


def test_an_image_that_is_not_unpacked() -> None:
    """A complete download does not pass for a pull that has worked."""
    assert "did not finish unpacking" in _said(
        replace(_pull([_sent("n2", 0, 1, 1)], unpacking_s=0), state="failed"), []
    )


def test_a_pull_that_is_cancelled_while_it_waits_for_peers() -> None:
    """The registry has had no time to send the layer, so it is not suspected."""
    part = PartInfo("", "layer", 0, 0, "failed", "registry", requested_s=0, fell_back_s=4)
    assert "registry" not in _said(replace(_pull([_sent("n2", 0, 4, 1)]), state="failed", parts=[part]), [])


def test_a_starved_mirror() -> None:
    """It blames no peer, and the nodes that copy from it don't either."""
    starved = replace(_pull([_sent("n2", 0, 9, 8)], failovers=[Failover("n2", 3, "stalled")]), starved_s=4)
    for said in _said(starved, []), _said(_pull([_sent("n1", 4, 9, 8)], node="n3"), [starved]):
        assert (said.count("The mirror on n1 was too busy"), "n2" in said) == (1, False)


def test_two_long_steps() -> None:
    """A step that explains only half of the time does not stand alone."""
    assert "No data arrived for 5.0s of 12.0s" in _said(_pull([_sent("n2", 5, 6, 8)], resolving_s=6), [])


def test_a_key_that_is_not_accepted() -> None:
    """Both nodes are named, since either may have the wrong one."""
    pull = _pull([_sent("n2", 5, 6, 1)], failovers=[Failover("n3", 5, "denied")])
    assert "n1 and n3 could not authenticate each other" in _said(pull, [])


@pytest.mark.parametrize(("began_at", "is_named"), [(99, True), (107.9, False), (200, False)])
def test_another_download_fills_the_uplink(began_at: float, is_named: bool) -> None:
    """A registry that looks slower is named together with what was downloaded meanwhile."""
    slow, fast = (_pull([SegmentInfo("registry", 0, seconds, 8 * MB)]) for seconds in (8, 1))
    rival = replace(slow, image="model:v1", digest="other", began_at=began_at, from_registry=50 * MB)
    assert ("also downloaded model:v1" in _said(slow, [replace(fast, began_at=50), rival])) == is_named


def test_a_pull_without_a_manifest() -> None:
    """Its index is no copy of the image, and nothing was unpacked."""
    pull = replace(_pull([_sent("n2", 0, 1, 1)], unpacking_s=2), state="failed", problem="resolved to an index")
    assert _said(pull, []) == "no_manifest: The pull failed before its first layer. The pull resolved to an index."
    rollout = describe_rollout([pull], [], ())
    assert (rollout.summary, rollout.cause) == ("n1 did not get the image.", cause_of(pull, []))


@pytest.mark.parametrize(
    ("layers", "has_hint"),
    [([(20, 80)], True), ([(20, 80), (2, 8)], True), ([(20, 80), (18, 72)], False), ([(20, 8)], False)],
)
def test_one_large_layer_from_the_registry(layers: list[tuple[float, int]], has_hint: bool) -> None:
    """If one large layer has decided the time, the root's pull and those that wait for it both point to chunks."""
    root = _pull(*([SegmentInfo("registry", 0, seconds, size * MB, [])] for seconds, size in layers), node="n2")
    child = _pull(*([_sent("n2", 0, seconds, size)] for seconds, size in layers))
    for pull in root, child:
        assert ("If the registry limits each connection" in _said(pull, [root, child])) is has_hint
