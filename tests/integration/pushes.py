"""Builds small images and pushes them to the lab's registry.

An image's content depends on its repository and its `seed`. To move a tag, push it again with another seed.
"""

from lab.images import TestImage, build_image, build_index, tar_layer, write_layout
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab


def push_image(lab: Lab, repository: str, seed: str, tag: str = "main") -> Image:
    """Push an image with a layer of 1000 bytes and a layer of 1 MiB."""
    image = Image.of(f"{repository}-{seed}", 1000, MEBIBYTE)
    lab.upstream.push(image, repository, tag)
    return image


def push_for_two_platforms(lab: Lab, repository: str, seed: str, tag: str = "main") -> TestImage:
    """Push an index with an image for amd64 and an image for arm64."""
    images = {}
    for platform in ("linux/amd64", "linux/arm64"):
        layer = tar_layer({"data": f"{repository} {seed} {platform}".encode()})
        images[platform] = build_image([layer], platform)
    index = build_index(images)

    layout = lab.directory / f"{repository}-{seed}".replace("/", "-")
    write_layout(layout, {tag: index})
    lab.upstream.push_layout(layout, repository, tag)
    return index
