"""Requests of the commands to a node."""

import json
from contextlib import closing

import pytest
from gevent import socket
from msgspec.structs import replace

from app.admin.documents import FindingInfo, Outage
from app.plugin.api import ApiClient, ApiError
from app.plugin.outcome import EXIT_CODES_HELP
from lab.fakes.admin import FakeFleet, fake_mirror, fake_pull, held_image
from tests.app.plugin.node_api import NodeApi, run, serving, without_colours

_QUESTIONS = [["status"], ["status", "--cluster"], ["pulls"], ["pulls", "1a2b3c4d"], ["images"], ["explain", "redis:7"]]
_DOCUMENT = Outage("a", 1)


def _get(base: str, path: str = "/api/v1/status", timeout_s: float = 10.0, **query: str) -> Outage:
    return ApiClient(base, timeout_s).get(path, Outage, None, **query)


def test_the_document_is_returned(node: NodeApi) -> None:
    """The document is returned, and the query is encoded. The URL may lack its scheme, or end with a slash."""
    node.answers(_DOCUMENT)
    for base in (node.url, f"{node.url}/", node.url.removeprefix("http://")):
        assert _get(base, "/api/v1/explain", image="a/b:1&x=2") == _DOCUMENT
    assert set(node.asked) == {("/api/v1/explain", "image=a%2Fb%3A1%26x%3D2")}


@pytest.mark.parametrize(("status", "code"), [("400 Bad Request", 2), ("403 Forbidden", 3), ("404 Not Found", 3)])
def test_refused_request(node: NodeApi, status: str, code: int) -> None:
    """The error has the text of the node's error response, without control characters."""
    node.answers({"error": "'x' is not a digest\x1b[31m"}, status)
    result = run(node.url, "images", "x")
    assert (result.exit_code, result.stdout, result.stderr) == (code, "", "Error: 'x' is not a digest?[31m\n")


@pytest.mark.parametrize(
    ("document", "status"),
    [
        (b"<html>", "200 OK"),
        (b"\xff\xfe", "200 OK"),
        (b"", "200 OK"),
        ([1], "200 OK"),
        ({"errors": []}, "404 Not Found"),
        ({"error": 5}, "400 Bad Request"),
        (b"[" * 100_000, "200 OK"),
        ({}, "500 Internal Server Error"),
    ],
)
def test_a_response_of_another_program(node: NodeApi, document: object, status: str) -> None:
    """If the response can't come from Rykte, the error asks whether `--api` is the metrics address."""
    node.answers(document, status)
    with pytest.raises(ApiError, match=r"gives no status of Rykte \(HTTP \d+\): is --api the metrics address"):
        _get(node.url)


def test_a_response_that_is_too_long(node: NodeApi) -> None:
    """A response of more than 32 MiB is refused."""
    node.answers(b"x" * (33 * 1024 * 1024))
    with pytest.raises(ApiError, match=r"more than 33554432 bytes: is it another program\?.*--api"):
        _get(node.url)


@pytest.mark.parametrize("header", [("Content-Length", "9"), ("Content-Encoding", "gzip")])
def test_a_response_that_can_t_be_read(node: NodeApi, header: tuple[str, str]) -> None:
    """If a response is incomplete or can't be decoded, the error names `--api`."""
    node.answers({})
    node.headers.append(header)
    with pytest.raises(ApiError, match=r"no usable response from http://127\.0\.0\.1:\d+ \(.*--api"):
        _get(node.url)


def test_refused_connection() -> None:
    """If the connection is refused, the error asks whether a node runs there."""
    with closing(socket.socket()) as unused:
        unused.bind(("127.0.0.1", 0))
        base = f"http://127.0.0.1:{unused.getsockname()[1]}"
        with pytest.raises(ApiError, match=rf"from {base} \(connection refused\): is `rykte serve` running"):
            _get(base)


def test_timeout() -> None:
    """A node that does not respond is an error after the timeout. The error does not doubt that it runs."""
    with closing(socket.socket()) as silent:
        silent.bind(("127.0.0.1", 0))
        silent.listen(1)
        with pytest.raises(ApiError, match=r"\(timed out\): the mirror may be busy[^?]*longer --timeout$"):
            _get(f"127.0.0.1:{silent.getsockname()[1]}", timeout_s=0.05)


@pytest.mark.parametrize("base", ["http://[x", "ftp://a", "http://", "http://a:99999", "://", "http://a b"])
def test_an_invalid_address(base: str) -> None:
    """For an invalid address, the error names `--api`."""
    with pytest.raises(ApiError, match="--api"):
        _get(base, timeout_s=0.5)


def test_proxy_is_not_used(node: NodeApi, monkeypatch: pytest.MonkeyPatch) -> None:
    """The environment's proxy is not used."""
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    monkeypatch.setenv("NO_PROXY", "")
    node.answers(_DOCUMENT)
    assert _get(node.url) == _DOCUMENT


@pytest.mark.parametrize("command", _QUESTIONS, ids=" ".join)
def test_no_answer(node: NodeApi, command: list[str]) -> None:
    """If the node does not respond, or with a document of another version, the error is one line. The code is 3."""
    node.answers({"node": 5})
    for address, text in ((node.url, "is it of another version"), ("127.0.0.1:1", "connection refused")):
        result = run(address, *command)
        assert (result.exit_code, result.stdout) == (3, "")
        assert [text in line for line in result.stderr.splitlines()] == [True]


@pytest.mark.parametrize("command", ["status", "pulls", "images", "explain", "doctor"])
def test_the_same_conventions(api: str, command: str) -> None:
    """All commands that ask a node have `--json` and the same exit codes."""
    assert EXIT_CODES_HELP in " ".join(run(api, command, "--help").stdout.split())
    result = run(api, command, "--json", *["redis:7"] * (command == "explain"))
    assert (result.exit_code, "node" in json.loads(result.stdout)) == (0, True)


_JSON_COMMANDS = ["status", "pulls", "images", "explain redis:7", "doctor", "version"]


@pytest.mark.parametrize("option", ["-o json", "-ojson", "-o=json", "--output json", "--output=json", "--json -o json"])
@pytest.mark.parametrize("command", _JSON_COMMANDS)
def test_json_as_in_kubectl(api: str, command: str, option: str) -> None:
    """Each of kubectl's spellings gives the same document as `--json`."""
    expected = json.loads(run(api, *command.split(), "--json").stdout)

    result = run(api, *command.split(), *option.split())

    assert (result.exit_code, json.loads(result.stdout).keys()) == (0, expected.keys())


@pytest.mark.parametrize("output", ["yaml", "wide", "jsonpath={.node}", ""])
@pytest.mark.parametrize("command", _JSON_COMMANDS)
def test_other_output_formats_are_refused(command: str, output: str) -> None:
    """The error names the format that works, and comes before any request."""
    result = run("127.0.0.1:1", *command.split(), "-o", output)

    assert result.exit_code == 2
    assert f"the output format {output!r} is not supported: give -o json" in result.stderr


def test_the_node_waits_less_long_than_the_command(node: NodeApi) -> None:
    """The node has to answer before `--timeout`, even if its peers are silent."""
    for seconds in ("1", "600"):
        run(node.url, "status", "--cluster", "--timeout", seconds)
    assert [query for _, query in node.asked] == ["scope=cluster&wait=0.4", "scope=cluster&wait=30"]


@pytest.mark.parametrize("columns", [0, 400])
def test_hostile_names(columns: int) -> None:
    """Control characters, rich's markup and emoji codes from other machines have no effect in any view."""
    name, shown = "[/x][red]:smile:\x1b[2J\x9b\u202e\r\n", "[/x][red]:smile:?[2J????"
    own, peer = fake_mirror(0), fake_mirror(1, name)
    pull, finding = fake_pull(name, name, 0.5, name), FindingInfo(*[name] * 6)
    peer.state = replace(peer.state, version=name, not_ready=name, findings=[finding], outages=[name], running=[pull])
    peer.images.append(held_image(name))
    with serving(FakeFleet([own, peer], float)) as api:
        for command in (["status"], ["pulls"], ["pulls", pull.id], ["images"]):
            text = without_colours(run(api, *command, "--cluster", columns=columns).stdout)
            assert shown in text
            assert text.replace("\n", "").isprintable()
            assert run(api, *command, "--cluster", "--json").stdout.replace("\n", "").isprintable()
