"""How `rykte untaint` copes with failures of its connection to the API server (and so `app/kubernetes/watch.py`).

A new node can start with a taint, which keeps pods away until Rykte is ready there. The command lists and then watches
nodes, pods and events, and removes the taint with a PATCH. Our fake server has one node that is due for that at once,
so a PATCH shows that the command has got through to the server.

The command uses asyncio, which can't share a process with gevent, so the tests run its main loop in a child process.
`write_account` makes the files of a pod's service account: token and CA. `tests/e2e/test_kubernetes.py` has a real
API server.
"""

import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from gevent.event import Event

from app.kubernetes.api import KubernetesApi
from lab.fakes.kubernetes import write_account
from tests.app.kubernetes.tls_server import serve_over_tls

TIMEOUT_S = 60

TAINTED_NODE = {
    "metadata": {"name": "new", "uid": "1", "resourceVersion": "1", "creationTimestamp": "2000-01-01T00:00:00Z"},
    "spec": {"taints": [{"key": "example.com/rykte", "effect": "NoSchedule"}]},
    "status": {"conditions": [{"type": "Ready", "status": "True"}]},
}

UNTAINT_PROGRAM = """
import asyncio, pathlib, sys
from app.commands.untaint import KubernetesApi, StartupTaints, TaintRemover

server_url, account, watch_timeout_s = sys.argv[1:]
api = KubernetesApi(server_url, pathlib.Path(account))
taints = StartupTaints("example.com/rykte", ready_timeout_s=0)  # so the node is patched as soon as it is listed
remover = TaintRemover(api, taints, watch_timeout_s=float(watch_timeout_s))
namespace, labels_of_mirrors = "rykte", {"a": "b"}
asyncio.run(remover.run(namespace, labels_of_mirrors, None))
"""


class ListOnlyServer:
    """The WSGI app of an API server that lists one tainted node. It refuses all watches and patches."""

    def __init__(self, refusal_status: int = 403) -> None:
        self._refusal_status = refusal_status
        self.patch_arrived = Event()

    def wait_for_patch(self, *, timeout_s: float) -> bool:
        """Return whether a PATCH has arrived by the end of the timeout."""
        return self.patch_arrived.wait(timeout_s)

    def __call__(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> list[bytes]:
        if environ["REQUEST_METHOD"] == "PATCH":
            self.patch_arrived.set()

        is_list = environ["REQUEST_METHOD"] == "GET" and "watch" not in environ["QUERY_STRING"]
        if is_list:
            status = 200
            items = [TAINTED_NODE] if "nodes" in environ["PATH_INFO"] else []
            document = {"metadata": {"resourceVersion": "1"}, "items": items}
        else:
            status = self._refusal_status
            document = {"kind": "Status", "code": status, "message": "only lists are allowed"}

        start_response(f"{status} X", [("Content-Type", "application/json"), ("Connection", "close")])
        return [json.dumps(document).encode()]


@contextmanager
def _run_untaint(api: KubernetesApi, *, watch_timeout_s: float = 600) -> Iterator[subprocess.Popen[str]]:
    """Run the program against the server of `api`. It gives up after `watch_timeout_s` without a working watch."""
    command = [sys.executable, "-u", "-c", UNTAINT_PROGRAM, api.server, str(api.account), str(watch_timeout_s)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def test_a_server_is_refused_until_the_kubelet_has_written_its_ca(tmp_path: Path) -> None:
    # We use an unusual CA that kubectl accepts. By default, some Python versions refuse it because it is no root, and
    # the others because it lacks key ids.
    write_account(tmp_path, is_intermediate=True, has_key_ids=False)
    ca_of_server = (tmp_path / "ca.crt").read_bytes()
    server = ListOnlyServer()

    with serve_over_tls(server, account=tmp_path) as api:
        write_account(tmp_path)  # the pod starts with a wrong CA in ca.crt
        with _run_untaint(api) as process:
            assert "certificate verify failed" in process.stdout.readline()
            assert not server.patch_arrived.is_set()

            (tmp_path / "ca.crt").write_bytes(ca_of_server)  # as the kubelet would

            assert server.wait_for_patch(timeout_s=TIMEOUT_S), "no patch has arrived, although ca.crt is right now"


@pytest.mark.parametrize(
    ("missing_files", "reason"),
    [
        pytest.param([], "error '403", id="only lists work"),
        pytest.param(["ca.crt"], "ca.crt can't be used", id="no CA"),
        pytest.param(["token"], "token can't be read", id="no token"),
    ],
)
def test_the_command_ends_with_the_reason_if_no_watch_works(
    tmp_path: Path, missing_files: list[str], reason: str
) -> None:
    write_account(tmp_path)

    with serve_over_tls(ListOnlyServer(), account=tmp_path) as api:
        for name in missing_files:
            (tmp_path / name).unlink()
        with _run_untaint(api, watch_timeout_s=0) as process:
            output, _ = process.communicate(timeout=TIMEOUT_S)

    assert process.returncode == 1
    assert any("no watch of" in line and reason in line for line in output.splitlines()), output


@pytest.mark.parametrize("status", ["200 OK", "502 Bad Gateway"])
@pytest.mark.parametrize("media_type", ["text/html", "application/json"])
def test_the_command_tries_again_after_the_html_page_of_a_load_balancer(
    tmp_path: Path, status: str, media_type: str
) -> None:
    write_account(tmp_path)
    server = ListOnlyServer()
    is_server_up = Event()

    def load_balancer(environ: dict[str, Any], start_response: Callable[..., Any]) -> list[bytes]:
        if is_server_up.is_set():
            return server(environ, start_response)
        start_response(status, [("Content-Type", media_type), ("Connection", "close")])
        return [b"<html>"]

    with serve_over_tls(load_balancer, account=tmp_path) as api, _run_untaint(api) as process:
        assert "can't watch the cluster" in process.stdout.readline()

        is_server_up.set()

        assert server.wait_for_patch(timeout_s=TIMEOUT_S), "no patch has arrived, although the server is up now"


def _read_log_of_listings(process: subprocess.Popen[str], *, count: int) -> str:
    """Each listing logs "watching the cluster". Return the log up to `count` such lines, or up to the first warning."""
    log = ""
    while log.count("watching the cluster") < count:
        line = process.stdout.readline()
        assert line, f"the command has ended before {count} listings. Its log:\n{log}"
        log += line
        if "can't watch the cluster" in line:
            break  # the expected list may never come
    return log


def test_an_expired_version_leads_to_a_new_list_without_a_warning(tmp_path: Path) -> None:
    """The API server refuses a watch with the status 410 if the version of the last list is too old."""
    write_account(tmp_path)

    with serve_over_tls(ListOnlyServer(refusal_status=410), account=tmp_path) as api, _run_untaint(api) as process:
        # Nodes, pods and events are each listed once at the start. So a fourth listing must follow a refused watch.
        log = _read_log_of_listings(process, count=4)

    assert "can't watch the cluster" not in log
