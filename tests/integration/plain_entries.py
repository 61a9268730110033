"""Lets a test read what containerd sends to its mirror, which TLS normally hides."""

import tomllib
from collections.abc import Iterator
from contextlib import contextmanager

from app.hosts.ca_file import CA_OPTION
from lab.nodes.node import Node


@contextmanager
def entries_without_tls(node: Node) -> Iterator[None]:
    """Turn the mirror's entries in the node's hosts.toml files into plain ones, as in files written by hand."""
    texts = {file: file.read_text() for file in node.containerd.certs_dir.glob("*/hosts.toml")}
    for file, text in texts.items():
        plain_text = text.replace(f'skip_verify = false\nca = "{CA_OPTION}"\n', "")
        for url, options in tomllib.loads(text).get("host", {}).items():
            if options.get("ca") == CA_OPTION:
                plain_text = plain_text.replace(f'"{url}"', f'"{url.replace("https://", "http://")}"')
        file.write_text(plain_text)

    try:
        yield
    finally:
        for file, text in texts.items():
            file.write_text(text)
