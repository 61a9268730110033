"""An attacker at a mirror's address: responds as if it had every image, and records the requests that it gets.

  python impostor.py PORT NOTES

Each request is a line of JSON in the file NOTES, with method, path and headers. The attacker has no key of the cluster.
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
    notes: Path

    def _answer(self) -> None:
        with self.notes.open("a") as notes:
            notes.write(json.dumps([self.command, self.path, dict(self.headers)]) + "\n")
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        manifest = IMAGE.manifest
        self.send_response(200)
        for name, value in {
            "Content-Length": str(len(manifest.content)),
            "Content-Type": manifest.media_type,
            "Docker-Content-Digest": str(manifest.digest),
            CONTENT_DIGEST: content_digest(manifest.content),
            TAG_AGE: "0.000",  # claims to have the newest tag
            PROOF: "0" * 64,
        }.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(manifest.content)

    do_GET = do_HEAD = do_POST = _answer  # noqa: N815 - http.server looks for these names

    def log_message(self, *_: object) -> None:
        """No log, because the requests are recorded."""


def main() -> None:
    """Run until killed."""
    _Handler.notes = Path(sys.argv[2])
    ThreadingHTTPServer(("", int(sys.argv[1])), _Handler).serve_forever()


if __name__ == "__main__":
    main()
