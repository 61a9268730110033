"""What `ContentHandler` responds to a request for a manifest or a blob, and where it takes the content from.

containerd asks the mirror before it asks the registry, which it names in the parameter `ns`. The mirror has two
sources: its own store, and then its peers. If no source has the content, the mirror responds with 404. That is no
failure: it sends containerd on to the registry.

The fixture `mirror` has the image `docker.io/library/nginx:1.27`, with the layers `layer one` and `layer two` of 9
bytes each. By default it resolves all tags itself, and takes a request without `ns` as one for docker.io. A test gives
content to the peers with `mirror.peers.put`, and finds what they were asked in `mirror.peers.queries`. A request with
the headers `FROM_PEER` comes from another mirror.

The tests also cover `parsing.py`, which finds out what is requested, and by whom.
"""

import json

import gevent
import pytest

from app.oci.key import ALGORITHMS, DOCTOR_REGISTRY, Digest, parse_image_name
from app.oci.media_types import DOCKER_LIST, DOCKER_MANIFEST, INDEX_TYPES, OCI_INDEX, OCI_MANIFEST
from lab.fakes.permissive import make_admission
from lab.fakes.upstream import FakeUpstream
from tests.app.registry.registry_app import (
    FROM_PEER,
    IMAGE_NAME,
    MATCHES_NO_TAG,
    RegistryApp,
    blob_path,
    error_code,
)

# -- headers and bodies: the mirror responds as a registry would --


def test_head_of_a_tag_describes_the_manifest_without_a_body(mirror: RegistryApp) -> None:
    response = mirror.client().head("/v2/library/nginx/manifests/1.27?ns=docker.io")

    manifest = mirror.image.manifest
    assert response.status_code == 200
    assert response.headers["Docker-Content-Digest"] == str(manifest.digest)
    assert response.headers["Content-Length"] == str(len(manifest.content))
    assert response.headers["Content-Type"] == OCI_MANIFEST
    assert response.data == b""


@pytest.mark.parametrize("reference", ["1.27", "{digest}"], ids=["by tag", "by digest"])
def test_a_manifest_is_served_with_its_media_type(mirror: RegistryApp, reference: str) -> None:
    response = mirror.client().get("/v2/library/nginx/manifests/" + reference.format(digest=mirror.image.digest))

    assert response.data == mirror.image.manifest.content
    assert response.content_type == OCI_MANIFEST
    assert response.headers["ETag"] == f'"{mirror.image.digest}"'


def test_a_layer_is_served_as_an_octet_stream(mirror: RegistryApp) -> None:
    response = mirror.client().get(blob_path(b"layer one"))

    assert response.data == b"layer one"
    assert response.content_type == "application/octet-stream"
    assert response.headers["Accept-Ranges"] == "bytes"
    assert response.headers["Content-Length"] == "9"


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_blobs_are_served_by_each_digest_algorithm_that_containerd_accepts(mirror: RegistryApp, algorithm: str) -> None:
    digest = mirror.store.put_blob(b"long hash", algorithm=algorithm)
    assert mirror.client().get(f"/v2/library/nginx/blobs/{digest}").data == b"long hash"


def test_a_manifest_is_also_served_below_blobs(mirror: RegistryApp) -> None:
    """containerd asks there after a 404 below `manifests/`."""
    assert mirror.client().head(f"/v2/library/nginx/blobs/{mirror.image.digest}").status_code == 200


def test_a_layer_is_not_served_below_manifests(mirror: RegistryApp) -> None:
    assert mirror.client().head(f"/v2/library/nginx/manifests/{Digest.of(b'layer one')}").status_code == 404


@pytest.mark.parametrize("media_type", [OCI_MANIFEST, OCI_INDEX, DOCKER_MANIFEST, DOCKER_LIST])
@pytest.mark.parametrize("source", ["own store", "peer"])
def test_a_manifest_keeps_its_media_type_below_blobs(mirror: RegistryApp, source: str, media_type: str) -> None:
    """containerd fails a pull if a manifest comes as an octet stream."""
    is_index = media_type in INDEX_TYPES
    parts = {"manifests": []} if is_index else {"config": mirror.image.config.as_json(), "layers": []}
    content = json.dumps({"mediaType": media_type, **parts}).encode()
    if source == "peer":
        mirror.peers.put(content, media_type)
    else:
        mirror.store.put_blob(content, sources=[("docker.io", "library/nginx")])
    client = mirror.client()

    assert client.head(blob_path(content)).content_type == media_type
    assert client.get(blob_path(content)).content_type == media_type


@pytest.mark.parametrize("media_type", ["", "text/html", "application/vnd.oci.image.config.v1+json"])
def test_a_peers_media_type_is_ignored_unless_the_blob_is_a_manifest(mirror: RegistryApp, media_type: str) -> None:
    mirror.peers.put(b"a peer's blob", media_type)
    assert mirror.client().head(blob_path(b"a peer's blob")).content_type == "application/octet-stream"


@pytest.mark.parametrize("coding", ["gzip", "zstd;q=1.0, gzip;q=0.8, deflate;q=0.5"])
def test_responses_are_not_compressed(mirror: RegistryApp, coding: str) -> None:
    response = mirror.client().get(blob_path(b"layer one"), headers={"Accept-Encoding": coding})

    assert "Content-Encoding" not in response.headers
    assert response.data == b"layer one"


# -- ranges and conditional requests --


@pytest.mark.parametrize(
    ("header", "data", "content_range"),
    [
        pytest.param("bytes=6-", b"one", "bytes 6-8/9", id="open end"),
        pytest.param("bytes=0-4", b"layer", "bytes 0-4/9", id="closed"),
    ],
)
def test_a_single_range_gets_a_206_with_its_bytes(
    mirror: RegistryApp, header: str, data: bytes, content_range: str
) -> None:
    response = mirror.client().get(blob_path(b"layer one"), headers={"Range": header})

    assert response.status_code == 206
    assert response.headers.get("Content-Range") == content_range
    assert response.data == data
    assert response.headers["Content-Length"] == str(len(data))


@pytest.mark.parametrize(
    "header",
    [
        pytest.param("bytes=0-", id="from the start"),
        pytest.param("bytes=-3", id="suffix is unsupported"),
        pytest.param("bytes=0-0,2-3", id="several are unsupported"),
    ],
)
def test_a_complete_or_unsupported_range_gets_the_whole_blob(mirror: RegistryApp, header: str) -> None:
    response = mirror.client().get(blob_path(b"layer one"), headers={"Range": header})

    assert response.status_code == 200
    assert "Content-Range" not in response.headers
    assert response.data == b"layer one"
    assert response.headers["Content-Length"] == "9"


def test_a_range_beyond_the_end_gets_a_416_with_the_size(mirror: RegistryApp) -> None:
    response = mirror.client().get(blob_path(b"layer one"), headers={"Range": "bytes=9-"})

    assert response.status_code == 416
    assert response.headers.get("Content-Range") == "bytes */9"


def test_no_layer_is_mounted_lazily(mirror: RegistryApp) -> None:
    """The stargz snapshotter reads a layer piece by piece while the container runs, always from the same host.

    A mirror can't promise to have the layer for that long. Version 0.19 chooses its host by a request for `bytes=0-1`,
    so exactly that range gets a 404.
    """
    mirror.peers.put(b"a peer's layer")
    for content in (b"layer one", b"a peer's layer"):
        assert mirror.client().get(blob_path(content), headers={"Range": "bytes=0-1"}).status_code == 404
        assert mirror.client().get(blob_path(content), headers={"Range": "bytes=0-2"}).data == content[:3]


def test_head_ignores_ranges(mirror: RegistryApp) -> None:
    """RFC 9110 §14.2 demands this."""
    response = mirror.client().head(blob_path(b"layer one"), headers={"Range": "bytes=6-"})

    assert response.status_code == 200
    assert response.headers["Content-Length"] == "9"


def test_a_client_that_has_the_content_gets_a_304_without_a_body(mirror: RegistryApp) -> None:
    path = blob_path(b"layer one")

    response = mirror.client().get(path, headers={"If-None-Match": f'"{Digest.of(b"layer one")}"'})

    assert response.status_code == 304
    assert response.data == b""
    assert mirror.read_metric("rykte_requests_inflight") == 0  # the request has ended, although no body was sent


# -- the choice of the source: the own store comes first, and damaged or lost content is skipped --


def test_peers_are_asked_only_for_content_that_this_node_lacks(mirror: RegistryApp) -> None:
    mirror.peers.put(b"a peer's layer")
    client = mirror.client()

    assert client.get(blob_path(b"layer one")).data == b"layer one"
    assert mirror.peers.queries == []
    assert client.get(blob_path(b"a peer's layer")).data == b"a peer's layer"
    assert len(mirror.peers.queries) == 1


@pytest.mark.parametrize(
    ("method", "headers", "download_start"),
    [
        pytest.param("GET", {}, 0, id="whole blob"),
        pytest.param("GET", {"Range": "bytes=2-"}, 2, id="rest of the blob"),
        pytest.param("HEAD", {}, None, id="HEAD"),
        pytest.param("GET", {"If-None-Match": f'"{Digest.of(b"layer")}"'}, None, id="conditional"),
    ],
)
def test_a_source_learns_where_a_download_starts(
    mirror: RegistryApp, method: str, headers: dict[str, str], download_start: int | None
) -> None:
    """A peer may serve a download from a file that is still growing. Other requests have no `download_start`."""
    mirror.peers.put(b"layer")

    mirror.client().open(blob_path(b"layer"), method=method, headers=headers)

    (query,) = mirror.peers.queries
    assert query.download_start == download_start


@pytest.mark.parametrize("name", [pytest.param("", id="empty"), "node-2", pytest.param("n" * 200, id="too long")])
def test_a_source_learns_the_name_of_the_asking_mirror(mirror: RegistryApp, name: str) -> None:
    mirror.client().get(blob_path(b"a peer's layer"), headers={"Rykte-Forwarded-By": name})
    assert [query.forwarded_by for query in mirror.peers.queries] == [name[:128]]  # a long name is cut


def test_a_source_that_fails_to_deliver_is_skipped(mirror: RegistryApp) -> None:
    """The own copy of `shared` is damaged, so the peers' copy is sent. For `lost`, no further source is left."""
    client = mirror.client()
    mirror.peers.put(b"lost", is_gone=True)
    local_copy = mirror.store.put_blob(b"shared")
    mirror.store.damage(local_copy, b"SHARED")
    mirror.peers.put(b"shared")

    assert client.get(blob_path(b"shared")).data == b"shared"
    assert error_code(client.get(blob_path(b"lost"))) == "BLOB_UNKNOWN"


def test_a_damaged_blob_gets_a_404_and_is_counted(mirror: RegistryApp) -> None:
    mirror.store.put_blob(b"good bytes")

    mirror.store.damage(Digest.of(b"good bytes"), b"bad  bytes")

    assert mirror.client().get(blob_path(b"good bytes")).status_code == 404
    assert mirror.read_metric("rykte_verification_failures_total", source="local") == 1


# -- tags, and names that must not be served --


def test_only_mirrors_get_the_age_of_a_tag(mirror: RegistryApp) -> None:
    """The *age* is the time since the registry has confirmed the tag. Mirrors that disagree prefer the lower age."""
    client = mirror.client()
    mirror.names.confirmations.record_confirmation(parse_image_name(IMAGE_NAME), mirror.image.digest, 5.0)
    path = "/v2/library/nginx/manifests/1.27"
    assert float(client.head(path, headers=FROM_PEER).headers["Rykte-Tag-Age"]) > 0
    assert "Rykte-Tag-Age" not in client.head(path).headers

    by_digest = client.head(f"/v2/library/nginx/manifests/{mirror.image.digest}", headers=FROM_PEER)
    assert "Rykte-Tag-Age" not in by_digest.headers


def test_a_mutable_tag_is_resolved_only_for_other_mirrors(mirror: RegistryApp) -> None:
    """The tag may have moved, so containerd must ask the registry. Other mirrors need our digest in an outage."""
    mirror.name_options = {"immutable": MATCHES_NO_TAG}
    client = mirror.client()
    path = "/v2/library/nginx/manifests/"

    assert error_code(client.get(f"{path}1.27")) == "MANIFEST_UNKNOWN"
    assert client.get(f"{path}1.27", headers=FROM_PEER).status_code == 200
    assert client.get(f"{path}{mirror.image.digest}").status_code == 200
    assert mirror.peers.queries == []


@pytest.mark.parametrize(
    ("method", "query", "headers", "is_registry_checked"),
    [
        pytest.param("HEAD", "?ns=docker.io", {}, True, id="containerd resolves"),
        pytest.param("HEAD", "?ns=docker.io", FROM_PEER, False, id="a peer"),
        pytest.param("HEAD", "?ns=docker.io", {"User-Agent": "rykte/1"}, False, id="rykte's own command"),
        pytest.param("HEAD", "", {}, False, id="without ns"),
        pytest.param("GET", "?ns=docker.io", {}, False, id="GET"),
    ],
)
def test_only_containerds_stalled_pull_causes_a_check_of_the_registry(
    mirror: RegistryApp, method: str, query: str, headers: dict[str, str], is_registry_checked: bool
) -> None:
    """After our 404, containerd asks the registry for the tag, and then comes back for the manifest.

    If it does not come back, the registry may be down, so the mirror *checks* it with a request of its own. Other
    clients have no next host, so their silence says nothing about the registry.
    """
    upstream = FakeUpstream()
    mirror.name_options = {"immutable": MATCHES_NO_TAG, "upstream": upstream}
    response = mirror.client().open(f"/v2/library/nginx/manifests/absent{query}", method=method, headers=headers)

    # The client stays away for 10 s, which is long enough for a check.
    upstream.clock.now += 10
    mirror.names.watcher.update()
    gevent.idle()

    assert response.status_code == 404
    assert bool(upstream.checked) is is_registry_checked


def test_the_option_no_resolve_tags_leaves_only_digests_to_be_served(mirror: RegistryApp) -> None:
    mirror.admission = make_admission(resolve_tags=False)
    client = mirror.client()

    assert client.get("/v2/library/nginx/manifests/1.27").status_code == 404
    assert client.get(blob_path(b"layer one")).status_code == 200


def test_an_excluded_name_gets_a_404_and_counts_as_a_bypass(mirror: RegistryApp) -> None:
    """A *bypass* is a request that the operator's options leave to the registry."""
    mirror.admission = make_admission(registries={"docker.io"})
    client = mirror.client()
    response = client.get(blob_path(b"layer one") + "?ns=private.io")
    assert error_code(response) == "BLOB_UNKNOWN"
    assert client.get(blob_path(b"layer one") + "?ns=docker.io").status_code == 200

    # A registry that is not configured shares the label `other`.
    bypass = {"registry": "other", "kind": "blob", "outcome": "bypass", "source": "none"}
    assert mirror.read_metric("rykte_mirror_requests_total", **bypass) == 1


@pytest.mark.parametrize("method", ["GET", "HEAD"])
@pytest.mark.parametrize("headers", [{}, FROM_PEER], ids=["containerd", "mirror"])
def test_a_strict_images_manifest_is_refused_under_any_path_or_name(
    mirror: RegistryApp, method: str, headers: dict[str, str]
) -> None:
    """A *strict* registry must approve each pull, so a client has to get the manifest there.

    The other blobs are shared.
    """
    mirror.admission = make_admission(strict=("docker.io/library/",))
    client = mirror.client()
    digest = mirror.image.digest
    config_digest = mirror.image.config.digest

    def status_of(path: str) -> int:
        return client.open(path, method=method, headers=headers).status_code

    for name in ("library/nginx", "other/name"):
        assert status_of(f"/v2/{name}/manifests/{digest}") == 404
        assert status_of(f"/v2/{name}/blobs/{digest}") == 404
    assert status_of("/v2/library/nginx/manifests/1.27") == 404
    # Only the path below `blobs/` does not show that it names a manifest, so only that request may reach the peers.
    assert len([query for query in mirror.peers.queries if query.key.repository == "library/nginx"]) <= 1
    assert status_of(blob_path(b"layer one")) == 200
    assert status_of(f"/v2/library/nginx/blobs/{config_digest}") == 200


def test_a_request_without_ns_is_for_the_default_registry(mirror: RegistryApp) -> None:
    client = mirror.client(default_registry="ghcr.io")

    client.get(blob_path(b"absent"))
    client.get(blob_path(b"absent") + "?ns=quay.io%3A5000")

    assert [query.key.registry for query in mirror.peers.queries] == ["ghcr.io", "quay.io:5000"]


def test_the_doctors_latest_test_requests_are_remembered_and_never_sought(mirror: RegistryApp) -> None:
    """Any client can send test requests, so their list must not grow without end."""
    client = mirror.client()
    digests = [f"sha256:{number:064x}" for number in range(100)]

    statuses = {client.head(f"/v2/doctor/test/manifests/{each}?ns={DOCTOR_REGISTRY}").status_code for each in digests}
    client.get(blob_path(b"layer one"))

    assert statuses == {404}
    assert mirror.peers.queries == []
    assert list(mirror.test_requests) == digests[-64:]
