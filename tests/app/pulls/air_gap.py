"""The documents of pulls in an air gap, made from real records."""

from app.admin.documents import PullInfo
from app.admin.reporting.progress import describe
from app.hosts.registries import DEFAULT
from app.oci.platform import own_platform
from app.pulls.record import FallbackReason, Origin
from app.source import Kind
from lab.fakes.permissive import make_air_gaps
from lab.images import TestBlob, build_index
from tests.app.pulls.scene import IMAGE, MB, PullScene

CACHE = "cache.example"
_FIRST, _SECOND, _LAST = IMAGE.layers


def _scene(caches: tuple[str, ...]) -> PullScene:
    return PullScene(air_gaps=make_air_gaps(DEFAULT, caches=caches))


def _describe(scene: PullScene) -> PullInfo:
    (pull,) = scene.pulls.running or scene.pulls.finished
    return describe(pull, "n1", scene.clock.now, epoch=0, has_fallen_back=False)


def _relay(scene: PullScene, blob: TestBlob, kind: Kind = Kind.BLOB) -> None:
    scene.request(blob, kind=kind)
    pull = scene.pulls.running[-1]
    part = pull.parts[blob.digest]
    part.origin = Origin.PEERS
    part.record_relay("n2", len(blob.content))
    scene.wait(0.2)
    scene.pulls.counter.advance(pull, part, len(blob.content))
    scene.commit(blob)


def _decline(scene: PullScene, blob: TestBlob, reason: FallbackReason, kind: Kind = Kind.BLOB) -> None:
    scene.request(blob, kind=kind)
    scene.pulls.running[-1].parts[blob.digest].record_fallback(reason, scene.clock())


def _until_last_layer(caches: tuple[str, ...]) -> PullScene:
    scene = _scene(caches)
    _relay(scene, IMAGE.manifest, Kind.MANIFEST)
    for blob in IMAGE.config, _FIRST, _SECOND:
        _relay(scene, blob)
    return scene


def _fail(scene: PullScene) -> PullInfo:
    scene.cancel()
    scene.wait(10)
    return _describe(scene)


def _succeed(scene: PullScene) -> PullInfo:
    scene.name()
    scene.wait(10)
    return _describe(scene)


def lost_layer(caches: tuple[str, ...], *, has_holder: bool = False) -> PullInfo:
    scene = _until_last_layer(caches)
    _decline(scene, _LAST, FallbackReason.PEERS_FAILED if has_holder else FallbackReason.FIRST)
    return _fail(scene)


def lost_manifest(caches: tuple[str, ...]) -> PullInfo:
    scene = _scene(caches)
    _decline(scene, IMAGE.manifest, FallbackReason.NO_HOLDER, Kind.MANIFEST)
    return _fail(scene)


def lost_platform(caches: tuple[str, ...]) -> PullInfo:
    scene = _scene(caches)
    _relay(scene, build_index({own_platform(): IMAGE}).top, Kind.MANIFEST)
    _decline(scene, IMAGE.manifest, FallbackReason.NO_HOLDER, Kind.MANIFEST)
    return _fail(scene)


def from_peers() -> PullInfo:
    scene = _until_last_layer(())
    _relay(scene, _LAST)
    return _succeed(scene)


def _at_cache() -> PullScene:
    scene = _until_last_layer((CACHE,))
    _decline(scene, _LAST, FallbackReason.FIRST)
    for megabytes in range(1, 9):
        scene.grow(_LAST, megabytes * MB)
        scene.wait(1)
    return scene


def running_at_cache() -> PullInfo:
    return _describe(_at_cache())


def cached_layer() -> PullInfo:
    scene = _at_cache()
    scene.commit(_LAST)
    return _succeed(scene)


#: Ways to fail, each with the words for what is missing.
FAILURES = {
    "layer": (lost_layer, f"No node delivered the layer {str(_LAST.digest)[:19]}"),
    "manifest": (lost_manifest, "got no manifest from any node"),
    "platform": (lost_platform, f"got no manifest for {own_platform()} from any node"),
}
