"""A registry whose repositories need different logins, and a credential provider that plays ECR for it."""

import base64
import json
import socket
import ssl
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from http.client import responses
from typing import Any

from gevent.pool import Pool
from gevent.pywsgi import WSGIServer

from lab.images import TestImage
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.node import Node
from lab.kubernetes.registry import SYSTEM_REGISTRY
from lab.tls_options import tls_options

#: The registry shares its host, and so its certificate, with that of the system's images.
PORT = 8443
REGISTRY = f"{SYSTEM_REGISTRY}:{PORT}"


class TenantsRegistry:
    """A WSGI application with one image in each repository, and Basic authentication."""

    def __init__(self, images: Mapping[str, TestImage], may_read: Callable[[str, str], bool]) -> None:
        """`images` are by repository, and have the tag `1`. `may_read` gets USER:PASSWORD, and the repository."""
        self._images = images
        self._may_read = may_read
        self.is_down = False

    def __call__(self, environ: Mapping[str, Any], start_response: Callable[..., object]) -> list[bytes]:
        status, headers, body = self._choose_response(environ["PATH_INFO"], environ.get("HTTP_AUTHORIZATION", ""))
        # The server outlives each test, so a connection that containerd kept open would count as that test's leak.
        headers |= {"Content-Length": str(len(body)), "Connection": "close"}
        start_response(f"{status} {responses[status]}", list(headers.items()))
        return [] if environ["REQUEST_METHOD"] == "HEAD" else [body]

    def _choose_response(self, path: str, authorization: str) -> tuple[int, dict[str, str], bytes]:
        if self.is_down:
            return 503, {}, b""

        repository, _kind, reference = path.removeprefix("/v2/").rsplit("/", 2)
        login = base64.b64decode(authorization.removeprefix("Basic ")).decode()
        if not self._may_read(login, repository):
            return 401, {"WWW-Authenticate": 'Basic realm="test"'}, b""

        image = self._images[repository]
        blobs_by_reference = {"1": image.top} | {str(digest): blob for digest, blob in image.blobs.items()}
        if reference not in blobs_by_reference:
            return 404, {}, b""
        blob = blobs_by_reference[reference]
        return 200, {"Content-Type": blob.media_type, "Docker-Content-Digest": str(blob.digest)}, blob.content


@contextmanager
def running_registry(cluster: Cluster, registry: TenantsRegistry) -> Iterator[None]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(cluster.system.certificate, cluster.system.key)
    with cluster.system.namespace.entered():
        listener = socket.create_server((cluster.system.namespace.address, PORT))

    environ = {"SERVER_NAME": SYSTEM_REGISTRY}  # or the server would look up its name
    server = WSGIServer(listener, registry, spawn=Pool(), log=None, environ=environ, **tls_options(context))
    server.start()
    try:
        yield
    finally:
        server.stop(0)


def install_credential_provider(node: Node) -> None:
    """Let the node's kubelet get a new token for each pull below `cloud/`. Restarts the kubelet."""
    api_version = "credentialprovider.kubelet.k8s.io/v1"
    response = {
        "apiVersion": api_version,
        "kind": "CredentialProviderResponse",
        "cacheKeyType": "Image",
        "cacheDuration": "0s",
        "auth": {f"{REGISTRY}/cloud": {"username": "cloud", "password": f"{node.name}-$(date +%s%N)"}},
    }
    program = node.root / "etc/cloud"
    program.write_text(f"#!/bin/sh\ncat >/dev/null\ncat <<END\n{json.dumps(response)}\nEND\n")
    program.chmod(0o755)

    provider = {
        "name": program.name,
        "apiVersion": api_version,
        "matchImages": [f"{REGISTRY}/cloud"],
        "defaultCacheDuration": "0s",
    }
    config = {"apiVersion": "kubelet.config.k8s.io/v1", "kind": "CredentialProviderConfig", "providers": [provider]}
    (node.root / "etc/providers.json").write_text(json.dumps(config))

    flags = "--image-credential-provider-config=/etc/providers.json --image-credential-provider-bin-dir=/etc"
    flags_file = node.root / "var/lib/kubelet/kubeadm-flags.env"
    flags_file.write_text(flags_file.read_text().replace('="', f'="{flags} ', 1))
    node.run("systemctl", "restart", "kubelet")
