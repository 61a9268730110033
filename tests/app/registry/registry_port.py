"""A mirror's registry port with all its layers, a fake registry and a fake clock, for tests that act as containerd."""

import re
from dataclasses import dataclass, field

import gevent
from werkzeug.test import create_environ

from app.access.access import Access, bearer_header
from app.access.layer import AccessLayer
from app.doctor.diagnosis import Diagnosis
from app.local.verifier import Verifier
from app.oci.entry import Entry
from app.oci.key import Digest, parse_image_name
from app.pulls.monitor import PullMonitor
from app.registry.content import ContentHandler
from app.registry.entries import EntryLayer
from app.registry.record import RequestRecorder
from app.registry.tickets import Tickets
from app.registry.views import create_app
from app.telemetry.metrics import Metrics
from app.upstream.lazy_caches import LazyCacheRule
from lab.fakes.permissive import make_admission, make_exclusions, make_local_source, make_uploads
from lab.fakes.store import FakeStore
from lab.fakes.upstream import FakeUpstream, make_tag_rule
from lab.images import build_image
from tests.app.registry.registry_app import FakePeers

TAG = parse_image_name("a.test/app:v1")
IMAGE = build_image([b"layer"])
ABSENT_DIGEST = Digest.of(b"absent")
#: The credential that containerd has from its hosts.toml.
TOKEN = {"Authorization": bearer_header(b"key")}


@dataclass(frozen=True)
class Response:
    status: int
    location: str | None = None
    reason: str = field(default="", compare=False)


class RegistryPort:
    """The port of a node that has `IMAGE` as `a.test/app:v1`, and under the immutable tag `a.test/app:immutable`.

    The registry strict.test is strict, and a filter excludes excluded.test. `upstream` stands for all registries.
    """

    def __init__(self, *, is_open: bool = False, node_name: str = "node") -> None:
        self.upstream = FakeUpstream()
        self.clock = self.upstream.clock
        self.store = FakeStore()
        for name in (TAG.image_name, "a.test/app:immutable"):
            self.store.put_image(name, IMAGE)

        metrics = Metrics()
        peers = FakePeers()
        admission = make_admission(filters=[re.compile("^excluded.test/")], strict=("strict.test/",))
        self.tag_rule = make_tag_rule(self.store, immutable=":immutable", upstream=self.upstream, is_open=is_open)
        self._tickets = Tickets()
        handler = ContentHandler(
            local_sources=[make_local_source(self.store, Verifier(self.store, metrics), admission=admission)],
            peers=peers,
            recorder=RequestRecorder(metrics, []),
            default_registry="docker.io",
            exclusions=make_exclusions(admission.exclusion_reason),
            uploads=make_uploads(metrics),
            tag_rule=self.tag_rule,
            lazy_cache_rule=LazyCacheRule(self.tag_rule.pulls, self.tag_rule.registries, peers),
            registries=self.tag_rule.registries,
            monitor=PullMonitor(self.tag_rule.pulls, self.clock),
            tickets=self._tickets,
        )

        app = create_app(handler, metrics=metrics, node_name="node", diagnose=Diagnosis)
        access = Access([b"key"], self.clock)
        access_layer = AccessLayer(
            access, app, metrics, self.clock, own_address=lambda: "", node_name=node_name, is_open=is_open
        )
        self.layer = EntryLayer(self._tickets, access_layer)

    def stop(self) -> None:
        self._tickets.stop()
        self.tag_rule.watcher.stop()
        self.upstream.stop()

    def request(
        self, entry: Entry, path: str, method: str = "HEAD", *, ns: str = "a.test", version: int = 2, **headers: str
    ) -> Response:
        """Request a path in the repository `app` of the registry `ns`, as containerd with this major version does."""
        headers = {"User-Agent": f"containerd/v{version}.4.0", **TOKEN, **headers}
        query = {"ns": ns} if ns else None
        environ = create_environ(f"{entry.value}/v2/app/{path}", method=method, query_string=query, headers=headers)
        environ |= {"REMOTE_ADDR": "127.0.0.1", "REMOTE_PORT": "1"}

        heads = []
        body = self.layer(environ, lambda status, fields: heads.append((status, dict(fields))))
        if hasattr(body, "close"):
            body.close()

        ((status_line, fields),) = heads
        status, _, reason = status_line.partition(" ")
        return Response(int(status), fields.get("Location"), reason)

    def let_ten_seconds_pass(self) -> None:
        """Let the mirror notice pulls that make no progress, and check their registries."""
        self.clock.now += 10
        self.tag_rule.pulls.poll_leases()
        self.tag_rule.watcher.update()
        gevent.idle()
