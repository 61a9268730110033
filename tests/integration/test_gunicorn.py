"""Nodes that were started by `gunicorn -k gevent wsgi:app`, with real containerds.

On `n1`, gunicorn listens on the registry port, so all requests pass the adapter. `n2` has no `--bind`: its containerd
uses gunicorn's default port, and other mirrors use the port that the node opens itself.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from http.client import IncompleteRead
from pathlib import Path

import pytest

from lab.loopback.engines import fresh_host
from lab.nodes.containerd import Release
from lab.nodes.holders import wait_until_known
from lab.nodes.http import ask
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.interception import Fault
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.rykte import GUNICORN, REGISTRY_PORT
from lab.nodes.upstream import NAME
from lab.waiting import wait_until

pytestmark = pytest.mark.containerd("containerd-2")

DEFAULT_PORT = 8000


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    with Lab(release, ("n1", "n2")) as lab:
        lab.nodes["n1"].rykte.gunicorn_flags = ("--bind", f":{REGISTRY_PORT}")
        lab.nodes["n2"].rykte.gunicorn_flags = ()
        yield lab


@pytest.fixture
def lab(shared_lab: Lab) -> Lab:
    """A running lab whose mirrors know each other."""
    shared_lab.heal()
    shared_lab.start_mirrors()
    rykte = shared_lab.nodes["n2"].rykte
    rykte.mirror_add("--mirror", f"http://127.0.0.1:{DEFAULT_PORT}", "--key-file", rykte.key_file)
    return shared_lab


def held_by(lab: Lab, holder: Node, other: Node, name: str) -> Image:
    """Return a new image `team/<name>:v1`, when `holder` has it and `other` knows that. One layer is spliced."""
    image = Image.of(name, 1000, 6 * MEBIBYTE)
    lab.upstream.push(image, f"team/{name}", "v1")
    holder.pull(f"team/{name}:v1")
    wait_until_known(f"{NAME}/team/{name}:v1", *image.digests, holder=holder, at=other)
    return image


def assert_pulls_from_peer(lab: Lab, holder: Node, other: Node, name: str) -> None:
    image = held_by(lab, holder, other, name)
    lab.pull_from_peers(other, f"team/{name}@{image.digest}")
    assert other.has_whole(image)


def members(at: Node, node: str, state: str) -> set[str]:
    """Return the gossip names of `node` that have this state at another node."""
    return {
        each["name"] for each in at.rykte.api("members")["members"] if (each["node"], each["state"]) == (node, state)
    }


def test_containerds_pull_from_each_other(lab: Lab) -> None:
    """Each containerd gets an image's layers from the other node. Clients without a credential are refused."""
    first, second = lab.nodes.values()
    assert_pulls_from_peer(lab, first, second, "forth")
    assert_pulls_from_peer(lab, second, first, "back")
    for node, port in ((first, REGISTRY_PORT), (second, DEFAULT_PORT)):
        assert ask(node.namespace, port, "GET", "/v2/").status == 401
        answer = ask(node.namespace, port, "GET", "/v2/", headers={"Authorization": node.rykte.token})
        assert (answer.status, answer.headers["Server"]) == (200, "gunicorn")


def test_a_body_that_breaks_off(lab: Lab, tmp_path: Path) -> None:
    """If the only holder breaks off, the response ends early, and containerd gets the rest from the registry."""
    first, second = lab.nodes.values()
    images = {name: held_by(lab, second, first, name) for name in ("raw", "pulled")}
    layers = {name: image.layers[1].digest for name, image in images.items()}
    interception = lab.interception(second)
    try:
        interception.start()
        first.rykte.stop()  # its open connections would bypass the interceptor
        lab.start_mirrors()
        for name, image in images.items():
            wait_until_known(f"{NAME}/team/{name}:v1", *image.digests, holder=second, at=first)
        interception.spoil([Fault("end", tmp_path / name, MEBIBYTE // 2, path=layer) for name, layer in layers.items()])
        with pytest.raises(IncompleteRead):
            first.rykte.registry("GET", f"team/raw/blobs/{layers['raw']}")
        asked = lab.upstream.requests_during(lambda: first.pull("team/pulled:v1"))
    finally:
        interception.stop()
    assert first.has_whole(images["pulled"])
    assert [request for request in asked if layers["pulled"] in request.path]
    assert "Traceback" not in first.rykte.process.log.read_text()


def test_reload_and_stop(lab: Lab) -> None:
    """After SIGHUP, a new worker serves as a new member. The node leaves the cluster at a reload, and when it stops."""
    first, second = lab.nodes.values()
    before = members(second, "n1", "alive")
    os.kill(first.rykte.process.pid, signal.SIGHUP)
    wait_until("the old worker has left", lambda: members(second, "n1", "left") & before, timeout_s=20)
    after = wait_until("the new worker has joined", lambda: members(second, "n1", "alive") - before, timeout_s=60)
    wait_until("the new worker is ready", first.rykte.is_ready, timeout_s=20)
    assert_pulls_from_peer(lab, first, second, "reloaded")
    first.rykte.process.terminate()
    wait_until("the new worker has left", lambda: members(second, "n1", "left") & after, timeout_s=20)
    wait_until("gunicorn has ended", lambda: not first.rykte.process.is_running(), timeout_s=40)
    assert "Traceback" not in first.rykte.process.log.read_text()


def test_no_stranger_can_block_a_reload(lab: Lab) -> None:
    """The worker has no abstract socket and no lock on a file, which any local user could take during a reload."""
    master = lab.nodes["n1"].rykte.process.pid
    (worker,) = Path(f"/proc/{master}/task/{master}/children").read_text().split()
    assert [line for line in Path(f"/proc/{worker}/net/unix").read_text().splitlines() if " @" in line] == []
    assert [line for line in Path("/proc/locks").read_text().splitlines() if worker in line.split()[3:6]] == []


@pytest.mark.parametrize(
    ("flags", "variables", "reason"),
    [
        (("--workers", "2"), {}, "gunicorn has 2 workers, but a node is one member"),
        (("--preload",), {}, "--preload would import the node"),
        (("-k", "sync"), {}, "give `-k gevent`"),
        (("--certfile", __file__), {}, "can't use TLS"),
        ((), {"RYKTE_OPEN": ""}, "RYKTE_KEY_FILE for --key-file"),
        ((), {"RYKTE_REGISTRY_ADDR": ":7950"}, "other nodes are told to use 0.0.0.0:7950"),
    ],
    ids=["workers", "preload", "sync", "tls", "no key", "other address"],
)
def test_refusals(flags: tuple[str, ...], variables: dict[str, str], reason: str, tmp_path: Path) -> None:
    """gunicorn ends with the reason, instead of starting workers again and again."""
    host = fresh_host()
    given = {"STORE": "layout", "LAYOUT_PATH": str(tmp_path), "OPEN": "true", "ADVERTISE_ADDR": host}
    environment = {f"RYKTE_{name}": value for name, value in {**given, "METRICS_ADDR": f"{host}:7951"}.items()}
    command = [*GUNICORN, "--bind", f"{host}:7950", *flags]
    environment = {**os.environ, **environment, "XDG_RUNTIME_DIR": str(tmp_path), **variables}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode != 0
    assert reason in done.stderr
    assert "adapter.py" not in done.stderr  # gunicorn prints a traceback of its own if two workers end at once


def test_an_import_starts_nothing() -> None:
    """Outside gunicorn, `wsgi` can be imported without options. A request then gets an error with the fix."""
    command = [sys.executable, "-c", "import wsgi; print('imported'); wsgi.app({}, None)"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.stdout == "imported\n"
    assert "start it by `gunicorn -k gevent wsgi:app`" in done.stderr
