"""Starts the servers that `bench.dataplane` compares. Each has its own processes and its own port on loopback."""

import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from app.commands.keygen import new_key
from lab.images import TestImage, write_layout
from lab.loopback.mirrors import LoopbackNode, free_port, wait_for
from lab.nodes.rykte import PYTHON
from lab.programs import program

HOST = "127.0.0.1"
IMAGE_NAME = "docker.io/library/bench:v1"

_NGINX_CONFIG = """
daemon off; pid {root}/nginx.pid; error_log {root}/error.log; worker_processes auto; user root;
events {{ worker_connections 1024; }}
http {{
  access_log off; sendfile on; tcp_nopush on; keepalive_requests 1000000; default_type application/octet-stream;
  client_body_temp_path {root}; proxy_temp_path {root}; fastcgi_temp_path {root}; uwsgi_temp_path {root};
  scgi_temp_path {root};
  server {{
    listen {host}:{port};
    location ~ "^/v2/.*/sha256:([0-9a-f]+)$" {{ alias {layout}/blobs/sha256/$1; }}
  }}
}}
"""


@dataclass(frozen=True, slots=True)
class Server:
    """A running server. `pid` is the root of its process tree."""

    name: str
    host: str
    port: int
    pid: int
    #: Only Rykte demands it. The others get the same requests, and the Go relay passes it on to the holder.
    token: str


@dataclass(frozen=True, slots=True)
class Servers:
    """All running servers."""

    #: These three send the content from their disk.
    rykte: Server
    go: Server
    nginx: Server
    #: These two have no content. They get it from `rykte`, and send it on. Only `rykte_relay` gets it by TLS.
    rykte_relay: Server
    go_relay: Server
    #: The key of both nodes of Rykte.
    key_file: Path


@contextmanager
def running_servers(image: TestImage, root: Path) -> Iterator[Servers]:
    """Start all servers for this image, with their files below `root`. Wait until they are ready."""
    with (
        _running_nodes(image, root) as (holder, relay),
        _running_nginx(holder.layout, root, holder.token) as nginx,
        _running_go_mirror(root, holder.token, "-files", str(holder.layout)) as go,
        _running_go_mirror(root, holder.token, "-upstream", holder.registry) as go_relay,
    ):
        assert holder.key_file is not None
        yield Servers(
            rykte=_as_server(holder),
            go=go,
            nginx=nginx,
            rykte_relay=_as_server(relay),
            go_relay=go_relay,
            key_file=holder.key_file,
        )


@contextmanager
def _running_nodes(image: TestImage, root: Path) -> Iterator[tuple[LoopbackNode, LoopbackNode]]:
    """Start two nodes of Rykte: the holder of the image, and an empty node that knows this holder."""
    holder = LoopbackNode.make(1, root, python=PYTHON)
    relay = LoopbackNode.make(2, root, python=PYTHON)
    holder.key_file = relay.key_file = root / "key"
    holder.key_file.touch(0o600)
    holder.key_file.write_text(new_key())
    write_layout(holder.layout, {IMAGE_NAME: image})
    write_layout(relay.layout, {})
    try:
        holder.start()
        wait_for("the holder is ready", holder.is_ready)
        relay.start(holder)
        wait_for("the other node is ready", relay.is_ready)
        wait_for("the other node knows the holder", partial(relay.knows_holders, IMAGE_NAME))
        yield holder, relay
    finally:
        relay.stop()
        holder.stop()


def _as_server(node: LoopbackNode) -> Server:
    assert node.process is not None
    return Server("Rykte", node.host, node.registry_port, node.process.pid, node.token)


@contextmanager
def _running_go_mirror(root: Path, token: str, *options: str) -> Iterator[Server]:
    port = free_port(HOST, 5100)
    command = [str(program("gomirror")), "-listen", f"{HOST}:{port}", *options]
    with _running_process(root / f"go-{port}.log", *command) as pid:
        server = Server("Go", HOST, port, pid, token)
        wait_for(f"the Go mirror on port {port} listens", partial(_is_listening, server))
        yield server


@contextmanager
def _running_nginx(layout: Path, root: Path, token: str) -> Iterator[Server]:
    port = free_port(HOST, 5200)
    config = root / "nginx.conf"
    config.write_text(_NGINX_CONFIG.format(root=root, layout=layout, host=HOST, port=port))
    with _running_process(root / "nginx.log", "/usr/sbin/nginx", "-p", str(root), "-c", str(config)) as pid:
        server = Server("nginx", HOST, port, pid, token)
        wait_for("nginx listens", partial(_is_listening, server))
        yield server


@contextmanager
def _running_process(log: Path, *command: str) -> Iterator[int]:
    """Run a command with its output in `log`, and yield its process id."""
    with log.open("wb") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output)
    try:
        yield process.pid
    finally:
        process.terminate()
        process.wait()


def _is_listening(server: Server) -> bool:
    with socket.socket() as connection:
        return connection.connect_ex((server.host, server.port)) == 0
