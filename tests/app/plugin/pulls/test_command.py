"""Tests for `rykte pulls`, which lists the pulls of images, shows one of them in detail, or watches them.

A *rollout* is the pulls of one image by several nodes at about the same time. The fixture `stub_api` responds with the
test's own documents. `api` is the real API of `fleet`, whose three nodes have each pulled
registry.example/shop/web:1.9: node-0 from the registry, and the others from node-0.

The tests also cover `list_view.py`, `detail_view.py`, `waterfall.py` and `search.py`.
"""

import json
import time
from typing import Literal

import pytest
from msgspec.structs import replace

from app.admin.analysis.rollouts import describe_rollout, rollout_of
from app.admin.documents import Cause, CauseKind, Failover, PartInfo, PullInfo, PullList, SegmentInfo
from app.plugin.outcome import ExitCode
from lab.fakes.admin import MB, FakeFleet, fake_pull
from tests.app.plugin.node_api import CLOSED_PORT, StubApi, output_lines, run, without_colours

NOW = 1000

PRESENT_CONFIG = PartInfo("sha256:aaaaaaaaaaaa", "config", size=900, received=900, state="present")
LAYER_FROM_PEER = PartInfo(
    "sha256:bbbbbbbbbbbb",
    "layer",
    size=40 * MB,
    received=40 * MB,
    state="complete",
    source="peers",
    from_peers=40 * MB,
    peers=["n2"],
    wait_s=0.02,
)
LAYER_THAT_FELL_BACK = PartInfo(
    "sha256:cccccccccccc",
    "layer",
    size=80 * MB,
    received=20 * MB,
    state="running",
    source="registry",
    from_peers=5 * MB,
    from_registry=15 * MB,
    peers=["n2", "n3"],
    failovers=2,
    fallback_reason="peers_failed",
    fallback_text="the nodes failed",
    wait_s=1.5,
    bytes_per_s=4 * MB,
)
RUNNING_PULL = PullInfo(
    id="1a2b3c4d",
    node="n1",
    image="docker.io/library/redis:7",
    digest="sha256:dd",
    state="running",
    began_at=NOW - 10,
    seconds=10,
    size=120 * MB,
    received=60 * MB,
    from_peers=45 * MB,
    from_registry=15 * MB,
    bytes_per_s=6 * MB,
    remaining_s=9.2,
    fell_back=True,
    slowest_peer="n3",
    parts=[PRESENT_CONFIG, LAYER_FROM_PEER, LAYER_THAT_FELL_BACK],
)
FAILED_PULL = replace(RUNNING_PULL, state="failed")
DONE_PULL = replace(RUNNING_PULL, id="5e6f7a8b", state="done", began_at=NOW - 100, remaining_s=None, took_s=10)


def _pull_list(*, running: list[PullInfo], finished: list[PullInfo]) -> PullList:
    return PullList("n1", now_at=NOW, running=running, running_total=len(running), finished=finished, unknown_nodes=0)


def _output_as_one_line(api: str, *arguments: str) -> str:
    return " ".join(output_lines(run(api, "pulls", *arguments)))


# -- the list --


def test_the_list_has_the_running_pulls_and_then_the_finished_ones(stub_api: StubApi) -> None:
    stub_api.respond_with(_pull_list(running=[RUNNING_PULL], finished=[DONE_PULL]))

    result = run(stub_api.url, "pulls")

    assert result.exit_code == ExitCode.OK
    assert output_lines(result) == [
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


def test_a_pull_whose_layers_came_from_peers_has_saved_all_despite_its_approval(stub_api: StubApi) -> None:
    approved_pull = replace(DONE_PULL, from_peers=40_000, from_registry=2000, approvals=2000)
    stub_api.respond_with(_pull_list(running=[], finished=[approved_pull]))

    assert " 100% " in _output_as_one_line(stub_api.url)


def test_a_pull_that_lacked_a_grant_is_listed_with_the_reason(stub_api: StubApi) -> None:
    refused_pull = replace(
        FAILED_PULL, digest=None, size=0, from_peers=0, from_registry=0, parts=[], problem="had no grant"
    )
    stub_api.respond_with(_pull_list(running=[], finished=[refused_pull]))

    output = _output_as_one_line(stub_api.url)

    assert "redis:7 failed" in output
    assert output.endswith("redis:7: had no grant")


@pytest.mark.parametrize(
    ("later_pull", "is_unknown"),
    [
        pytest.param(DONE_PULL, False, id="the node's next mirror has seen its end"),
        pytest.param(FAILED_PULL, True, id="another attempt has failed"),
        pytest.param(replace(DONE_PULL, node="n2"), True, id="another node has the image"),
        pytest.param(replace(DONE_PULL, rollout="other"), True, id="the node has another image"),
    ],
)
def test_the_list_says_if_the_end_of_a_pull_is_unknown(
    stub_api: StubApi, later_pull: PullInfo, is_unknown: bool
) -> None:
    stub_api.respond_with(replace(_pull_list(running=[], finished=[later_pull]), lost=[RUNNING_PULL]))

    assert ("It is unknown how 1 pull on n1 ended." in _output_as_one_line(stub_api.url)) == is_unknown


def test_a_search_finds_a_pull_whose_node_is_gone(stub_api: StubApi) -> None:
    stub_api.respond_with(replace(_pull_list(running=[], finished=[]), lost=[RUNNING_PULL]))

    assert "It is unknown how 1 pull on n1 ended." in _output_as_one_line(stub_api.url, "redis", "--cluster")
    assert "the reports of n1 ended during the only" in run(stub_api.url, "pulls", "redis", "--rollout").stderr


def test_a_search_leaves_out_the_lost_pulls_of_other_images(stub_api: StubApi) -> None:
    other = replace(RUNNING_PULL, id="5e6f7a8b", node="n2", image="docker.io/library/nginx:1", rollout="other")
    stub_api.respond_with(replace(_pull_list(running=[], finished=[]), lost=[RUNNING_PULL, other]))

    assert "It is unknown how 1 pull on n1 ended." in _output_as_one_line(stub_api.url, "redis", "--cluster")


def test_on_a_terminal_the_list_has_coloured_bars_and_fits_into_80_columns(stub_api: StubApi) -> None:
    long = replace(
        RUNNING_PULL, node="ip-10-0-12-34.eu-west-1.compute.internal", image=f"registry.example/{'a' * 60}:1"
    )
    empty = replace(RUNNING_PULL, size=0, received=0, from_peers=0, from_registry=0, bytes_per_s=0, parts=[])
    finished = [replace(long, state="failed"), replace(empty, state="done")]
    stub_api.respond_with(_pull_list(running=[long, empty], finished=finished))

    text = run(stub_api.url, "pulls", "--cluster", columns=80).stdout

    blue_for_peers = "\x1b[94m━━━━\x1b[0m"
    yellow_for_registry = "\x1b[33m━━\x1b[0m"
    dim_for_the_rest = "\x1b[2m──────\x1b[0m"
    assert blue_for_peers + yellow_for_registry + dim_for_the_rest in text
    assert max(len(line) for line in without_colours(text).splitlines()) <= 80


def test_a_silent_node_makes_the_clusters_list_incomplete_but_the_listed_ids_work(fleet: FakeFleet, api: str) -> None:
    fleet.mirrors[2].fault = "refuses"

    result = run(api, "pulls", "--cluster")

    assert "leaves out 1 node" in result.stdout
    assert result.exit_code == ExitCode.NO_ANSWER
    (id_of_other_nodes_pull,) = (line.split()[0] for line in output_lines(result) if " node-1 " in line)
    assert "node node-1" in output_lines(run(api, "pulls", id_of_other_nodes_pull))
    assert "have a gap" in _output_as_one_line(api, id_of_other_nodes_pull, "--rollout")


@pytest.mark.parametrize(
    ("argument", "code"),
    [
        pytest.param("00000000", ExitCode.NO_ANSWER, id="an unknown ID"),
        pytest.param("../status", ExitCode.USAGE, id="a path"),
        pytest.param("\udcff", ExitCode.USAGE, id="not UTF-8"),
    ],
)
def test_an_argument_that_names_no_pull_is_an_error(fleet: FakeFleet, api: str, argument: str, code: ExitCode) -> None:
    fleet.mirrors[2].fault = "refuses"

    assert run(api, "pulls", argument).exit_code == code


@pytest.mark.parametrize(
    "name", ["web", "shop/web", "shop/web:1.9", "registry.example/shop/web", "{digest}", "shop/web:3@{digest}"]
)
def test_the_end_of_a_name_or_a_digest_finds_the_pulls_of_all_nodes(api: str, fleet: FakeFleet, name: str) -> None:
    digest = fleet.mirrors[0].state.finished[0].digest

    result = run(api, "pulls", name.format(digest=digest), "--json")

    assert len(json.loads(result.stdout)["finished"]) == 3


@pytest.mark.parametrize("name", ["eb", "shop/web:1", "other.example/shop/web"])
def test_a_name_must_match_whole_components(api: str, name: str) -> None:
    assert f"no recent pull of {name} " in run(api, "pulls", name).stderr


@pytest.mark.parametrize("repository", ["shop/blog", "eb", "other.example/shop/web", "other.example:5000/shop/web:1.9"])
def test_a_name_with_a_digest_finds_no_pull_of_another_repository(api: str, fleet: FakeFleet, repository: str) -> None:
    name = f"{repository}@{fleet.mirrors[0].state.finished[0].digest}"

    assert f"no recent pull of {name} " in run(api, "pulls", name).stderr


def test_the_name_of_a_pod_needs_kubectl(api: str) -> None:
    assert "needs a kubeconfig" in run(api, "pulls", "pod/web").stderr


# -- one pull --


def test_a_pull_shows_source_wait_and_rate_of_each_part_and_why_it_fell_back(stub_api: StubApi) -> None:
    stub_api.respond_with(RUNNING_PULL)

    assert output_lines(run(stub_api.url, "pulls", RUNNING_PULL.id)) == [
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


CAUSE_WITH_LONG_EVIDENCE = Cause(
    CauseKind.PEERS, headline="That is why", evidence=["It was seen. " * 7 + "Really."], hint="Check it."
)


def _timed_pull(node: str, *, began_at: float, download_s: float, source: Literal["peers", "registry"]) -> PullInfo:
    """Return a pull of one layer: 2 s for the tag, the download, whose first 3 s are a wait, and 10 s to unpack."""
    from_peers = 120 * MB if source == "peers" else 0
    from_registry = 120 * MB - from_peers
    layer = replace(
        LAYER_FROM_PEER,
        size=120 * MB,
        from_peers=from_peers,
        from_registry=from_registry,
        requested_s=0,
        segments=[SegmentInfo(source, began_s=3, ended_s=download_s, bytes=120 * MB)],
    )
    return replace(
        DONE_PULL,
        id=f"of-{node}",
        node=node,
        parts=[layer],
        from_peers=from_peers,
        from_registry=from_registry,
        cause=CAUSE_WITH_LONG_EVIDENCE,
        began_at=began_at,
        resolving_s=2,
        seconds=download_s,
        unpacking_s=10,
        took_s=2 + download_s + 10,
    )


def _show_pull_with_failover(stub_api: StubApi) -> list[str]:
    """Return the lines for a pull of 30 s in 80 columns, where its time axis has one character for each second."""
    pull = _timed_pull("n1", began_at=100, download_s=18, source="peers")
    layer = replace(pull.parts[0], latest_failovers=[Failover("n3", at_s=7, reason="closed")])
    stub_api.respond_with(replace(pull, parts=[layer]))
    return without_colours(run(stub_api.url, "pulls", "1a2b3c4d", columns=80).stdout).splitlines()


def test_each_step_of_a_pull_has_its_place_on_the_time_axis(stub_api: StubApi) -> None:
    lines = _show_pull_with_failover(stub_api)

    axis_start = next(line.index("0s") for line in lines if line.startswith("PART"))
    step_lines = [line for line in lines if line.startswith(("tag", "layer", "unpacking"))]
    assert [line[axis_start : axis_start + 30].rstrip() for line in step_lines] == [
        "▒▒",
        "  ···████x██████████",
        "                    ░░░░░░░░░░",
    ]
    assert lines[-1].endswith("x failover")


def test_the_cause_of_a_pull_is_wrapped_to_fit_the_terminal(stub_api: StubApi) -> None:
    lines = _show_pull_with_failover(stub_api)

    evidence, rest_of_evidence, hint, *_ = lines[lines.index("That is why") + 1 :]
    assert evidence.startswith("  - It was seen. It ")
    assert rest_of_evidence.startswith("    seen. It was see")
    assert hint == "  Hint: Check it."
    assert max(len(line) for line in lines) <= 80


def test_a_cache_is_named_as_a_possible_sender_beside_the_registry(fleet: FakeFleet, api: str) -> None:
    """The mirror can't see which host of its hosts.toml containerd has used."""
    downloader, receiver, _ = fleet.mirrors
    pull = replace(downloader.state.finished[0], other_hosts=["cache.example"])
    downloader.state = replace(downloader.state, finished=[pull])

    assert "MB, from the registry or cache.example" in _output_as_one_line(api, pull.id)
    assert "The registry or cache.example sent 1.0 copies." in _output_as_one_line(api, pull.id, "--rollout")
    assert "- The registry or cache.example sent " in _output_as_one_line(api, receiver.state.finished[0].id)


# -- `--rollout` --


def test_the_pulls_of_a_rollout_share_a_time_axis_with_the_slowest_first(stub_api: StubApi) -> None:
    pulls = [
        _timed_pull("n1", began_at=100, download_s=8, source="registry"),
        _timed_pull("n2", began_at=105, download_s=13, source="peers"),
        # The rest are not part of the rollout: too early, too late, a node's second pull, and another image.
        _timed_pull("earlier", began_at=10, download_s=8, source="peers"),
        _timed_pull("later", began_at=200, download_s=8, source="peers"),
        replace(_timed_pull("n1", began_at=135, download_s=8, source="peers"), id="again"),
        replace(_timed_pull("other", began_at=100, download_s=8, source="peers"), image="nginx:1"),
    ]
    rollout = describe_rollout(rollout_of("of-n1", pulls), pulls, ())
    assert "10.0s of 25.0s" in rollout.cause.evidence[0]
    stub_api.respond_with(replace(rollout, cause=Cause(CauseKind.PEERS, "That is why", ["It was seen."])))

    result = run(stub_api.url, "pulls", "0123abcd", "--rollout")

    assert output_lines(result)[:9] == [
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


def test_an_image_selects_its_latest_rollout_even_if_that_still_runs_on_other_nodes(fleet: FakeFleet, api: str) -> None:
    for mirror in fleet.mirrors[1:]:
        new_pull = fake_pull(mirror.name, "registry.example/shop/web:2.0", share=0.01)
        mirror.state = replace(mirror.state, running=[new_pull])

    assert output_lines(run(api, "pulls", "shop/web", "--rollout"))[0] == "2 pulls of registry.example/shop/web:2.0."
    assert output_lines(run(api, "pulls", "web:1.9", "--rollout"))[0] == "3 pulls of registry.example/shop/web:1.9."
    assert "no recent pull of redis " in run(api, "pulls", "redis", "--rollout").stderr


def test_the_error_for_an_unknown_rollout_says_that_a_node_is_silent(fleet: FakeFleet, api: str) -> None:
    fleet.mirrors[2].fault = "refuses"

    result = run(api, "pulls", "redis", "--rollout")

    assert "leaves out 1 node" in result.stderr
    assert result.exit_code == ExitCode.NO_ANSWER


@pytest.mark.parametrize("arguments", [[], ["shop/web", "--watch"]], ids=["without a pull", "with --watch"])
def test_a_wrong_use_of_rollout_is_refused(api: str, arguments: list[str]) -> None:
    assert run(api, "pulls", *arguments, "--rollout").exit_code == ExitCode.USAGE


# -- `--watch` --

#: The command can't read this document, and so takes the node for lost.
UNUSABLE_RESPONSE: list[object] = []


def _press_ctrl_c_after(monkeypatch: pytest.MonkeyPatch, *, responses: int) -> None:
    """Skip the pause that follows each response, and interrupt the command in the last of these pauses."""
    pauses = 0

    def sleep(_seconds: float) -> None:
        nonlocal pauses
        pauses += 1
        if pauses >= responses:
            raise KeyboardInterrupt

    monkeypatch.setattr(time, "sleep", sleep)


def test_in_a_pipe_each_finished_pull_and_a_lost_node_are_reported_once(
    stub_api: StubApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    at_first = _pull_list(running=[RUNNING_PULL], finished=[DONE_PULL])
    later = _pull_list(running=[], finished=[FAILED_PULL, DONE_PULL])
    stub_api.documents["/api/v1/pulls"] = iter([at_first, UNUSABLE_RESPONSE, UNUSABLE_RESPONSE, later, later])
    _press_ctrl_c_after(monkeypatch, responses=5)

    result = run(stub_api.url, "pulls", "--watch")

    assert result.exit_code == ExitCode.OK
    assert len(stub_api.requests) == 5
    third_columns = [line.split()[2] for line in output_lines(result) if "redis" in line]
    assert third_columns == ["50%", "done", "failed"]
    (warning,) = result.stderr.splitlines()
    assert warning.partition(":")[0] == "Out of date, trying again"


def test_a_terminal_keeps_the_last_view_while_the_node_is_lost(
    stub_api: StubApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LINES", "12")
    many_pulls = _pull_list(running=[RUNNING_PULL] * 20, finished=[])
    stub_api.documents["/api/v1/pulls"] = iter([many_pulls, UNUSABLE_RESPONSE, _pull_list(running=[], finished=[])])
    _press_ctrl_c_after(monkeypatch, responses=3)

    result = run(stub_api.url, "pulls", "--watch", columns=200)

    first_view, view_while_lost, last_view, *_ = without_colours(result.stdout).split("\r")
    assert "and 14 more lines" in first_view, "the view must fit the terminal's height"
    assert "Out of date" in view_while_lost
    assert "20 pulls running" in view_while_lost
    assert "Out of date" not in last_view
    assert "No pull running" in last_view

    show_cursor = "\x1b[?25h"
    assert show_cursor in result.stdout
    assert result.exit_code == ExitCode.OK


def test_watching_one_pull_gives_a_line_of_json_for_each_update_and_fails_with_the_pull(
    stub_api: StubApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    stub_api.documents[f"/api/v1/pulls/{RUNNING_PULL.id}"] = iter([RUNNING_PULL, FAILED_PULL])
    _press_ctrl_c_after(monkeypatch, responses=9)  # the command should end by itself before that

    result = run(stub_api.url, "pulls", RUNNING_PULL.id, "--watch", "--json")

    assert [json.loads(line)["state"] for line in result.stdout.splitlines()] == ["running", "failed"]
    assert result.exit_code == ExitCode.FAULT


def test_watching_ends_if_the_first_request_fails_since_the_address_is_probably_wrong() -> None:
    assert run(CLOSED_PORT, "pulls", "--watch").exit_code == ExitCode.NO_ANSWER
