"""Tests for the gRPC connection to containerd's socket, without a containerd: its set-up, and its errors."""

from contextlib import closing
from pathlib import Path

import grpc._common
import pytest
from gevent import socket

from app.content.containerd.api import ContainerdApi
from app.content.containerd.connection import prepare_grpc
from app.content.values import StoreUnavailable


def test_prepare_grpc_may_be_called_twice_and_makes_idle_calls_wake_up_rarely() -> None:
    prepare_grpc()
    prepare_grpc()

    assert grpc._common.MAXIMUM_WAIT_TIMEOUT == 30.0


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
