"""The servers that are compared. Each has its own processes and its own loopback address."""

import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from lab.images import TestImage, write_layout
from lab.loopback.mirrors import LoopbackNode, free_port, wait_for
from lab.programs import program

HOST = "127.0.0.1"
IMAGE_NAME = "docker.io/library/bench:v1"

_NGINX = """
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

    @property
    def address(self) -> dict[str, object]:
        """Return the host and port as arguments for `measure.Load`."""
        return {"host": self.host, "port": self.port}


@dataclass(frozen=True, slots=True)
class Servers:
    """The servers that have the content, and those that get it from `rykte`."""

    rykte: Server
    go: Server
    nginx: Server
    rykte_relay: Server
    go_relay: Server


@contextmanager
def servers_with(image: TestImage, root: Path) -> Iterator[Servers]:
    """Start all servers, with their files below `root`. Wait until they are ready."""
    with _nodes(image, root) as (holder, other), _nginx(holder.layout, root) as nginx:
        rykte = _rykte("Rykte", holder)
        with (
            _go("Go", root, "-files", str(holder.layout)) as go,
            _go("Go", root, "-upstream", holder.registry) as relay,
        ):
            yield Servers(rykte, go, nginx, _rykte("Rykte", other), relay)


@contextmanager
def _nodes(image: TestImage, root: Path) -> Iterator[tuple[LoopbackNode, LoopbackNode]]:
    """Start a node that has the image, and one that knows this holder."""
    holder, other = (LoopbackNode.make(number, root) for number in (1, 2))
    write_layout(holder.layout, {IMAGE_NAME: image})
    write_layout(other.layout, {})
    try:
        holder.start()
        wait_for("the holder is ready", holder.is_ready)
        other.start(holder)
        wait_for("the other node is ready", other.is_ready)
        wait_for("the other node knows the holder", partial(other.knows_holders, IMAGE_NAME))
        yield holder, other
    finally:
        other.stop()
        holder.stop()


def _rykte(name: str, node: LoopbackNode) -> Server:
    assert node.process is not None
    return Server(name, node.host, node.registry_port, node.process.pid)


@contextmanager
def _go(name: str, root: Path, *options: str) -> Iterator[Server]:
    port = free_port(HOST, 5100)
    with _process(root / f"go-{port}.log", str(program("gomirror")), "-listen", f"{HOST}:{port}", *options) as pid:
        server = Server(name, HOST, port, pid)
        wait_for(f"the Go mirror on port {port} listens", partial(_listens, server))
        yield server


@contextmanager
def _nginx(layout: Path, root: Path) -> Iterator[Server]:
    port = free_port(HOST, 5200)
    settings = root / "nginx.conf"
    settings.write_text(_NGINX.format(root=root, layout=layout, host=HOST, port=port))
    with _process(root / "nginx.log", "/usr/sbin/nginx", "-p", str(root), "-c", str(settings)) as pid:
        server = Server("nginx", HOST, port, pid)
        wait_for("nginx listens", partial(_listens, server))
        yield server


@contextmanager
def _process(log: Path, *command: str) -> Iterator[int]:
    with log.open("wb") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output)
    try:
        yield process.pid
    finally:
        process.terminate()
        process.wait()


def _listens(server: Server) -> bool:
    with socket.socket() as connection:
        return connection.connect_ex((server.host, server.port)) == 0
