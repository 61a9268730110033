"""The mirror also works if it is started as `gunicorn -k gevent wsgi:app` instead of `rykte serve`.

Under gunicorn, the whole mirror lives in one worker process, and `app/server/adapter.py` starts and stops it with that
worker.

Other mirrors always connect to `REGISTRY_PORT`, where a mirror serves the registry API. The fixture's two nodes have
real containerds, and show both ways to bind gunicorn. On `n1`, gunicorn listens on that port, so all requests pass
through it. `n2` has no `--bind`: its containerd uses gunicorn's default port, and the mirror opens `REGISTRY_PORT`
itself. `lab.upstream` is the real registry.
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
from lab.nodes.rykte import GUNICORN, METRICS_PORT, REGISTRY_PORT
from lab.nodes.upstream import REGISTRY
from lab.waiting import wait_until

pytestmark = pytest.mark.containerd("containerd-2")

GUNICORN_DEFAULT_PORT = 8000


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    with Lab(release, ("n1", "n2")) as lab:
        lab.nodes["n1"].rykte.gunicorn_flags = ("--bind", f":{REGISTRY_PORT}")
        lab.nodes["n2"].rykte.gunicorn_flags = ()  # also an empty tuple selects gunicorn
        yield lab


@pytest.fixture
def lab(shared_lab: Lab) -> Lab:
    """Both nodes run, and each containerd sends its requests to gunicorn."""
    shared_lab.repair_and_start()
    shared_lab.start_mirrors()
    rykte = shared_lab.nodes["n2"].rykte
    # Write a hosts.toml that sends the containerd of n2 to gunicorn's default port.
    rykte.mirror_add("--mirror", f"http://127.0.0.1:{GUNICORN_DEFAULT_PORT}", "--key-file", rykte.key_file)
    return shared_lab


def share_new_image(lab: Lab, name: str, *, holder: Node, with_node: Node) -> Image:
    """Push `team/<name>:v1`, let the holder pull it, and wait until the other node knows that."""
    image = Image.of(name, 1000, 6 * MEBIBYTE)  # the second layer is large enough to be passed on unverified
    lab.upstream.push(image, f"team/{name}", "v1")
    holder.pull(f"team/{name}:v1")
    wait_until_known(f"{REGISTRY}/team/{name}:v1", *image.digests, holder=holder, at=with_node)
    return image


def assert_new_image_comes_from_peer(lab: Lab, name: str, *, holder: Node, puller: Node) -> None:
    """Let `puller` pull a new image while the registry is stopped, so that only the holder can have sent it."""
    image = share_new_image(lab, name, holder=holder, with_node=puller)
    lab.pull_from_peers(puller, f"team/{name}@{image.digest}")
    assert puller.has_whole(image)


# Requests that pass through gunicorn are handled as under `rykte serve`.


def test_containerds_pull_from_each_other(lab: Lab) -> None:
    first, second = lab.nodes.values()

    assert_new_image_comes_from_peer(lab, "forth", holder=first, puller=second)
    assert_new_image_comes_from_peer(lab, "back", holder=second, puller=first)


@pytest.mark.parametrize(("name", "port"), [("n1", REGISTRY_PORT), ("n2", GUNICORN_DEFAULT_PORT)])
def test_gunicorns_port_needs_the_token(lab: Lab, name: str, port: int) -> None:
    """The token is the credential that containerd sends to its mirror."""
    node = lab.nodes[name]

    without_token = ask(node.namespace, port, "GET", "/v2/")
    with_token = ask(node.namespace, port, "GET", "/v2/", headers={"Authorization": node.rykte.token})

    assert without_token.status == 401
    assert with_token.status == 200
    assert with_token.headers["Server"] == "gunicorn"


def test_the_registry_completes_a_pull_if_the_holder_breaks_off(lab: Lab, tmp_path: Path) -> None:
    """The mirror has already promised the whole layer, so gunicorn must close the connection to show the failure.

    Two images suffer the same fault. The test requests a layer of `raw` itself, to see the response end early.
    containerd pulls `pulled`, to show that a pull recovers.
    """
    node, holder = lab.nodes.values()
    images = {name: share_new_image(lab, name, holder=holder, with_node=node) for name in ("raw", "pulled")}
    large_layers = {name: image.layers[1].digest for name, image in images.items()}
    # The interception is a proxy in front of the holder's mirror. Each fault ends the responses whose path contains the
    # layer's digest after `value` bytes. `token` is no credential, but a file by which a proxy claims the fault.
    end_after_half_a_mebibyte = [
        Fault("end", token=tmp_path / name, value=MEBIBYTE // 2, path=layer) for name, layer in large_layers.items()
    ]
    interception = lab.interception(holder)
    try:
        interception.start()
        # Restart the node's mirror, because its open connections to the holder would bypass the interception.
        node.rykte.stop()
        lab.start_mirrors()
        for name, image in images.items():
            wait_until_known(f"{REGISTRY}/team/{name}:v1", *image.digests, holder=holder, at=node)
        interception.set_faults(end_after_half_a_mebibyte)

        with pytest.raises(IncompleteRead):
            node.rykte.registry("GET", f"team/raw/blobs/{large_layers['raw']}")
        requests_to_registry = lab.upstream.requests_during(lambda: node.pull("team/pulled:v1"))
    finally:
        interception.stop()

    assert node.has_whole(images["pulled"])
    assert any(large_layers["pulled"] in request.path for request in requests_to_registry)
    assert "Traceback" not in node.rykte.process.log.read_text()


# The mirrors keep a list of each other, the members. Each worker is a member with a name of its own. A worker that ends
# must say so, which gives it the state `left`.


def test_each_worker_joins_as_a_new_member_and_leaves_at_a_reload_or_stop(lab: Lab) -> None:
    node, observer = lab.nodes.values()
    gunicorn = node.rykte.process

    def workers_that_are(state: str) -> set[str]:
        """Return the gossip names of the node's workers that have this state in the observer's list of members."""
        members = observer.rykte.api("members")["members"]
        return {member["name"] for member in members if member["node"] == node.name and member["state"] == state}

    def put_off_self_inspection() -> None:
        """Request a diagnosis, which replaces the one that the worker would begin 3 s after its start.

        That one connects to gunicorn's port just when gunicorn looks, once a second, whether it has to stop. gunicorn
        prints a traceback of its own if it accepts a connection while it closes that port.
        """
        node.rykte.api("doctor")

    # SIGHUP makes gunicorn replace its worker. The list can also have workers of earlier tests, so the wait only needs
    # `old` to be among those that have left.
    old = workers_that_are("alive")
    put_off_self_inspection()
    os.kill(gunicorn.pid, signal.SIGHUP)
    wait_until(f"{old} has left", lambda: workers_that_are("left"), satisfies=old.intersection, timeout_s=20)
    new = wait_until("a new worker has joined", lambda: workers_that_are("alive") - old, timeout_s=60)
    wait_until("the new worker is ready", node.rykte.is_ready, timeout_s=20)
    assert_new_image_comes_from_peer(lab, "reloaded", holder=node, puller=observer)

    # SIGTERM ends the new worker, and gunicorn with it.
    put_off_self_inspection()
    gunicorn.terminate()
    wait_until(f"{new} has left", lambda: workers_that_are("left"), satisfies=new.intersection, timeout_s=20)
    wait_until("gunicorn has ended", lambda: not gunicorn.is_running(), timeout_s=40)
    assert "Traceback" not in gunicorn.log.read_text()


def test_the_worker_holds_no_abstract_socket_and_no_file_lock(lab: Lab) -> None:
    """Any local user could take an abstract socket or a file lock during a reload, and so block the new worker.

    The test needs no reload: it looks in /proc to see that the running worker holds no such thing.
    """
    master_pid = lab.nodes["n1"].rykte.process.pid
    (worker_pid,) = Path(f"/proc/{master_pid}/task/{master_pid}/children").read_text().split()

    unix_sockets = Path(f"/proc/{worker_pid}/net/unix").read_text().splitlines()
    file_locks = Path("/proc/locks").read_text().splitlines()

    assert [line for line in unix_sockets if " @" in line] == []  # an abstract socket's name starts with @
    # The column of the pid varies, since the line of a waiting process has an arrow before the lock's type.
    assert [line for line in file_locks if worker_pid in line.split()[3:6]] == []


# A wrong way to start the mirror gives an error that says what to change. These tests need no containerd.


@pytest.mark.parametrize(
    ("flags", "variables", "reason"),
    [
        pytest.param(("--workers", "2"), {}, "gunicorn has 2 workers, but a node is one member", id="workers"),
        pytest.param(("--preload",), {}, "--preload would import the node", id="preload"),
        pytest.param(("-k", "sync"), {}, "give `-k gevent`", id="sync"),
        pytest.param(("--certfile", __file__), {}, "can't use gunicorn's", id="tls"),
        pytest.param((), {"RYKTE_OPEN": ""}, "RYKTE_KEY_FILE for --key-file", id="no key"),
        pytest.param(
            (), {"RYKTE_REGISTRY_ADDR": ":7950"}, "other nodes are told to use 0.0.0.0:7950", id="other address"
        ),
    ],
)
def test_gunicorn_ends_with_the_reason_if_a_setting_is_unusable(
    flags: tuple[str, ...], variables: dict[str, str], reason: str, tmp_path: Path
) -> None:
    """After an ordinary error of its worker, gunicorn would start new workers forever."""
    host = fresh_host()  # an unused loopback address
    working_variables = {
        "RYKTE_STORE": "layout",
        "RYKTE_LAYOUT_PATH": str(tmp_path),
        "RYKTE_OPEN": "true",
        "RYKTE_ADVERTISE_ADDR": host,
        "RYKTE_METRICS_ADDR": f"{host}:{METRICS_PORT}",
        "XDG_RUNTIME_DIR": str(tmp_path),  # for gunicorn's control socket
    }
    command = [*GUNICORN, "--bind", f"{host}:{REGISTRY_PORT}", *flags]
    environment = os.environ | working_variables | variables

    gunicorn = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)

    assert gunicorn.returncode != 0
    assert reason in gunicorn.stderr
    # No traceback passes through our code. gunicorn prints a traceback of its own if two workers end at once.
    assert "adapter.py" not in gunicorn.stderr


def test_outside_gunicorn_the_import_starts_nothing_and_a_request_names_the_fix() -> None:
    command = [sys.executable, "-c", "import wsgi; print('imported'); wsgi.app({}, None)"]

    python = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)

    assert python.stdout == "imported\n"
    assert "start it by `gunicorn -k gevent wsgi:app`" in python.stderr
