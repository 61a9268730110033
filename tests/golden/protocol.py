"""Makes examples of what mirrors send each other, and of the values that all mirrors must compute alike.

Old and new mirrors run side by side during an upgrade, so a test compares these examples with a recorded file.
`python -m tests.golden.protocol` records them for a new `PROTOCOL_VERSION`. README.md says when to do that.
"""

import base64
import json
import re
import zlib
from collections.abc import Iterator
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

import msgspec

import app.node.node  # defines all subclasses of `PeerMessage`
from app.access import access
from app.access.headers import content_digest
from app.access.key_file import read_gossip_keys, read_http_keys
from app.access.layer import AccessLayer
from app.admin.documents import DiagnosisInfo, to_json
from app.admin.reporting.collector import ReportRequest
from app.admin.reporting.own_images import HeldImage, ImagesReport
from app.admin.reporting.pull_history import Details, PullHistory
from app.admin.reporting.reports import StateReport
from app.config.config import Config
from app.deadline.messages import RateReport, RegistryRate
from app.directory import antientropy
from app.directory.bloom import MAX_LOG2, MIN_LOG2, Bloom, positions
from app.directory.tombstones import tombstone_of
from app.directory.versions import Delta, FilterSnapshot, Version, encode_delta, origin_of
from app.herd.members import coordinator_rank
from app.herd.messages import ParentRequest, UseParent
from app.herd.settings import MAX_COORDINATORS
from app.node.engines import local_tags
from app.oci.key import Digest, Key
from app.peers.messages import PeerMessage
from app.peers.probe import request_path
from app.peers.tags import PROTOCOL_VERSION, TAG_NAMES
from app.source import Kind
from app.telemetry.metrics import Metrics

RECORDED = Path(__file__).with_name(f"protocol-{PROTOCOL_VERSION}.json")

_DIGEST = Digest.of(b"manifest")
_TAG = Key.parse("registry.example:5000", "team/app", "main")
_HOST = "192.0.2.1:7950"
_NOW = 1_800_000_000

#: Pairs of a name and a value.
Examples = Iterator[tuple[str, Any]]


def examples() -> dict[str, Any]:
    """Return the examples of today's code by name, as JSON values."""
    by_name = {}
    for group in (
        _credential_examples,
        _http_examples,
        _gossip_tag_examples,
        _directory_examples,
        _message_examples,
        _field_examples,
    ):
        by_name.update(group())
    return json.loads(json.dumps(by_name))  # turns tuples into lists, as in the recorded file


def _credential_examples() -> Examples:
    """A signature covers even the signed fields that a request lacks, so a new one changes these examples."""
    with TemporaryDirectory() as directory:
        key_file = Path(directory, "keys")
        key_file.touch(mode=0o600)
        key_file.write_bytes(base64.b64encode(bytes(range(32))))
        (key,) = read_http_keys(key_file)
        yield "gossip key", read_gossip_keys(key_file)[0].secret.hex()
    yield "HTTP key", key.hex()
    yield "token", access.bearer_header(key)

    signer = access.Access([key], lambda: _NOW)
    body_hash = content_digest(b"body")
    signature = signer.sign("GET", _HOST, "/path?ns=registry.example", {})
    yield "hash of a body", body_hash
    yield "signature of a GET", signature
    yield "signature of a POST", signer.sign("POST", _HOST, "/path", {"Content-Digest": body_hash})
    yield "response with its proof", _response_to_signed_get(signer, signature)


def _response_to_signed_get(signer: access.Access, signature: str) -> tuple[str, dict[str, str]]:
    """Return the status and the headers, to which the access layer has added the proof that it knows the key."""
    header_names = [
        "Docker-Content-Digest",
        "Content-Length",
        "Content-Type",
        "Content-Range",
        "Content-Digest",
        "Rykte-Tag-Age",
        "Rykte-Load",
    ]

    def respond(_environ: Any, start_response: Any) -> tuple[()]:
        start_response("206 Partial Content", [(name, str(number)) for number, name in enumerate(header_names)])
        return ()

    request = {
        "REQUEST_METHOD": "GET",
        "PATH_INFO": "/path",
        "QUERY_STRING": "ns=registry.example",
        "HTTP_HOST": _HOST,
        "HTTP_AUTHORIZATION": signature,
        "SERVER_NAME": "192.0.2.1",
        "SERVER_PORT": "7950",
        "REMOTE_ADDR": "::1",
    }
    responses = []
    layer = AccessLayer(
        signer, respond, Metrics(), clock=lambda: 0, own_address=lambda: _HOST, node_name="node", is_open=False
    )
    layer(request, lambda status, headers: responses.append((status, dict(headers))))
    return responses[0]


def _http_examples() -> Examples:
    """Headers and paths are searched in the source, so that a new one can't be forgotten here."""
    source = "".join(path.read_text() for path in Path(app.__file__).parent.glob("**/*.py"))
    for header in sorted(set(re.findall(r'"(Rykte-[\w-]+)"', source))):
        yield f"header {header}", True
    for prefix in sorted(set(re.findall(r'"(/_rykte/[\w/]+)"', source))):
        yield f"path {prefix}", True

    # The source writes these as `f"{PREFIX}/name"` or `Collector(name="name"`.
    names = re.findall(r'(?:PREFIX}/|Collector\(\s*name=")(\w+)"', source)
    for name in sorted({*names, *antientropy.KINDS}):
        yield f"end of a path /{name}", True

    yield "request for a tag", request_path(Kind.MANIFEST, _TAG)
    yield "request for a layer", request_path(Kind.BLOB, Key(_TAG.registry, _TAG.repository, _DIGEST))


def _gossip_tag_examples() -> Examples:
    options = {"node_name": "n1", "advertise_addr": "192.0.2.1", "zone": "zone-a", "open": "true"}
    tags = local_tags(Config.from_options(options), Random(1))
    for name in "since", "herd":  # these are times, whose length shows their unit
        tags[name] = re.sub(r"\d", "9", tags[name])
    for name in sorted({*tags, *TAG_NAMES}):
        yield f"gossip tag {name}", tags.get(name)


def _directory_examples() -> Examples:
    keys = {"digest": _DIGEST.fingerprint, "tag": _TAG.fingerprint, "tag with a digest": _TAG.fingerprint_with(_DIGEST)}
    keys["tombstone"] = tombstone_of(keys["tag with a digest"])
    for name, key in keys.items():
        yield f"key of a {name}", f"{key:016x}"
    yield "bits of a key", positions(_DIGEST.fingerprint)
    yield "sizes of filters", (MIN_LOG2, MAX_LOG2)

    origin = origin_of("n1-abcdef")
    deltas = {
        "delta": Delta(origin, epoch=2, sequence=3, revision=9, since=5, keys=tuple(keys.values())),
        "refresh": Delta(origin, epoch=2, sequence=4, revision=0, since=0),
    }
    for name, delta in deltas.items():
        yield name, (delta.topic, encode_delta(delta).hex())

    vector = {origin: Version(2, 9), origin_of("n2-abcdef"): Version(6, 7)}
    compare = antientropy.encode_compare(vector, origin)
    yield "compare", compare.hex()
    older_vector = {origin: Version(2, 8)}
    response_if_equal = antientropy.answer_compare(compare, vector)[0]
    response_if_different = antientropy.answer_compare(compare, older_vector)[0]
    yield "compare: equal", response_if_equal.hex()
    yield "compare: different", _decompressed_hex(response_if_different, head_bytes=2)

    filters_request = antientropy.encode_wanted(older_vector, everything=True)
    snapshots = {origin: FilterSnapshot(origin, vector[origin], sequence=3, filter=Bloom.of(keys.values(), MIN_LOG2))}
    filters_response = b"".join(antientropy.answer_filters(filters_request, vector, snapshots.get))
    yield "filters", _decompressed_hex(filters_request, head_bytes=2)
    yield "filters: response", _decompressed_hex(filters_response, head_bytes=1)


def _decompressed_hex(message: bytes, head_bytes: int) -> str:
    """Return a message in hex, without its compression, which depends on zlib's build. `(N)` stands for N zeros."""
    text = f"{message[:head_bytes].hex()} {zlib.decompress(message[head_bytes:]).hex()}"
    return re.sub("0{9,}", lambda zeros: f"({len(zeros[0])})", text)


def _message_examples() -> Examples:
    """One message of each service shows the encoding. `_field_examples` covers the fields of all others."""
    request = ParentRequest(_DIGEST, "n1", 1, "n2", ("n3",), "n4", 2, 3, registry=_TAG.registry, in_cell=True)
    for message in request, UseParent("n2"), RateReport("n1", _TAG.registry, known=RegistryRate(1)), ReportRequest():
        yield f"example of {type(message).__name__}", json.loads(message.to_json())
    image = HeldImage([str(_TAG)], str(_DIGEST), "", 1, is_complete=True)
    yield "example of ImagesReport", json.loads(to_json(ImagesReport("linux/amd64", [image])))
    yield "digest in a rejection", str(_DIGEST)
    yield "name of a herd", str(request.herd_key)
    yield "rank of a coordinator", coordinator_rank(_DIGEST, "n1-abcdef").hex()
    yield "number of coordinators", MAX_COORDINATORS


def _field_examples() -> Examples:
    """The name, type, limits and default of each field of each message in JSON, also of nested ones."""
    kinds = [*_message_classes(PeerMessage), StateReport, ImagesReport, DiagnosisInfo, PullHistory, Details]
    _, schemas = msgspec.json.schema_components(kinds, ref_template="{name}")
    for name, schema in sorted(schemas.items()):
        yield name, {key: value for key, value in schema.items() if key not in ("title", "description", "properties")}
        for field, description in schema.get("properties", {}).items():
            yield f"{name}.{field}", description


def _message_classes(base: type) -> Iterator[type]:
    for subclass in base.__subclasses__():
        if subclass.__module__.startswith("app.") and not subclass.__name__.startswith("_"):
            yield subclass
        yield from _message_classes(subclass)


if __name__ == "__main__":
    lines = ",\n".join(f"  {json.dumps(name)}: {json.dumps(value)}" for name, value in examples().items())
    with RECORDED.open("x") as file:  # never replaces the examples of a version
        file.write(f"{{\n{lines}\n}}\n")
