"""Makes the lab's registry look like one in a cloud, where round trips decide the time of a small pull.

nginx adds TLS, demands a token, and redirects each request for a blob to another host. A pull of one new layer then
takes ten requests, where the lab's plain registry needs four.

Everybody gets a token, but the repositories below `private/` accept only that of a client with a secret. nginx tells
the two apart by the method: containerd posts a secret, and sends a GET if it has none. Any secret is right.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple

from lab.nodes.command import run
from lab.nodes.lab import Lab
from lab.nodes.process import Process
from lab.nodes.upstream import UPSTREAM_PORT
from lab.waiting import wait_until

SECURE_NAME = "secure.test"
_STORAGE_NAME = "storage.test"
_NGINX_CONFIG = """\
daemon off;
master_process off;
user root;
pid {home}/nginx.pid;
error_log stderr;
events {{}}
http {{
  log_format requests '$remote_addr $request_method $uri';
  access_log {home}/requests.log requests;
  map $request_method $token {{
    POST private;
    default public;
  }}
  map "$http_authorization $uri" $is_refused {{
    "~^Bearer private " 0;
    "~^Bearer public (?!/v2/private/)" 0;
    default 1;
  }}
  proxy_buffering off;
  ssl_certificate {home}/certificate.pem;
  ssl_certificate_key {home}/key.pem;
  ssl_protocols TLSv1.3;
  server {{
    listen 443 ssl;
    server_name {registry};
    location = /token {{
      default_type application/json;
      return 200 '{{"token": "$token", "access_token": "$token", "expires_in": 300}}';
    }}
    location / {{
      if ($is_refused) {{
        add_header WWW-Authenticate 'Bearer realm="https://{registry}/token",service="registry"' always;
        return 401;
      }}
      if ($uri ~ /blobs/) {{
        return 307 https://{storage}$uri;
      }}
      proxy_pass http://127.0.0.1:{port};
    }}
  }}
  server {{
    listen 443 ssl;
    server_name {storage};
    location / {{
      proxy_pass http://127.0.0.1:{port};
    }}
  }}
}}
"""


class FrontRequest(NamedTuple):
    client_address: str
    method: str
    path: str


def front_requests(lab: Lab) -> list[FrontRequest]:
    """Return all requests that the registry, its token service and its storage have responded to, oldest first."""
    lines = (lab.directory / "front/requests.log").read_text().splitlines()
    return [FrontRequest(*line.split()) for line in lines]


@contextmanager
def secure_front(lab: Lab) -> Iterator[None]:
    """Serve the registry's images under `SECURE_NAME` too. The containerds trust it from their next start on."""
    home = lab.directory / "front"
    home.mkdir()
    hosts = lab.directory / "hosts"
    with hosts.open("a") as file:
        file.write(f"{lab.upstream.namespace.address} {SECURE_NAME} {_STORAGE_NAME}\n")

    certificate = home / "certificate.pem"
    key_options = "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", str(home / "key.pem")
    name_options = "-subj", "/CN=lab", "-addext", f"subjectAltName=DNS:{SECURE_NAME},DNS:{_STORAGE_NAME}"
    run("openssl", "req", "-x509", *key_options, *name_options, "-out", str(certificate))
    for node in lab.nodes.values():
        process = node.containerd.process
        process.command = ["env", f"SSL_CERT_FILE={certificate}", *process.command]

    config = home / "nginx.conf"
    config.write_text(_NGINX_CONFIG.format(home=home, registry=SECURE_NAME, storage=_STORAGE_NAME, port=UPSTREAM_PORT))
    nginx = Process(["nginx", "-c", config], lab.upstream.namespace, hosts, home / "nginx.log")
    nginx.start()
    try:
        wait_until("the registry's front listens", partial(lab.upstream.is_listening, 443))
        yield
    finally:
        nginx.kill()
