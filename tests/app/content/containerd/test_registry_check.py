"""Tests for `try_pull`, by which the mirror lets containerd check whether a registry responds.

The gRPC channel is a fake. `tests/integration/test_check.py` has the checks with a real containerd.
"""

from types import SimpleNamespace

import grpc
import pytest

from app.content.containerd import containerd_pb2 as pb
from app.content.containerd.api import ContainerdApi
from app.content.values import PullSecret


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
