"""Stands in front of the lab's registry, as the load balancer and the token service of a large registry do.

  python front_door.py PORT REGISTRY_PORT PLAN

`PLAN` is a JSON file, which is read for each request. Its keys are patterns for the path. Its values are the status to
respond with, null for no response, or `HOLD`. Repositories with `private` in their name need the login, and others any
token.
"""

import base64
import json
import re
import sys
import threading
import time
from contextlib import closing
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from lab.nodes.upstream import LOGIN, NAME

#: In place of a status: the request waits until the plan changes.
HOLD = 0
_CHALLENGE = {"WWW-Authenticate": f'Bearer realm="http://{NAME}/token",service="lab"'}


class _Handler(BaseHTTPRequestHandler):
    def _answer(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        given = self.headers.get("Authorization", "")
        while HOLD in (planned := self._planned()):
            time.sleep(0.1)
        if planned and planned[0] is None:
            threading.Event().wait()
        elif self.path.startswith("/token"):
            token = "member" if given == f"Basic {base64.b64encode(LOGIN.encode()).decode()}" else "guest"
            status = 404 if self.command == "POST" else 200
            self._send(planned[0] if planned else status, {}, json.dumps({"token": token}).encode())
        elif not given.startswith("Bearer member" if "private" in self.path else "Bearer "):
            self._send(401, _CHALLENGE)
        elif planned:
            self._send(planned[0], {})
        else:
            with closing(HTTPConnection("127.0.0.1", int(sys.argv[2]))) as registry:
                registry.request(self.command, self.path, headers=dict(self.headers))
                response = registry.getresponse()
                self._send(response.status, dict(response.headers), response.read())

    do_GET = do_HEAD = do_POST = _answer  # noqa: N815 - http.server looks for these names

    def _planned(self) -> list[int | None]:
        plan = json.loads(Path(sys.argv[3]).read_text())
        return [status for pattern, status in plan.items() if re.search(pattern, self.path)]

    def _send(self, status: int, headers: dict[str, str], body: bytes = b"") -> None:
        self.send_response(status)
        for name, value in {"Content-Length": str(len(body)), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)


if __name__ == "__main__":
    ThreadingHTTPServer(("", int(sys.argv[1])), _Handler).serve_forever()
