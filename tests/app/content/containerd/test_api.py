"""Tests for `ContainerdApi`, our gRPC client, without a containerd: its requests, and how it reads the responses."""

import inspect
import os
import re
import time
from pathlib import Path

import pytest
from google.protobuf.any_pb2 import Any as AnyMessage
from google.protobuf.wrappers_pb2 import StringValue

from app.content.containerd import containerd_pb2 as pb
from app.content.containerd.api import ContainerdApi
from app.content.values import StoreUnavailable
from app.oci.key import Digest

DIGEST = Digest.of(b"x")


def test_the_only_calls_that_write_are_those_in_the_security_policy() -> None:
    """SECURITY.md lists them. `Images/Update`, for one, can crash containerd."""
    package = Path(inspect.getfile(ContainerdApi)).parent
    source_code = "".join(path.read_text() for path in package.glob("*.py"))
    reading_call = re.compile(r"/(Version|List\w*|Plugins|Get|Info|ImageFsInfo|Read|Subscribe|Status)$")

    all_calls = re.findall(r'v1\.(\w+/\w+)"', source_code)

    assert {call for call in all_calls if not reading_call.search(call)} == {
        "Content/Update",
        "Content/Write",
        "Content/Abort",
        "Leases/Create",
        "Leases/Delete",
        "ImageService/PullImage",
        "Transfer/Transfer",
        "Streaming/Stream",
    }


def test_link_makes_no_call_if_it_has_no_label_to_change(api: ContainerdApi) -> None:
    api.link(DIGEST)  # a call would fail, as the next one does

    with pytest.raises(StoreUnavailable):
        api.link(DIGEST, forget=[DIGEST])


def _image_event(name: str, namespace: str = "k8s.io") -> pb.Envelope:
    """Each kind of event about an image has the name as its first field, as a `StringValue` has."""
    event = AnyMessage(type_url="whatever", value=StringValue(value=name).SerializeToString())
    return pb.Envelope(namespace=namespace, event=event)


def test_events_give_the_names_of_our_images_but_no_image_ids(api: ContainerdApi) -> None:
    events = [
        _image_event("r.test/y:1", namespace="other"),
        _image_event("r.test/x:1"),
        _image_event(str(DIGEST)),
        _image_event("r.test/y:1"),
    ]

    names = api._image_names(iter(events))

    assert next(names) == "r.test/x:1"
    assert next(names) == "r.test/y:1"
    with pytest.raises(StoreUnavailable, match="ended"):
        next(names)


@pytest.mark.parametrize(
    ("started_s_ago", "expected_leases"),
    [
        pytest.param(100, {"new"}, id="started between the two"),
        pytest.param(-3600, {"old", "new"}, id="the clock was set back, which must not hide all"),
    ],
)
def test_leases_from_before_containerds_start_are_left_out(
    socket_path: Path, started_s_ago: int, expected_leases: set[str]
) -> None:
    now = int(time.time())
    response = pb.ListLeasesResponse()
    response.leases.add(id="old").created_at.seconds = now - 200
    response.leases.add(id="new").created_at.seconds = now - 1
    socket_path.touch()
    os.utime(socket_path, (now, now - started_s_ago))  # the client takes the socket's time for that of the start
    api = ContainerdApi(socket_path, "k8s.io")
    api._connection.call = lambda *_: response

    assert api.leases().keys() == expected_leases
