"""Tests that the registry port gives a pod only the images that its registry would give it.

While the registry works, the mirror declines a pull's HEAD and its manifests' GETs, so that the registry decides. At
such a GET it demands a login, by which the pull earns a *grant*. In an outage, only a pod with a grant gets the image.

The port has `IMAGE` as `a.test/app:v1`. The requests are those of containerd 1, to which a 404 says "try the next host"
after a HEAD, and a 424 after a GET.
"""

import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import pytest
from werkzeug.datastructures import Authorization
from werkzeug.wrappers import Response

from app.access.access import client_token
from app.content.values import Image, PullSecret
from app.fetch.search.tag_comparison import TagComparison
from app.grants.grantees import EVERYBODY, NODE, grantee_of
from app.oci.entry import Entry
from app.oci.key import Digest
from app.outages.result import CheckResult
from app.peers.probe import Hit
from gossip.membership import Member, MemberState
from lab.fakes.permissive import make_admission
from lab.images import TestImage, build_image, build_index
from tests.app.registry.registry_port import IMAGE, TAG, TOKEN_HEADERS, RegistryPort, parse_challenge

HEAD_DECLINED = 404
GET_DECLINED = 424
DIGEST = replace(TAG, reference=IMAGE.digest)
NEW_IMAGE = build_image([b"new layer"])
RIGHT_FORM = b"username=user&password=right"
WRONG_FORM = b"username=user&password=wrong"
WITH_SECRET = grantee_of(PullSecret("id", "user", "right"), DIGEST)
BY_TAG_AND_DIGEST = pytest.mark.parametrize("reference", ["v1", IMAGE.digest], ids=["tag", "digest"])

MakePort = Callable[..., RegistryPort]


@pytest.fixture
def make_port() -> Iterator[MakePort]:
    with ExitStack() as stack:

        def make(**options: Any) -> RegistryPort:
            port = RegistryPort(**{"shared_prefixes": (), **options})
            stack.callback(port.stop)
            return port

        yield make


class Pull:
    """One pull of containerd, which has a lease, and logs in with the pod's secret when the mirror demands it."""

    def __init__(self, port: RegistryPort, form: bytes = b"", *, registry: str = "a.test") -> None:
        self._port = port
        self._form = form
        self._registry = registry
        self._headers = dict(TOKEN_HEADERS)
        self.login_count = 0
        self._held: set[Digest] = set()
        port.store.pulls[f"lease {len(port.store.pulls)}"] = port.clock.now, self._held

    def resolve(self, reference: object, entry: Entry = Entry.PLAIN) -> Response:
        return self.send("HEAD", f"{entry.value}/v2/app/manifests/{reference}")

    def download(self, manifest: TestImage) -> Response:
        self._held.add(manifest.digest)
        return self.send("GET", f"/v2/app/manifests/{manifest.digest}")

    def send(self, method: str, path: str) -> Response:
        url = f"{path}?ns={self._registry}"
        response = self._port.send(url, method, **self._headers)
        if response.status_code != 401:
            return response

        login_path, credential = parse_challenge(response.headers["WWW-Authenticate"])
        login = self._port.send(login_path, "POST" if self._form else "GET", self._form, Authorization=credential)
        self.login_count += 1
        self._headers["Authorization"] = f"Bearer {json.loads(login.data)['token']}"
        return self._port.send(url, method, **self._headers)

    def store(self, image: TestImage) -> None:
        """Store the image as `TAG`, as for the kubelet."""
        for blob in image.blobs.values():
            self._port.store.put_blob(blob.content, sources=())
        record = Image(TAG.image_name, image.target, self._port.clock.now, is_new_from_cri=True)
        self._port.store.inventory.put_image(record)
        self._port.store.report_changes()
        self._port.names.record_image(TAG, record)


# -- while the registry works --


@BY_TAG_AND_DIGEST
def test_the_registry_gets_the_head_and_the_manifest_and_the_mirror_sends_the_layers(
    make_port: MakePort, reference: object
) -> None:
    port = make_port()
    port.grants.record(DIGEST, EVERYBODY)  # it counts only in an outage
    pull = Pull(port)

    assert pull.resolve(reference).status_code == HEAD_DECLINED
    assert pull.download(IMAGE).status_code == GET_DECLINED
    assert pull.send("GET", f"/v2/app/blobs/{IMAGE.layers[0].digest}").data == b"layer"


def test_the_mirror_sends_the_manifests_of_docker_hub_after_its_head(make_port: MakePort) -> None:
    port = make_port()
    port.store.put_image("docker.io/app:v1", IMAGE)
    pull = Pull(port, registry="docker.io")

    assert pull.resolve(IMAGE.digest).status_code == HEAD_DECLINED
    assert pull.download(IMAGE).data == IMAGE.manifest.content
    assert pull.login_count == 1


def _port_behind_cache(make_port: MakePort, **options: Any) -> RegistryPort:
    port = make_port(**options)
    port.upstream.is_only_host = False
    port.store.put_image("docker.io/app:v1", IMAGE)
    return port


@pytest.mark.parametrize(
    ("registry", "result_of_head", "status"),
    [
        pytest.param("docker.io", CheckResult.WORKS, 200, id="Docker Hub's rate limit"),
        pytest.param("docker.io", CheckResult.DENIES, GET_DECLINED, id="a private image of Docker Hub"),
        pytest.param("a.test", CheckResult.WORKS, GET_DECLINED, id="a scanner that blocks only the GET"),
    ],
)
def test_a_manifest_that_all_hosts_have_failed_needs_docker_hubs_head(
    make_port: MakePort, registry: str, result_of_head: CheckResult, status: int
) -> None:
    port = _port_behind_cache(make_port)
    port.upstream.result = result_of_head
    pull = Pull(port, registry=registry)
    assert pull.download(IMAGE).status_code == GET_DECLINED

    assert pull.send("GET", f"/last/v2/app/manifests/{IMAGE.digest}").status_code == status


def test_docker_hubs_head_approves_only_one_download(make_port: MakePort) -> None:
    port = _port_behind_cache(make_port)
    path = f"/last/v2/app/manifests/{IMAGE.digest}"
    assert Pull(port, registry="docker.io").send("GET", path).data == IMAGE.manifest.content

    port.upstream.result = CheckResult.LACKS

    later_pull = Pull(port, registry="docker.io")
    assert later_pull.download(IMAGE).status_code == GET_DECLINED
    assert later_pull.send("GET", path).status_code == GET_DECLINED


@pytest.mark.parametrize(
    ("strict", "manifest"),
    [pytest.param((), NEW_IMAGE, id="no node has it"), pytest.param(("docker.io/",), IMAGE, id="a strict registry")],
)
def test_docker_hub_is_not_asked_for_a_manifest_that_the_mirror_would_not_send(
    make_port: MakePort, strict: tuple[str, ...], manifest: TestImage
) -> None:
    port = _port_behind_cache(make_port, admission=make_admission(strict=strict))

    response = Pull(port, registry="docker.io").send("GET", f"/last/v2/app/manifests/{manifest.digest}")

    assert response.status_code == GET_DECLINED
    assert not port.upstream.checked


@pytest.mark.parametrize("entry", Entry)
@pytest.mark.parametrize("immutable", ["(?!)", "@"], ids=["by default", "immutable digests"])
def test_containerds_head_below_blobs_is_declined(make_port: MakePort, entry: Entry, immutable: str) -> None:
    """containerd tries that path when all hosts have refused the digest below `manifests/`."""
    pull = Pull(make_port(immutable=immutable))

    assert pull.send("HEAD", f"{entry.value}/v2/app/blobs/{IMAGE.digest}").status_code == HEAD_DECLINED


@pytest.mark.parametrize("registry", ["b.test", "a.test:5000"])
def test_a_layer_is_not_served_for_another_registry_or_port(make_port: MakePort, registry: str) -> None:
    pull = Pull(make_port(), registry=registry)

    assert pull.send("GET", f"/v2/app/blobs/{IMAGE.layers[0].digest}").status_code == GET_DECLINED


@pytest.mark.parametrize("method", ["HEAD", "GET"])
@pytest.mark.parametrize("path", [f"manifests/{IMAGE.digest}", "manifests/immutable", f"blobs/{IMAGE.config.digest}"])
def test_a_pod_gets_nothing_by_naming_the_mirror_as_its_registry(make_port: MakePort, path: str, method: str) -> None:
    """containerd then sends the token of hosts.toml, but no `ns`. A person's tool sends the token as a password."""
    port = make_port()
    url = f"/v2/a.test/app/{path}"
    as_password = Authorization("basic", {"username": "any", "password": client_token(b"key")}).to_header()

    assert port.send(url, method, **TOKEN_HEADERS).status_code in (HEAD_DECLINED, GET_DECLINED)
    assert port.send(url, method, Authorization=as_password, **{"User-Agent": "crane"}).status_code == 200


# -- the login at a manifest's GET --


@pytest.mark.parametrize(
    ("form", "grantees"),
    [
        pytest.param(RIGHT_FORM, {WITH_SECRET}, id="a secret"),
        pytest.param(b"", {NODE}, id="no secret"),
        pytest.param(RIGHT_FORM.ljust(10_000, b"x"), set(), id="an overlong secret"),
    ],
)
def test_a_pull_logs_in_once_at_its_first_manifest_and_so_earns_a_grant(
    make_port: MakePort, form: bytes, grantees: set[str]
) -> None:
    port = make_port()
    index = build_index({"linux/amd64": NEW_IMAGE})
    pull = Pull(port, form)
    pull.resolve("v1")
    assert pull.login_count == 0  # the registry may still refuse this secret

    assert pull.download(index).status_code == GET_DECLINED
    assert pull.download(NEW_IMAGE).status_code == GET_DECLINED
    pull.store(index)

    assert pull.login_count == 1
    assert port.grants.own_grantees(replace(TAG, reference=index.digest)) == grantees


@pytest.mark.parametrize(
    ("registry", "options"),
    [
        pytest.param("strict.test", {}, id="--strict-registry"),
        pytest.param("excluded.test", {}, id="--registry-filter"),
        pytest.param("a.test", {"shared_prefixes": ("a.test/",)}, id="--shared-registry"),
        pytest.param("a.test", {"checks_with_secret": False}, id="--no-check-with-secret"),
    ],
)
def test_the_mirror_does_not_see_a_secret_that_it_does_not_need(
    make_port: MakePort, registry: str, options: dict[str, Any]
) -> None:
    pull = Pull(make_port(**options), RIGHT_FORM, registry=registry)
    pull.resolve("v1")

    assert pull.download(NEW_IMAGE).status_code == GET_DECLINED
    assert pull.login_count == 0


def test_a_pull_that_began_before_a_restart_of_the_mirror_is_not_asked_to_log_in(make_port: MakePort) -> None:
    """The mirror can't tell whether the registry has resolved its name."""
    pull = Pull(make_port(), RIGHT_FORM)

    assert pull.download(NEW_IMAGE).status_code == GET_DECLINED
    assert pull.login_count == 0


# -- in an outage --


@BY_TAG_AND_DIGEST
def test_in_an_outage_a_pod_with_a_grant_gets_the_image_and_its_manifest(
    make_port: MakePort, reference: object
) -> None:
    port = make_port()
    port.grants.record(DIGEST, WITH_SECRET)
    port.upstream.begin_outage(found_by_pull_of=TAG)
    pull = Pull(port, RIGHT_FORM)

    assert pull.resolve(reference).headers["Docker-Content-Digest"] == str(IMAGE.digest)
    assert pull.download(IMAGE).data == IMAGE.manifest.content


@BY_TAG_AND_DIGEST
@pytest.mark.parametrize("form", [b"", WRONG_FORM], ids=["no secret", "a wrong secret"])
def test_in_an_outage_a_pod_without_a_grant_gets_nothing_at_any_entry(
    make_port: MakePort, reference: object, form: bytes
) -> None:
    port = make_port()
    port.grants.record(DIGEST, WITH_SECRET)
    port.upstream.begin_outage(found_by_pull_of=TAG)
    assert Pull(port, RIGHT_FORM).resolve(reference).status_code == 200  # the owner's pod on the same node
    pull = Pull(port, form)

    assert pull.resolve(reference, Entry.PLAIN).status_code == HEAD_DECLINED
    assert pull.resolve(reference, Entry.LAST).status_code == HEAD_DECLINED

    port.store.pulls.clear()  # containerd gives up, and ends its leases
    port.names.pulls.poll_leases()
    (refused,) = port.names.pulls.finished
    assert "no node has confirmed a grant" in refused.problem


def test_the_login_for_a_check_also_finds_the_grant(make_port: MakePort) -> None:
    """The registry fails only behind its login, and containerd logs in only once in a pull."""
    port = make_port()
    port.grants.record(DIGEST, WITH_SECRET)
    port.upstream.result = CheckResult.DENIES
    port.upstream.result_by_password["right"] = CheckResult.SILENT
    pull = Pull(port, RIGHT_FORM)

    assert pull.resolve("v1", Entry.LAST).status_code == 200
    assert pull.login_count == 1


def test_a_tag_does_not_fall_back_to_an_older_image_that_has_a_grant(make_port: MakePort) -> None:
    port = make_port()
    port.grants.record(DIGEST, EVERYBODY)
    port.upstream.begin_outage(found_by_pull_of=TAG)
    assert Pull(port).resolve("v1").status_code == 200

    # A peer has pulled the tag since, when it had moved to a private image.
    newer = port.peers.put(NEW_IMAGE.manifest.content, NEW_IMAGE.manifest.media_type)
    peer = Member("peer", "10.0.0.1", 1, MemberState.ALIVE, {})

    def compare_tag(_query, own_hit: Hit, _holder, _terms) -> TagComparison:
        comparison = TagComparison(own_hit, [peer], [peer], lambda _digest: {}, port.clock())
        comparison.record_answer(peer.name, Hit(newer.descriptor, age_s=1.0), port.clock())
        return comparison

    port.names.resolver.images.finder.compare_tag = compare_tag
    port.peers.find_at = lambda *_arguments: newer

    assert Pull(port).resolve("v1").status_code == HEAD_DECLINED


def test_in_an_outage_the_mirror_sends_the_manifests_below_a_nested_index(make_port: MakePort) -> None:
    port = make_port(shared_prefixes=("a.test/",))
    inner = build_index({"linux/amd64": NEW_IMAGE})
    outer = build_index({"linux/amd64": inner})
    port.store.put_image("a.test/app:nested", outer)
    port.upstream.begin_outage(found_by_pull_of=TAG)
    pull = Pull(port)

    assert pull.resolve("nested").status_code == 200
    assert [pull.download(manifest).status_code for manifest in (outer, inner, NEW_IMAGE)] == [200, 200, 200]


@BY_TAG_AND_DIGEST
@pytest.mark.parametrize("entry", Entry)
def test_a_strict_registry_wins_over_grants_and_all_other_options(
    make_port: MakePort, entry: Entry, reference: object
) -> None:
    port = make_port(shared_prefixes=("",), immutable=".", stale=".")
    strict_tag = replace(TAG, registry="strict.test")
    port.store.put_image(strict_tag.image_name, IMAGE)
    port.grants.record(replace(strict_tag, reference=IMAGE.digest), EVERYBODY)
    port.upstream.begin_outage(found_by_pull_of=strict_tag)
    pull = Pull(port, RIGHT_FORM, registry="strict.test")

    assert pull.resolve(reference, entry).status_code == HEAD_DECLINED
    assert pull.download(IMAGE).status_code == GET_DECLINED
