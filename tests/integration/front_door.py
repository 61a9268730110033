"""A proxy before the lab's registry, which plays the load balancer and the token service of a large registry.

Tests start it with `behind_front_door`, which runs this file as a program on the registry's host:

  python -m tests.integration.front_door PORT REGISTRY_PORT PLAN_FILE

Each request needs a token from `/token`. Anybody gets a guest's token, but a repository with `private` in its name
needs the token that only `LOGIN` gets. The *plan* says which requests fail. The proxy reads it for each request, so a
test can change it at any time.
"""

import base64
import json
import re
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from functools import partial
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import TYPE_CHECKING

from lab.nodes.upstream import LOGIN, REGISTRY, UPSTREAM_PORT
from lab.waiting import wait_until

if TYPE_CHECKING:  # the program starts faster without this import
    from lab.nodes.lab import Lab

#: For each pattern of a path: the status to respond with, `HOLD`, or None to never respond.
Plan = Mapping[str, int | None]
#: In place of a status: the request waits until the plan changes.
HOLD = 0

_FRONT_DOOR_PORT = UPSTREAM_PORT + 1
_CHALLENGE = {"WWW-Authenticate": f'Bearer realm="http://{REGISTRY}/token",service="lab"'}
_RIGHT_LOGIN = f"Basic {base64.b64encode(LOGIN.encode()).decode()}"


@contextmanager
def behind_front_door(lab: Lab) -> Iterator[Callable[[Plan], None]]:
    """Lead the nodes' new connections to the registry through the proxy. Yield a function that sets its plan."""
    namespace = lab.upstream.namespace
    plan_file = lab.directory / "front-door.json"

    def set_plan(plan: Plan) -> None:
        draft = plan_file.with_suffix(".new")
        draft.write_text(json.dumps(plan))
        draft.replace(plan_file)

    set_plan({})
    command = [sys.executable, "-m", __name__, str(_FRONT_DOOR_PORT), str(UPSTREAM_PORT), str(plan_file)]
    proxy = lab.new_process(command, namespace, log_name="front-door.log")
    proxy.start()
    try:
        wait_until("the front door listens", partial(namespace.is_listening, _FRONT_DOOR_PORT), timeout_s=20)
        namespace.redirect(UPSTREAM_PORT, _FRONT_DOOR_PORT)
        yield set_plan
    finally:
        namespace.restore_connectivity()
        proxy.stop()


class _Handler(BaseHTTPRequestHandler):
    registry_port: int
    plan_file: Path

    def _respond(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        while HOLD in (statuses := self._planned_statuses()):
            time.sleep(0.1)

        planned_status = statuses[0] if statuses else None
        if statuses and planned_status is None:
            threading.Event().wait()  # forever
        elif self.path.startswith("/token"):
            self._send_token(planned_status)
        elif not self._has_sufficient_token():
            self._send(401, _CHALLENGE)
        elif planned_status is not None:
            self._send(planned_status, {})
        else:
            self._forward_to_registry()

    do_GET = do_HEAD = do_POST = _respond  # noqa: N815 - http.server looks for these names

    def _planned_statuses(self) -> list[int | None]:
        plan = json.loads(self.plan_file.read_text())
        return [status for pattern, status in plan.items() if re.search(pattern, self.path)]

    def _has_sufficient_token(self) -> bool:
        needed = "Bearer member" if "private" in self.path else "Bearer "
        return self.headers.get("Authorization", "").startswith(needed)

    def _send_token(self, planned_status: int | None) -> None:
        token = "member" if self.headers.get("Authorization") == _RIGHT_LOGIN else "guest"
        # containerd tries OAuth's POST first. After a 404, it repeats the request as a GET with the login.
        usual_status = 404 if self.command == "POST" else 200
        self._send(planned_status or usual_status, {}, json.dumps({"token": token}).encode())

    def _forward_to_registry(self) -> None:
        with closing(HTTPConnection("127.0.0.1", self.registry_port)) as registry:
            registry.request(self.command, self.path, headers=dict(self.headers))
            response = registry.getresponse()
            self._send(response.status, dict(response.headers), response.read())

    def _send(self, status: int, headers: dict[str, str], body: bytes = b"") -> None:
        self.send_response(status)
        for name, value in {"Content-Length": str(len(body)), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)


def main() -> None:
    """Run until killed."""
    port, registry_port, plan_file = sys.argv[1:]
    _Handler.registry_port = int(registry_port)
    _Handler.plan_file = Path(plan_file)
    ThreadingHTTPServer(("", int(port)), _Handler).serve_forever()


if __name__ == "__main__":
    main()
