"""What containerd is told about a tag in an *air gap*, where the nodes' newest build wins since there is no registry.

The real `RelayService` asks a fake peer here. `tests/app/fetch/search/test_builds.py` has the rules for the choice.
"""

from gevent import socket

from app.hosts.registries import DEFAULT
from lab.fakes.peers import Behaviour, FakePeer, Request, serving, status
from lab.fakes.permissive import make_air_gaps
from lab.fakes.upstream import FakeUpstream, make_tag_rule
from lab.images import TestImage, build_image
from tests.app.fetch.relaying_node import relaying_node
from tests.app.registry.registry_app import RegistryApp


def _holder_that_fails_to_send_the_config(image: TestImage) -> Behaviour:
    def behave(peer: FakePeer, connection: socket.socket, request: Request) -> bool:
        if str(image.config.digest) in request.target:
            return status(500)(peer, connection, request)
        return serving(image.manifest.content, media_type=image.manifest.media_type)(peer, connection, request)

    return behave


def test_if_a_build_cannot_be_read_the_error_names_the_undelivered_part_and_advises_no_import() -> None:
    """The mirror has one build of the tag and a peer has another, so an import would not help."""
    peers_build = build_image([b"another build"])
    with relaying_node(_holder_that_fails_to_send_the_config(peers_build)) as node:
        node.source.air_gaps = make_air_gaps(DEFAULT)
        tag_rule = make_tag_rule(node.store, upstream=FakeUpstream(is_air_gap=True))
        client = RegistryApp(store=node.store, peers=node.source, tag_rule=tag_rule).client()

        response = client.head(
            "/v2/library/nginx/manifests/1.27?ns=docker.io", headers={"User-Agent": "containerd/v2.4.0"}
        )

    # containerd shows the status line in its error.
    assert response.status.startswith("424 rykte: can't tell which of this tag's images is the newest")
    assert f"a node may have {peers_build.config.digest}, but has not delivered it" in response.status
    assert "import" not in response.status
