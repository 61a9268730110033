"""A program that has the cluster's key, and responds to other mirrors in place of a node's mirror.

  python hostile_member.py PORT KEY_FILE PLAN

`PLAN` is a JSON file, which is read for each request. Its keys are patterns for the method and the path. Its values
have the media type of the response, and the file with its body. All other requests get a 404.
"""

import json
import re
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any

from gevent.pywsgi import WSGIServer

from app.access.access import Access
from app.access.key_file import read_http_keys
from app.access.layer import AccessLayer
from app.telemetry.metrics import Metrics


def _respond(plan_file: Path, environ: dict[str, Any], start_response: Any) -> list[bytes]:
    for pattern, (media_type, file) in json.loads(plan_file.read_text()).items():
        if re.search(pattern, f"{environ['REQUEST_METHOD']} {environ['PATH_INFO']}"):
            body = Path(file).read_bytes()
            start_response("200 OK", [("Content-Type", media_type), ("Content-Length", str(len(body)))])
            return [] if environ["REQUEST_METHOD"] == "HEAD" else [body]
    start_response("404 Not Found", [("Content-Length", "0")])
    return []


def main() -> None:
    """Run until killed."""
    port, key_file, plan_file = sys.argv[1:]
    access = Access(read_http_keys(Path(key_file)), time.time)
    metrics = Metrics()

    def app(environ: dict[str, Any], start_response: Any) -> Any:
        # The product's own layer signs the responses. It accepts whichever address the other mirror has used.
        layer = AccessLayer(
            access,
            partial(_respond, Path(plan_file)),
            metrics,
            clock=time.monotonic,
            own_address=lambda: environ["HTTP_HOST"],
            node_name="hostile",
            is_open=False,
        )
        return layer(environ, start_response)

    WSGIServer(("0.0.0.0", int(port)), app).serve_forever()


if __name__ == "__main__":
    main()
