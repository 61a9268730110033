"""Tests for `ContainerdApi`, our gRPC client, without a containerd: its requests, and its errors."""

import inspect
import os
import re
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import grpc._common
import pytest
from gevent import socket
from google.protobuf.any_pb2 import Any as AnyMessage
from google.protobuf.wrappers_pb2 import StringValue

from app.content.containerd import containerd_pb2 as pb
from app.content.containerd.api import ContainerdApi
from app.content.containerd.connection import prepare_grpc
from app.content.values import PullSecret, StoreUnavailable
from app.oci.key import Digest

DIGEST = Digest.of(b"x")


@pytest.fixture
def socket_path(tmp_path: Path) -> Path:
    return tmp_path / "containerd.sock"


@pytest.fixture
def api(socket_path: Path) -> Iterator[ContainerdApi]:
    """A client for a socket that does not exist, so that each call fails."""
    prepare_grpc()
    api = ContainerdApi(socket_path, "k8s.io")
    yield api
    api.close()


def test_prepare_grpc_may_be_called_twice_and_makes_idle_calls_wake_up_rarely() -> None:
    prepare_grpc()
    prepare_grpc()

    assert grpc._common.MAXIMUM_WAIT_TIMEOUT == 30.0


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


# -- errors of the connection --


def test_the_error_for_a_missing_socket_names_the_path_and_the_option(api: ContainerdApi) -> None:
    with pytest.raises(StoreUnavailable, match=r"containerd\.sock does not exist.*--containerd-socket"):
        api.version(timeout_s=0.1)


def test_the_error_for_the_socket_of_a_killed_containerd_says_so(api: ContainerdApi, socket_path: Path) -> None:
    with closing(socket.socket(socket.AF_UNIX)) as server:
        server.bind(str(socket_path))

    with pytest.raises(StoreUnavailable, match="has no listener"):
        api.version(timeout_s=0.1)


def test_a_call_to_a_silent_socket_fails_after_its_timeout(api: ContainerdApi, socket_path: Path) -> None:
    with closing(socket.socket(socket.AF_UNIX)) as server:
        server.bind(str(socket_path))
        server.listen()

        with pytest.raises(StoreUnavailable, match=r"does not answer.*is it running"):
            api.version(timeout_s=0.1)


def test_the_error_for_a_file_in_place_of_the_socket_names_the_path(api: ContainerdApi, socket_path: Path) -> None:
    socket_path.touch()

    with pytest.raises(StoreUnavailable, match=r"containerd\.sock"):
        api.version(timeout_s=0.1)


def test_a_call_on_a_channel_that_was_just_closed_fails_with_our_error(socket_path: Path) -> None:
    prepare_grpc()
    api = ContainerdApi(socket_path, "k8s.io")
    channel = api._connection.channel
    api.close()
    api._connection.channel = channel  # as if the call had taken the channel before `close`

    with pytest.raises(StoreUnavailable, match="closed"):
        api.namespaces()


# -- `try_pull`, by which the mirror lets containerd check whether a registry responds --


class ChannelThatTimesOut:
    """A gRPC channel whose calls end with `DEADLINE_EXCEEDED` and this text. It records the last request."""

    def __init__(self, error_text: str = "") -> None:
        self._error_text = error_text
        self.request_bytes = b""

    def unary_unary(self, _method: str, **_codecs: object) -> SimpleNamespace:
        return SimpleNamespace(future=self._begin_call)

    def close(self) -> None:
        pass

    def _begin_call(self, request: pb.CriPullRequest, **_options: object) -> SimpleNamespace:
        self.request_bytes = request.SerializeToString()
        return SimpleNamespace(
            result=self._raise_error,
            code=lambda: grpc.StatusCode.DEADLINE_EXCEEDED,
            details=lambda: self._error_text,
            cancel=lambda: None,
        )

    def _raise_error(self, *_args: object, **_options: object) -> None:
        raise grpc.RpcError(self._error_text)


@pytest.mark.parametrize(
    ("secret", "auth_field"),
    [
        # Each field of protobuf has a tag, a length and its content. The tag 12 is `auth`. Inside, 0a is the user, 12
        # the password, and 2a the identity token.
        pytest.param(None, b"\x12\x00", id="anonymous"),
        pytest.param(PullSecret("id"), b"", id="a pod without a secret, so containerd uses its configuration"),
        pytest.param(PullSecret("id", "u", "p"), b"\x12\x06" + b"\x0a\x01u" + b"\x12\x01p", id="a password"),
        pytest.param(PullSecret("id", identity_token="t"), b"\x12\x03" + b"\x2a\x01t", id="an identity token"),
    ],
)
def test_the_credential_is_sent_with_the_field_numbers_of_cri(
    api: ContainerdApi, monkeypatch: pytest.MonkeyPatch, secret: PullSecret | None, auth_field: bytes
) -> None:
    channel = ChannelThatTimesOut()
    monkeypatch.setattr(grpc, "insecure_channel", lambda *_, **__: channel)

    api.try_pull("name", 1.0, secret)

    _, _, after_image_name = channel.request_bytes.partition(b"name")
    assert after_image_name == auth_field


@pytest.mark.parametrize(
    ("error_text", "expected"),
    [
        pytest.param("Deadline Exceeded", "context deadline exceeded", id="ours, from gRPC"),
        pytest.param("failed to resolve: context deadline exceeded", "context deadline exceeded", id="ours, passed on"),
        pytest.param("failed to resolve: i/o timeout", "failed to resolve: i/o timeout", id="containerd's own"),
    ],
)
def test_only_containerds_own_timeout_keeps_its_text(
    api: ContainerdApi, monkeypatch: pytest.MonkeyPatch, error_text: str, expected: str
) -> None:
    """Only that timeout proves by itself that the registry is silent."""
    monkeypatch.setattr(grpc, "insecure_channel", lambda *_, **__: ChannelThatTimesOut(error_text))

    assert api.try_pull("name", 1.0, secret=None) == expected
