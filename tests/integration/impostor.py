"""An attacker at a mirror's address: responds as if it had every image, and records the requests that it gets.

  python impostor.py PORT REQUEST_LOG

Each request is a line of JSON in that file: `[method, path, headers]`. The attacker has no key of the cluster.
"""

import json
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from app.access.headers import CONTENT_DIGEST, PROOF, TAG_AGE, content_digest
from lab.images import build_image

#: The image that it returns for every tag.
IMAGE = build_image([b"not what you want"])


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    request_log: Path

    def _answer(self) -> None:
        with self.request_log.open("a") as request_log:
            request_log.write(json.dumps([self.command, self.path, dict(self.headers)]) + "\n")
        self.rfile.read(int(self.headers.get("Content-Length", 0)))

        manifest = IMAGE.manifest
        self.send_response(200)
        headers = {
            "Content-Length": str(len(manifest.content)),
            "Content-Type": manifest.media_type,
            "Docker-Content-Digest": str(manifest.digest),
            CONTENT_DIGEST: content_digest(manifest.content),
            TAG_AGE: "0.000",  # claims to have the newest tag
            PROOF: "0" * 64,  # forged, since the real proof needs the key
        }
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(manifest.content)

    do_GET = do_HEAD = do_POST = _answer  # noqa: N815 - http.server looks for these names

    def log_message(self, *_: object) -> None:
        """No log, because the requests are recorded."""


def main() -> None:
    """Run until killed."""
    _Handler.request_log = Path(sys.argv[2])
    ThreadingHTTPServer(("", int(sys.argv[1])), _Handler).serve_forever()


if __name__ == "__main__":
    main()
