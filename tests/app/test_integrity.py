"""Damaged content is never served, and does not break pulls. Each test runs several nodes in this process."""

from pathlib import Path

import pytest

from lab.images import TestBlob, replace_file
from lab.loopback.engines import wait
from tests.app.node.test_node import IMAGE, Running, cluster

LAYERS = IMAGE.layers


def damage(directory: Path, number: int, blob: TestBlob) -> Path:
    """Change bytes of the file on that node, and return its path."""
    path = directory / str(number) / "blobs" / blob.digest.algorithm / blob.digest.hex
    replace_file(path, blob.content[:-1] + b"!")
    return path


def holders(node: Running, blob: TestBlob) -> list[str]:
    """Return the names of the nodes that may have the blob, by the filters in the directory of `node`."""
    names = {member.name: member.tags["node"] for member in node.node.membership.members()}
    return sorted(names[member.name] for member in node.node.directory.candidates(blob.digest.fingerprint))


@pytest.mark.parametrize("layer", LAYERS, ids=["small", "large"])
def test_only_holder_has_damaged_content(tmp_path: Path, layer: TestBlob) -> None:
    """If the only holder's content is damaged, each request gets a 404 until the file is repaired."""
    with cluster(tmp_path, [IMAGE, None]) as nodes:
        first, second = nodes
        wait(lambda: second.ask(f"blobs/{LAYERS[0].digest}", method="HEAD").status == 200)
        path = damage(tmp_path, 1, layer)
        # On a busy machine, a large body may begin before its hash is known. It then ends early.
        answer = second.ask(f"blobs/{layer.digest}")
        assert answer.status == 404 or (layer is LAYERS[1] and len(answer.body) < len(layer.content))
        assert second.ask(f"blobs/{layer.digest}").status == 404
        assert first.counted("rykte_verification_failures_total", source="local") == 1
        assert first.counted("rykte_damaged_blobs") == 1
        assert layer.digest not in first.node.store.contents
        replace_file(path, layer.content)
        wait(lambda: second.ask(f"blobs/{layer.digest}").body == layer.content)
        assert first.counted("rykte_damaged_blobs") == 0


@pytest.mark.parametrize("layer", LAYERS, ids=["small", "large"])
def test_one_of_two_holders_has_damaged_content(tmp_path: Path, layer: TestBlob) -> None:
    """If the content of one holder is damaged, the first request already gets it from the other one."""
    with cluster(tmp_path, [IMAGE, IMAGE, None]) as nodes:
        third = nodes[2]
        wait(lambda: holders(third, layer) == ["node-1", "node-2"])
        damage(tmp_path, 1, layer)
        assert third.ask(f"blobs/{layer.digest}").body == layer.content
