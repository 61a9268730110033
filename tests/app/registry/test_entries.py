"""The layer that redirects containerd's checks."""

import time
from pathlib import Path
from typing import Any

from app.access.access import Access, AccessLayer
from app.oci.key import CHECK_REGISTRY, parse_image_name
from app.registry.redirects import RedirectLayer
from app.source import ADMITTED
from app.telemetry.metrics import Metrics
from app.upstream.check import RegistryCheck


def test_only_a_running_check_is_redirected(tmp_path: Path) -> None:
    """A running check gets a redirect without a token, but no claim to its connection. Other requests get nothing."""
    seen: list[tuple[bool, bool, str, str | None]] = []

    def request(digest: str, ns: str) -> None:
        path = f"/v2/app/manifests/{digest}"
        environ: dict[str, Any] = {"REQUEST_METHOD": "HEAD", "PATH_INFO": path, "REMOTE_ADDR": "127.0.0.1"}
        environ["QUERY_STRING"], responses = f"ns={ns}", []
        layer(environ, lambda status, headers: responses.append((status[:3], dict(headers))))
        status, headers = responses[0]
        assert (headers.get("Connection") == "close") == (ns == CHECK_REGISTRY)
        seen.append((layer.admits(environ), ADMITTED in environ, status, headers.get("Location")))

    def pull(name: str, _timeout_s: float) -> str:
        request(name.partition("@")[2], CHECK_REGISTRY)
        request(f"sha256:{'0' * 64}", CHECK_REGISTRY)
        request(name.partition("@")[2], "a.test")
        return ""

    gate = AccessLayer(
        Access([b"key"], time.time), lambda *_: [b"content"], Metrics(), time.monotonic, str, is_open=False
    )
    layer = RedirectLayer(RegistryCheck(pull, lambda: tmp_path, lambda _token: False), gate)
    layer.check(parse_image_name("a.test/app:v1"), 1.0)
    assert seen[:2] == [(True, False, "307", "https://a.test/v2/app/manifests/v1"), (False, False, "404", None)]
    assert seen[2][1:] == (False, "401", None)
