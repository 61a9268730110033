"""The connections of `rykte untaint`, with a fake API server. `tests/e2e/test_kubernetes.py` has a real one."""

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
from tests.app.kubernetes.test_api import serving

_TAINTS = [{"key": "example.com/rykte", "effect": "NoSchedule"}]
_NODE = {
    "metadata": {"name": "new", "uid": "1", "resourceVersion": "1", "creationTimestamp": "2000-01-01T00:00:00Z"},
    "spec": {"taints": _TAINTS},
    "status": {"conditions": [{"type": "Ready", "status": "True"}]},
}
#: The remover uses asyncio, so it can't share the test's process with gevent.
_REMOVER = """
import asyncio, pathlib, sys
from app.commands.untaint import KubernetesApi, StartupTaints, TaintRemover
api = KubernetesApi(sys.argv[1], pathlib.Path(sys.argv[2]))
remover = TaintRemover(api, StartupTaints("example.com/rykte", 0), watch_timeout_s=float(sys.argv[3]))
asyncio.run(remover.run("rykte", {"a": "b"}, None))
"""


class OneNode:
    """An API server that lists one tainted node, and refuses all watches."""

    def __init__(self, refusal_status: int = 403) -> None:
        self.refusal_status = refusal_status
        self.patched = Event()

    def __call__(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> list[bytes]:
        status = 200
        document = {"metadata": {"resourceVersion": "1"}, "items": [_NODE] if "nodes" in environ["PATH_INFO"] else []}
        if environ["REQUEST_METHOD"] == "PATCH":
            self.patched.set()
        if environ["REQUEST_METHOD"] != "GET" or "watch" in environ["QUERY_STRING"]:
            status = self.refusal_status
            document = {"kind": "Status", "code": status, "message": "only lists are allowed"}
        start_response(f"{status} X", [("Content-Type", "application/json"), ("Connection", "close")])
        return [json.dumps(document).encode()]


@contextmanager
def remover(api: KubernetesApi, watch_timeout_s: float) -> Iterator["subprocess.Popen[str]"]:
    command = [sys.executable, "-u", "-c", _REMOVER, api.server, str(api.account), str(watch_timeout_s)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def test_a_rotated_ca(tmp_path: Path) -> None:
    """A server of another CA is refused until `ca.crt` has that CA, which is intermediate and lacks key identifiers."""
    write_account(tmp_path, is_intermediate=True, has_key_ids=False)
    servers_ca = (tmp_path / "ca.crt").read_bytes()
    server = OneNode()
    with serving(server, tmp_path) as api:
        write_account(tmp_path)
        with remover(api, watch_timeout_s=600) as process:
            assert "certificate verify failed" in process.stdout.readline()
            assert not server.patched.is_set()
            (tmp_path / "ca.crt").write_bytes(servers_ca)
            assert server.patched.wait(60)


@pytest.mark.parametrize(
    ("missing", "reason"),
    [("nothing", "error '403"), ("ca.crt", "ca.crt can't be used"), ("token", "token can't be read")],
)
def test_no_watch(tmp_path: Path, missing: str, reason: str) -> None:
    """A remover that has had no watch for too long ends with the reason, even if its lists work."""
    write_account(tmp_path)
    with serving(OneNode(), tmp_path) as api:
        (tmp_path / missing).unlink(missing_ok=True)
        with remover(api, watch_timeout_s=0) as process:
            output, _ = process.communicate(timeout=60)
    assert process.returncode == 1
    assert any("no watch of" in line and reason in line for line in output.splitlines()), output


@pytest.mark.parametrize("status", ["200 OK", "502 Bad Gateway"])
@pytest.mark.parametrize("media_type", ["text/html", "application/json"])
def test_response_of_another_program(tmp_path: Path, status: str, media_type: str) -> None:
    """After a response that is not JSON, such as a load balancer's, the remover tries again."""
    is_server_up = Event()
    server = OneNode()

    def load_balancer(environ: dict[str, Any], start_response: Callable[..., Any]) -> list[bytes]:
        if is_server_up.is_set():
            return server(environ, start_response)
        start_response(status, [("Content-Type", media_type), ("Connection", "close")])
        return [b"<html>"]

    write_account(tmp_path)
    with serving(load_balancer, tmp_path) as api, remover(api, watch_timeout_s=600) as process:
        assert "can't watch the cluster" in process.stdout.readline()
        is_server_up.set()
        assert server.patched.wait(60)


def test_an_expired_version_is_no_warning(tmp_path: Path) -> None:
    """If a watch is refused with the HTTP status 410, the remover lists the objects again without a warning."""
    write_account(tmp_path)
    with serving(OneNode(refusal_status=410), tmp_path) as api, remover(api, watch_timeout_s=600) as process:
        lists = 0
        while lists <= 3:  # there are three kinds of objects, so the fourth list follows a refused watch
            line = process.stdout.readline()
            assert line
            assert "can't watch the cluster" not in line
            lists += "watching the cluster" in line
