"""What containerd is told about a tag in an *air gap*, a cluster that has no registry.

Operators import images into such a cluster by hand, so two nodes can have different images, or *builds*, under one tag.
The mirror then resolves the tag to the newest build, whose date it reads from the image's config. If it can't get a
config, it must refuse the pull, and containerd shows the status line of that refusal in the pod's events.

Here the mirror's real code asks one fake peer. The rules for the choice are tested in
`tests/app/fetch/search/test_builds.py`.
"""

from gevent import socket

from lab.fakes.peers import Behaviour, FakePeer, Request, serving, status
from lab.fakes.upstream import FakeUpstream
from lab.images import TestImage, build_image
from tests.app.fetch.relaying_node import relaying_node
from tests.app.registry.registry_app import RegistryApp


def _peer_that_sends_manifest_but_no_config(image: TestImage) -> Behaviour:
    def behave(peer: FakePeer, connection: socket.socket, request: Request) -> bool:
        if str(image.config.digest) in request.target:
            return status(500)(peer, connection, request)
        return serving(image.manifest.content, media_type=image.manifest.media_type)(peer, connection, request)

    return behave


def test_the_refusal_names_the_config_that_a_peer_has_not_delivered() -> None:
    """Other refusals advise an import. That would not help here, since the mirror and the peer each have a build."""
    peers_build = build_image([b"another build"])
    with relaying_node(_peer_that_sends_manifest_but_no_config(peers_build)) as node:
        options = {"upstream": FakeUpstream(is_air_gap=True), "finder": node.finder}
        client = RegistryApp(store=node.store, peers=node.source, name_options=options).client()

        response = client.head(
            "/v2/library/nginx/manifests/1.27?ns=docker.io", headers={"User-Agent": "containerd/v2.4.0"}
        )

    assert response.status.startswith("424 rykte: can't tell which of this tag's images is right")
    assert f"a node may have {peers_build.config.digest}, but has not delivered it" in response.status
    assert "import" not in response.status
