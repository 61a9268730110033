"""`rykte pulls`."""

import json
import time
from collections.abc import Callable, Iterator

import pytest
from msgspec.structs import replace

from app.admin.analysis.rollouts import describe_rollout, rollout_of
from app.admin.documents import Cause, CauseKind, Failover, PartInfo, PullInfo, PullList, SegmentInfo
from lab.fakes.admin import MB, FakeFleet, fake_pull
from tests.app.plugin.node_api import NodeApi, run, without_colours, words

_PARTS = [
    PartInfo("sha256:aaaaaaaaaaaa", "config", 900, 900, "present"),
    PartInfo(
        "sha256:bbbbbbbbbbbb", "layer", 40 * MB, 40 * MB, "complete", "peers", 40 * MB, 0, ["n2"], 0, None, None, 0.02
    ),
    PartInfo(
        *("sha256:cccccccccccc", "layer", 80 * MB, 20 * MB, "running", "registry", 5 * MB, 15 * MB, ["n2", "n3"], 2),
        *("peers_failed", "the nodes failed", 1.5, 4e6),
    ),
]
_RUNNING = PullInfo(
    *("1a2b3c4d", "n1", "docker.io/library/redis:7", "sha256:dd", "running", 990, 10, 120 * MB, 60 * MB),
    *(45 * MB, 15 * MB, 6e6, 9.2, True, "n3", _PARTS),
)
_DONE = replace(_RUNNING, id="5e6f7a8b", state="done", began_at=900, remaining_s=None, took_s=10)


def _pulls(running: list[PullInfo], finished: list[PullInfo]) -> PullList:
    return PullList("n1", 1000, running, len(running), finished, 0)


def test_list(node: NodeApi) -> None:
    """The running pulls have their progress, rate, source and remaining time. The finished ones follow."""
    node.answers(_pulls([_RUNNING], [_DONE]))
    result = run(node.url, "pulls")
    assert result.exit_code == 0
    assert words(result) == [
        "1 pull running on n1. --cluster shows all nodes.",
        "",
        "ID IMAGE DONE SIZE RATE FROM LEFT",
        "1a2b3c4d redis:7 50% 120.0 MB 6.0 MB/s registry 10s",
        "",
        "Finished, the latest first. `rykte pulls ID` shows where the time went.",
        "",
        "ID IMAGE RESULT SIZE TOOK UNPACKING SAVED AGO",
        "5e6f7a8b redis:7 done 120.0 MB 10.0s - 75% 1m 30s",
    ]


def test_progress_bar(node: NodeApi) -> None:
    """A terminal has a bar with a colour for each source. Long names fit into 80 columns, and so does an empty pull."""
    long = replace(_RUNNING, node="ip-10-0-12-34.eu-west-1.compute.internal", image=f"registry.example/{'a' * 60}:1")
    empty = replace(_RUNNING, size=0, received=0, from_peers=0, from_registry=0, bytes_per_s=0, parts=[])
    node.answers(_pulls([long, empty], [replace(long, state="failed"), replace(empty, state="done")]))
    text = run(node.url, "pulls", "--cluster", columns=80).stdout
    assert "\x1b[94m━━━━\x1b[0m\x1b[33m━━\x1b[0m\x1b[2m──────\x1b[0m" in text
    assert max(map(len, without_colours(text).splitlines())) <= 80


def test_one_pull(node: NodeApi) -> None:
    """With an ID, each layer has its source, wait and rate. The reason for the registry follows."""
    node.answers(_RUNNING)
    assert words(run(node.url, "pulls", "1a2b3c4d")) == [
        "image docker.io/library/redis:7",
        "digest sha256:dd",
        "node n1",
        "state running for 10.0s, 10s left",
        "received 60.0 MB of 120.0 MB, at 6.0 MB/s",
        "peers 45.0 MB",
        "registry 15.0 MB",
        "",
        "PART DIGEST SIZE STATE FROM 0s 10.0s WAIT RATE",
        "config aaaaaaaaaaaa 900 B present - - -",
        "layer bbbbbbbbbbbb 40.0 MB complete n2 20ms -",
        "layer cccccccccccc 80.0 MB 25% n2,n3,registry 1.5s 4.0 MB/s",
        "· waiting █ peers ▒ registry ░ unpacking",
        "",
        "1 layer fell back to the registry: the nodes failed.",
    ]


_CAUSE = Cause(CauseKind.PEERS, "That is why", ["It was seen. " * 7 + "Really."], "Check it.")


def _timed(node: str, began_at: float, source: str, seconds: float) -> PullInfo:
    """Return a pull that has 2 s for the tag, waits for 3 s, gets a layer, and unpacks it in 10 s."""
    counts = {"from_peers": 0, "from_registry": 0, f"from_{source}": 120 * MB}
    segments = [SegmentInfo(source, 3, seconds, 120 * MB)]
    layer = replace(_PARTS[1], size=120 * MB, requested_s=0, segments=segments, **counts)
    times = {"began_at": began_at, "resolving_s": 2, "seconds": seconds, "unpacking_s": 10, "took_s": seconds + 12}
    return replace(_DONE, id=f"of-{node}", node=node, parts=[layer], cause=_CAUSE, **times, **counts)


def test_the_time_axis(node: NodeApi) -> None:
    """Below the cause, the tag, the wait, the bytes, a failover and the unpacking have their places, in 80 columns."""
    pull = _timed("n1", 100, "peers", 18)
    node.answers(replace(pull, parts=[replace(pull.parts[0], latest_failovers=[Failover("n3", 7, "closed")])]))
    lines = without_colours(run(node.url, "pulls", "1a2b3c4d", columns=80).stdout).splitlines()
    start = next(each.index("0s") for each in lines if each.startswith("PART"))
    rows = [each[start : start + 30].rstrip() for each in lines if each.startswith(("tag", "layer", "unpacking"))]
    assert rows == ["▒▒", "  ···████x██████████", " " * 20 + "░" * 10]
    headline = lines.index("That is why")
    assert [each[:20] for each in lines[headline + 1 : headline + 4]] == [
        "  - It was seen. It ",
        "    seen. It was see",
        "  Hint: Check it.",
    ]
    assert lines[-1].endswith("x failover")
    assert max(map(len, lines)) <= 80


def test_rollout(node: NodeApi) -> None:
    """The pulls of the same image and time share an axis, the slowest first. A node's next pull is not part of it."""
    others = [_timed("earlier", 10, "peers", 8), _timed("later", 200, "peers", 8)]
    others.append(replace(_timed("n1", 135, "peers", 8), id="again"))
    others.append(replace(_timed("other", 100, "peers", 8), image="nginx:1"))
    pulls = [_timed("n1", 100, "registry", 8), _timed("n2", 105, "peers", 13), *others]
    rollout = describe_rollout(rollout_of("of-n1", pulls), pulls, ())
    assert "10.0s of 25.0s" in rollout.cause.evidence[0]
    node.answers(replace(rollout, cause=Cause(CauseKind.PEERS, "That is why", ["It was seen."])))
    assert words(run(node.url, "pulls", "0123abcd", "--rollout"))[:9] == [
        "2 pulls of redis:7.",
        "The registry sent 1.0 copies. The slowest pull is that of n2.",
        "",
        "That is why",
        "- It was seen.",
        "",
        "ID NODE 0s 30.0s TOOK REGISTRY STATE",
        "of-n2 n2 ·····██████████░░░░░░░░░░ 25.0s 0 B done",
        "of-n1 n1 ·····▒▒▒▒▒░░░░░░░░░░ 20.0s 120.0 MB done",
    ]
    assert run(node.url, "pulls", "--rollout").exit_code == 2


def test_the_latest_rollout_of_an_image(fleet: FakeFleet, api: str) -> None:
    """`IMAGE --rollout` shows the rollout that began last, also if it still runs, and only on other nodes."""
    for mirror in fleet.mirrors[1:]:
        mirror.state = replace(mirror.state, running=[fake_pull(mirror.name, "registry.example/shop/web:2.0", 0.01)])

    assert words(run(api, "pulls", "shop/web", "--rollout"))[0] == "2 pulls of registry.example/shop/web:2.0."
    assert words(run(api, "pulls", "web:1.9", "--rollout"))[0] == "3 pulls of registry.example/shop/web:1.9."
    assert "no recent pull of redis " in run(api, "pulls", "redis", "--rollout").stderr
    assert run(api, "pulls", "shop/web", "--rollout", "--watch").exit_code == 2


def test_a_rollout_that_a_silent_node_may_have(fleet: FakeFleet, api: str) -> None:
    """If no pull of the image is known, the error says that a node's report is missing."""
    fleet.mirrors[2].fault = "refuses"
    result = run(api, "pulls", "redis", "--rollout")
    assert (result.exit_code, "leaves out 1 node" in result.stderr) == (3, True)


def test_a_cache_is_named_beside_the_registry(fleet: FakeFleet, api: str) -> None:
    """The further hosts of the root's hosts.toml are possible senders, also in the cause of the nodes that waited."""
    root, child, _ = fleet.mirrors
    pull = replace(root.state.finished[0], other_hosts=["cache.example"])
    root.state = replace(root.state, finished=[pull])

    def said(*arguments: str) -> str:
        return " ".join(words(run(api, "pulls", *arguments)))

    assert "MB, from the registry or cache.example" in said(pull.id)
    assert "The registry or cache.example sent 1.0 copies." in said(pull.id, "--rollout")
    assert "- The registry or cache.example sent " in said(child.state.finished[0].id)


def test_pulls_of_other_nodes(fleet: FakeFleet, api: str) -> None:
    """`--cluster` lists the pulls of all nodes, and their IDs work without it. A silent node leads to exit code 3."""
    fleet.mirrors[2].fault = "refuses"
    result = run(api, "pulls", "--cluster")
    (pull_id,) = (line.split()[0] for line in words(result) if " node-1 " in line)
    assert (result.exit_code, "leaves out 1 node" in result.stdout) == (3, True)
    assert "have a gap" in " ".join(words(run(api, "pulls", pull_id, "--rollout")))
    assert "node node-1" in words(run(api, "pulls", pull_id))
    assert [run(api, "pulls", each).exit_code for each in ("00000000", "../status", "\udcff")] == [3, 2, 2]


def test_the_pulls_of_an_image(api: str, fleet: FakeFleet) -> None:
    """The end of a name finds the pulls of all nodes, with or without the tag. So does a digest."""
    digest = str(fleet.mirrors[0].state.finished[0].digest)
    for name in "web", "shop/web", "shop/web:1.9", "registry.example/shop/web", digest, f"shop/web:3@{digest}":
        assert len(json.loads(run(api, "pulls", name, "--json").stdout)["finished"]) == 3
    for name in "eb", "shop/web:1", "other.example/shop/web":
        assert f"no recent pull of {name} " in run(api, "pulls", name).stderr
    assert "needs a kubeconfig" in run(api, "pulls", "pod/web").stderr


@pytest.fixture
def ctrl_c(monkeypatch: pytest.MonkeyPatch) -> Callable[[int], None]:
    """Skips the pauses of `--watch`. Returns a function that sets after how many responses Ctrl-C is pressed."""

    def after(responses: int) -> None:
        left: Iterator[int] = iter(range(responses - 1))

        def sleep(_seconds: float) -> None:
            if next(left, None) is None:
                raise KeyboardInterrupt

        monkeypatch.setattr(time, "sleep", sleep)

    return after


def test_watch_in_a_pipe(node: NodeApi, ctrl_c: Callable[[int], None]) -> None:
    """A pipe gets each finished pull once. A lost node is reported once, and Ctrl-C ends the command quietly."""
    end = _pulls([], [replace(_RUNNING, state="failed"), _DONE])
    node.documents["/api/v1/pulls"] = iter([_pulls([_RUNNING], [_DONE]), [], [], end, end])
    ctrl_c(5)
    result = run(node.url, "pulls", "--watch")
    assert (result.exit_code, len(node.asked)) == (0, 5)
    assert [line.split()[2] for line in words(result) if "redis" in line] == ["50%", "done", "failed"]
    assert [line.partition(":")[0] for line in result.stderr.splitlines()] == ["Out of date, trying again"]


def test_watch_on_a_terminal(node: NodeApi, ctrl_c: Callable[[int], None], monkeypatch: pytest.MonkeyPatch) -> None:
    """A terminal keeps the last view while the node is lost, within its height. After Ctrl-C it has its cursor back."""
    monkeypatch.setenv("LINES", "12")
    node.documents["/api/v1/pulls"] = iter([_pulls([_RUNNING] * 20, []), [], _pulls([], [])])
    ctrl_c(3)
    result = run(node.url, "pulls", "--watch", columns=200)
    first, lost, last, *_ = without_colours(result.stdout).split("\r")
    assert (result.exit_code, "and 14 more lines" in first) == (0, True)
    assert all(each in lost for each in ("Out of date", "20 pulls running"))
    assert ("Out of date" in last, "No pull running" in last) == (False, True)
    assert "\x1b[?25h" in result.stdout


def test_watch_one_pull(node: NodeApi, ctrl_c: Callable[[int], None]) -> None:
    """With an ID, the command ends with the pull, and fails if that has failed. JSON has one line for each update."""
    node.documents["/api/v1/pulls/1a2b3c4d"] = iter([_RUNNING, replace(_RUNNING, state="failed")])
    ctrl_c(9)
    result = run(node.url, "pulls", "1a2b3c4d", "--watch", "--json")
    assert result.exit_code == 1
    assert [json.loads(line)["state"] for line in result.stdout.splitlines()] == ["running", "failed"]


def test_watch_without_a_node() -> None:
    """If the first request fails, the address is probably wrong, so the command ends."""
    assert run("127.0.0.1:1", "pulls", "--watch").exit_code == 3
