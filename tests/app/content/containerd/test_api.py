"""`ContainerdApi`, our gRPC client for containerd: which calls it makes, and how it reads the responses.

No containerd runs here. The fixture `api` is a client for the namespace "k8s.io" on a socket that does not exist, so
each real call raises `StoreUnavailable`. A test that needs a response hands it to the client's private parts.
"""

import inspect
import os
import re
import time
from contextlib import closing
from pathlib import Path

import pytest
from google.protobuf.any_pb2 import Any as AnyMessage
from google.protobuf.wrappers_pb2 import StringValue

from app.content.containerd import containerd_pb2 as pb
from app.content.containerd.api import ContainerdApi
from app.content.containerd.connection import NotServed, prepare_grpc
from app.content.values import StoreUnavailable
from app.oci.key import Digest

DIGEST = Digest.of(b"x")


def test_the_only_calls_that_write_are_those_in_the_security_policy() -> None:
    """docs/design/threat-model.md promises that we change containerd's state by these calls only.

    A new call must be added there too, and needs care: `Images/Update`, for one, can crash containerd. To find all
    calls, the test searches the source for their gRPC names.
    """
    package = Path(inspect.getfile(ContainerdApi)).parent
    source_code = "".join(path.read_text() for path in package.glob("*.py"))
    reading_call = re.compile(r"/(Version|List\w*|Plugins|Get|Info|ImageFsInfo|Read|Subscribe|Status)$")

    all_calls = re.findall(r'v1\.(\w+/\w+)"', source_code)  # "content.v1.Content/List" gives Content/List

    assert {call for call in all_calls if not reading_call.search(call)} == {
        "Content/Update",
        "Content/Write",
        "Content/Abort",
        "Images/Delete",
        "Leases/Create",
        "Leases/Delete",
        "ImageService/PullImage",
        "Transfer/Transfer",
        "Streaming/Stream",
    }


def test_link_without_layers_makes_no_call(api: ContainerdApi) -> None:
    """`link` sets labels on a manifest, which tell containerd's garbage collector which layers to keep.

    containerd takes an update that names no label as the order to remove all labels, so we must never send one.
    """
    api.link(manifest=DIGEST)  # raises nothing, so it has not used the missing socket

    # For comparison: with a layer whose labels are to be removed, `link` does make a call.
    with pytest.raises(StoreUnavailable):
        api.link(manifest=DIGEST, forget=[DIGEST])


@pytest.mark.parametrize(
    ("version", "error"),
    [
        pytest.param("v1.7.27", NotServed, id="1.x"),
        pytest.param("1.6.20~ds1", NotServed, id="Debian's 1.x"),
        pytest.param("a1b2c3d", NotServed, id="an unknown version"),
        pytest.param("v2.0.0", StoreUnavailable, id="2.x gets the call, which fails at the missing socket"),
    ],
)
def test_a_name_is_deleted_only_by_a_containerd_that_compares_its_target(
    socket_path: Path, version: str, error: type[Exception]
) -> None:
    class ApiWithVersion(ContainerdApi):
        def version(self, timeout_s: float) -> str:
            return version

    prepare_grpc()

    with closing(ApiWithVersion(socket_path, "k8s.io")) as api, pytest.raises(error) as raised:
        api.delete_name("r.test/x:1", target=DIGEST)

    assert raised.type is error


def _image_event(name: str, namespace: str = "k8s.io") -> pb.Envelope:
    """Each kind of event about an image has the name as its first field, as a `StringValue` has."""
    event = AnyMessage(type_url="whatever", value=StringValue(value=name).SerializeToString())
    return pb.Envelope(namespace=namespace, event=event)


def test_events_of_other_namespaces_and_of_image_ids_are_ignored(api: ContainerdApi) -> None:
    """containerd's CRI plugin also records each image under its id, "sha256:…", which no client could pull."""
    events = [
        _image_event("r.test/y:1", namespace="other"),
        _image_event("r.test/x:1"),
        _image_event(str(DIGEST)),
        _image_event("r.test/y:1"),
    ]

    names = api._image_names(iter(events))

    assert next(names) == "r.test/x:1"
    assert next(names) == "r.test/y:1"
    with pytest.raises(StoreUnavailable, match="ended"):  # a healthy containerd never ends the stream
        next(names)


@pytest.mark.parametrize(
    ("started_s_ago", "expected_leases"),
    [
        pytest.param(100, {"new"}, id="containerd started between the two leases"),
        pytest.param(-3600, {"old", "new"}, id="the start is in the future"),
    ],
)
def test_leases_from_before_containerds_start_are_left_out(
    socket_path: Path, started_s_ago: int, expected_leases: set[str]
) -> None:
    """A running pull has a temporary lease. One that is older than containerd's start was left behind by a crash.

    If the clock has been set back, the start seems to be in the future. That must not hide the running pulls.
    """
    now = int(time.time())
    response = pb.ListLeasesResponse()
    response.leases.add(id="old").created_at.seconds = now - 200
    response.leases.add(id="new").created_at.seconds = now - 1
    socket_path.touch()
    # containerd creates its socket when it starts, so the client reads the start from the socket's modification time.
    os.utime(socket_path, (now, now - started_s_ago))
    api = ContainerdApi(socket_path, "k8s.io")
    api._connection.call = lambda *_: response

    assert api.leases().keys() == expected_leases
