"""With real containerds in an air gap, the doctor follows what an operator does by docs/how-to/air-gap.md."""

from functools import partial
from pathlib import Path

from lab.images import TestImage, build_archive, build_image, tar_layer
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.upstream import REGISTRY
from lab.waiting import wait_until, wait_until_equal

_WEB = "shop/web:1"
_NAME = f"{REGISTRY}/{_WEB}"
_PIN = "pinned.invalid/web:1"


def import_image(node: Node, image: TestImage, directory: Path) -> None:
    archive = directory / "image.tar"
    archive.write_bytes(build_archive({_NAME: image}))
    node.containerd.ctr("images", "import", "--all-platforms", str(archive))


def pin_image(node: Node) -> None:
    node.containerd.ctr("images", "tag", "--force", _NAME, _PIN)
    node.containerd.ctr("images", "label", _PIN, "io.cri-containerd.pinned=pinned")


def air_gap_findings(node: Node) -> dict[str, str] | None:
    """Return the text of each finding by its fault, or None while some node has not reported."""
    air_gap = node.rykte.api("doctors?scope=cluster&wait=30")["air_gap"]
    if air_gap is None or air_gap["skipped"]:
        return None
    return {finding["name"]: finding["what"] for finding in air_gap["findings"]}


def pinned_nodes(node: Node) -> list[list[str]]:
    return [image["pinned_nodes"] for image in node.rykte.api("images?scope=cluster")["images"]]


def absent_images(node: Node, *names: str) -> list[str]:
    return list(node.rykte.api(f"absent-images?names={','.join(names)}")["names"])


def test_the_doctor_follows_imports_pins_and_deletions(shared_lab: Lab, tmp_path: Path) -> None:
    first, second, asked = shared_lab.nodes.values()
    old, new = (build_image([tar_layer({"version": version})]) for version in (b"old", b"new"))
    findings = partial(air_gap_findings, asked)
    shared_lab.start_containerds()
    for node in shared_lab.nodes.values():
        node.rykte.options = ("--immutable-tags", ".")
        node.rykte.start_watch_hosts("--no-upstream")
    shared_lab.start_mirrors()

    # Two nodes import the image, but only one pins it.
    import_image(first, old, tmp_path)
    import_image(second, old, tmp_path)
    pin_image(first)
    one_pin = f"{_NAME}: pinned and whole only on {first.name}; imported on {first.name}, {second.name}"
    wait_until_equal("the findings", findings, {"image-unprotected": one_pin})
    wait_until_equal("the pins", partial(pinned_nodes, asked), [[first.name]])

    pin_image(second)
    wait_until_equal("the findings", findings, {})

    # Only one node imports the next build.
    import_image(second, new, tmp_path)
    old_id, new_id = (image.configs[0].digest.hex[:12] for image in (old, new))
    differ = f"{_NAME}: {old_id} on {first.name}; {new_id} on {second.name}"
    wait_until_equal("the findings", findings, {"imports-differ": differ, "image-unprotected": one_pin})

    # The fixes end both findings.
    import_image(first, new, tmp_path)
    pin_image(first)
    pin_image(second)
    wait_until_equal("the findings", findings, {})
    wait_until("the asked node knows a holder", partial(asked.rykte.holders, _NAME))
    assert absent_images(asked, _NAME, f"{REGISTRY}/shop/web@{new.digest}") == []

    # The tag is absent as soon as its last copy is deleted, although the filters still have it.
    first.remove(_WEB)
    second.remove(_WEB)
    wait_until_equal("the absent images", partial(absent_images, asked, _NAME), [_NAME])
