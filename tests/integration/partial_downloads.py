"""Watches the downloads that a node's containerd has begun, each of which is a growing file."""

from pathlib import Path

from lab.nodes.node import Node
from lab.waiting import wait_until


def wait_for_partial_download(node: Node, *, more_than_bytes: int, timeout_s: float) -> list[Path]:
    """Wait until at least one unfinished download has more than this many bytes. Return the files of those that do."""
    downloads = node.containerd.content / "ingest"
    size_by_file = wait_until(
        f"a download of {node.name} has more than {more_than_bytes} bytes",
        lambda: {file: file.stat().st_size for file in downloads.glob("*/data")},
        satisfies=lambda sizes: any(size > more_than_bytes for size in sizes.values()),
        timeout_s=timeout_s,
    )
    return [file for file, size in size_by_file.items() if size > more_than_bytes]
