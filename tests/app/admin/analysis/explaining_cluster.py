"""A node that predicts pulls with the real `Explainer`, and its two peers."""

import dataclasses
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from types import SimpleNamespace

import pytest

from app.access.headers import TAG_AGE, TAG_STATE
from app.admin.analysis.explain import Explainer
from app.admin.documents import Explanation
from app.content.values import Repository
from app.content.walk import media_type_of
from app.doctor.diagnosis import Diagnosis
from app.hosts.registries import DEFAULT
from app.local.verifier import Verifier
from app.oci.key import Digest, Key, parse_image_name, parse_typed_name
from app.oci.media_types import OCI_INDEX
from app.oci.platform import own_platform
from app.peers.probe import Hit, tag_state_header
from lab.fakes.peers import FakePeer, Request, dead_member, serving, status
from lab.fakes.permissive import make_air_gaps, make_local_source
from lab.fakes.upstream import FakeUpstream, make_names
from lab.images import TestImage, build_image, build_index
from tests.app.admin.reporting_node import NGINX, ReportingNode
from tests.app.fetch.relaying_node import RelayingNode

NGINX_REPOSITORY = ("docker.io", "library/nginx")
#: The image for this node's platform. Its layers have 3,000 and 1,000 bytes.
OWN_BUILD = build_image([b"a" * 3000, b"b" * 1000])
LARGE_LAYER, SMALL_LAYER = OWN_BUILD.layers
#: What the tag `NGINX` stands for.
INDEX = build_index({"plan9/mips": build_image([b"foreign"]), own_platform(): OWN_BUILD})
NGINX_BY_DIGEST = f"nginx@{INDEX.digest}"
NGINX_IMAGE = Key(*NGINX_REPOSITORY, INDEX.digest)
#: An image without an index, which can't run on this node.
FOREIGN_BUILD = build_image([b"foreign"], platform="plan9/mips")

# Regular expressions for `--immutable-tags`.
ALL_TAGS = "."
NO_TAGS = "(?!)"


class Cluster:
    """`node-1`, which explains and has no images; `peer-a`, which has `INDEX`; and the node `dead`.

    The filters of both other nodes claim that image. The node asks `peer-a` by the real code of a pull.
    """

    def __init__(self) -> None:
        self.peer = FakePeer(self._serve)
        #: What the peer has in the repository of `NGINX`. It has no other.
        self.blobs_of_peer = {str(digest): blob.content for digest, blob in INDEX.blobs.items()}
        #: The peer's response for the tag. `age_s` is the time since the registry has confirmed that digest.
        self.tag_of_peer = Hit(INDEX.target, age_s=60.0)
        self.obstacles = Diagnosis()
        #: The names of the faults that may keep the node from noticing an outage.
        self.outage_faults: list[str] = []
        self.upstream = FakeUpstream()
        self.configure_node()

    def configure_node(self, **options: str) -> None:
        """Replace the node by an empty one with these options."""
        self.node = ReportingNode(**options)
        immutable_tags = options.get("immutable_tags", NO_TAGS)
        config = self.node.status.config
        self.names = make_names(
            self.node.store,
            immutable=immutable_tags,
            upstream=self.upstream,
            admission=config.admission(),
            checks_with_secret=config.check_with_secret,
            shared_prefixes=config.shared_registries,
        )
        for claimed in (parse_image_name(NGINX), *(Key(*NGINX_REPOSITORY, digest) for digest in INDEX.blobs)):
            self.node.directory.holders[claimed.fingerprint] = [dead_member(), self.peer.member]

    def enter_air_gap(self, caches: tuple[str, ...] = (), **options: str) -> None:
        """Take the registry away. `caches` are pull-through caches that containerd can still ask."""
        self.upstream.is_air_gap = True
        self.configure_node(**{"immutable_tags": ALL_TAGS, **options})
        self.node.status = dataclasses.replace(self.node.status, air_gaps=make_air_gaps(DEFAULT, caches=caches))

    def replace_image_of_peer(self, image: TestImage) -> None:
        self.blobs_of_peer = {str(digest): blob.content for digest, blob in image.blobs.items()}
        self.tag_of_peer = Hit(image.target, age_s=60.0)
        for digest in image.blobs:
            self.node.directory.holders[Key(*NGINX_REPOSITORY, digest).fingerprint] = [self.peer.member]

    def explain(self, name: str = NGINX, *, for_new_node: bool = False) -> Explanation:
        """Explain a pull by the node itself, or by a new node that has no images and has `node-1` as a peer."""
        with self.explainer() as explainer:
            if for_new_node:
                return explainer.for_empty_node(outages=()).explain(parse_typed_name(name))
            return explainer.explain(parse_typed_name(name))

    def explain_digest(self, digest: Digest, reported: Repository = NGINX_REPOSITORY) -> Explanation:
        """Explain a bare digest, if both other nodes have reported images in this repository."""
        with self.explainer() as explainer:
            return explainer.explain_digest(digest, {reported: {"dead", "peer-a"}}, unknown_nodes=0)

    @contextmanager
    def explainer(self) -> Iterator[Explainer]:
        node = self.node.status
        with ExitStack() as cleanup:
            verifier = Verifier(node.store, node.metrics)
            cleanup.callback(verifier.stop)
            pull_path = cleanup.enter_context(closing(RelayingNode([self.peer])))
            resolver = self.names.resolver
            images = dataclasses.replace(resolver.images, peers=pull_path.source, finder=pull_path.finder)
            yield Explainer(
                node=node,
                local=make_local_source(node.store, verifier),
                finder=pull_path.finder,
                names=dataclasses.replace(resolver, images=images),
                manifests=self.names.manifests,
                obstacles=SimpleNamespace(
                    of=lambda _registry: self.obstacles, of_outage=lambda _registry: self.outage_faults
                ),
            )

    def _serve(self, peer: FakePeer, connection: socket.socket, request: Request) -> bool:
        path, _, _ = request.target.partition("?")
        _, _, reference = path.rpartition("/")
        headers = {}
        if reference == str(parse_image_name(NGINX).reference):
            reference = str(self.tag_of_peer.descriptor.digest)
            if self.tag_of_peer.age_s is not None:
                headers[TAG_AGE] = str(self.tag_of_peer.age_s)
            headers[TAG_STATE] = tag_state_header(self.tag_of_peer.tag_state)

        content = self.blobs_of_peer.get(reference)
        if content is None or not path.startswith("/v2/library/nginx/"):
            return status(404)(peer, connection, request)
        media_type = media_type_of(content) or OCI_INDEX  # wrong bytes may have no type
        respond = serving(content, digest=Digest.parse(reference), media_type=media_type, extra=headers)
        return respond(peer, connection, request)


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    cluster = Cluster()
    with cluster.peer:
        yield cluster
    cluster.upstream.stop()
