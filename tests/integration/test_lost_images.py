"""In an air gap, a node can run an image that it can't serve. The doctor notices, and its fix works."""

import gzip
from functools import partial
from pathlib import Path

from lab.images import TestImage, build_image, tar_layer, write_archive
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.upstream import NAME
from lab.waiting import wait_until, wait_until_equal

_WEB = "shop/web:1"


def _import(node: Node, reference: str, image: TestImage, directory: Path) -> None:
    archive = directory / "image.tar"
    archive.write_bytes(write_archive({f"{NAME}/{reference}": image}))
    node.containerd.ctr("images", "import", "--all-platforms", str(archive))


def _warnings(node: Node) -> list[str]:
    return [finding["what"] for finding in node.rykte.diagnose()["findings"] if finding["name"] == "images-lost"]


def _lost_names(node: Node) -> list[str]:
    images = node.rykte.api("images?scope=cluster&last_copies=true")["images"]
    return [name for image in images if image["lost"] for name in image["names"]]


def test_a_base_layer_from_another_archive(shared_lab: Lab, tmp_path: Path) -> None:
    """containerd skips a layer that it has unpacked under another digest, so the image depends on its importer."""
    importer, runner, late = shared_lab.nodes.values()
    base = tar_layer({"base": b"base"})
    web = build_image([base, tar_layer({"web": b"web"})])
    base_digest = str(web.layers[0].digest)
    shared_lab.start_containerds()
    _import(importer, _WEB, web, tmp_path)
    _import(runner, "shop/tool:1", build_image([gzip.compress(gzip.decompress(base), 9, mtime=1)]), tmp_path)
    for node in shared_lab.nodes.values():
        node.rykte.options = ("--immutable-tags", ".")
        node.rykte.start_watch_hosts("--no-upstream")
    shared_lab.start_mirrors()
    wait_until("the runner knows the image", lambda: runner.rykte.holders(f"{NAME}/{_WEB}"))
    runner.pull(_WEB)
    assert not runner.has_file(base_digest)
    assert (_warnings(runner), _lost_names(late)) == ([], [])

    importer.remove(_WEB)
    importer.collect_garbage()
    wait_until("the doctor warns", partial(_warnings, runner))
    assert _warnings(runner) == [f"no node offers some layer of {NAME}/{_WEB}"]
    wait_until("the image is listed as lost", lambda: _lost_names(late) == [f"{NAME}/{_WEB}"])

    # The finding's fix makes the runner a holder, which alone can serve the image.
    _import(importer, _WEB, web, tmp_path)
    wait_until("the warning ends", lambda: not _warnings(runner))
    runner.containerd.ctr("content", "fetch", "--hosts-dir", str(runner.containerd.certs), f"{NAME}/{_WEB}")
    importer.remove(_WEB)
    for node in (importer, runner):
        node.collect_garbage()
    assert runner.has_intact(base_digest)
    wait_until_equal("it is found", lambda: late.rykte.registry("HEAD", f"shop/web/blobs/{base_digest}").status, 200)
    late.pull(_WEB)
