"""Tests for the settings that the doctor takes from containerd's configuration, other than `config_path`'s faults."""

from pathlib import Path

import pytest

from app.config.config import Config
from app.doctor.containerd_files import UnreadableConfig
from app.doctor.containerd_settings import ContainerdSettings, find_certs_dir
from tests.app.doctor.assertions import assert_fault
from tests.app.doctor.fake_node import (
    FakeNode,
)


@pytest.mark.parametrize(
    "content",
    [
        pytest.param("imports = 5", id="imports is a number"),
        pytest.param('imports = ["/"]', id="imports the root directory"),
        pytest.param("[plugins]\ncri = 5", id="a plugin is a number"),
    ],
)
def test_a_file_that_keeps_containerd_from_starting_is_named_as_invalid(tmp_path: Path, content: str) -> None:
    main_file = tmp_path / "config.toml"
    main_file.write_text(content)

    with pytest.raises(UnreadableConfig, match=r"config\.toml is not a valid configuration"):
        ContainerdSettings.from_file(main_file)


@pytest.mark.parametrize(
    ("options", "certs_dir"),
    [
        pytest.param({}, "/from/file", id="containerd's setting"),
        pytest.param({"containerd_namespace": "moby"}, "/etc/docker/certs.d", id="Docker's own directory"),
        pytest.param({"containerd_namespace": "moby", "certs_dir": "/from/option"}, "/from/option", id="--certs-dir"),
    ],
)
def test_the_certs_dir_comes_from_the_option_then_from_docker_then_from_containerd(
    tmp_path: Path, options: dict[str, str], certs_dir: str
) -> None:
    main_file = tmp_path / "config.toml"
    main_file.write_text('[plugins.cri.registry]\nconfig_path = "/from/file"')
    required_options = {"advertise_addr": "10.0.0.1", "open": "true"}
    config = Config.from_options({**required_options, "containerd_config": str(main_file), **options})

    assert find_certs_dir(config) == Path(certs_dir)


# While a node waits for another node's download, containerd gets no bytes. A short timeout would cancel such a pull.


def test_a_short_progress_timeout_in_the_file_is_reported(node: FakeNode) -> None:
    node.config_file.write_text('[plugins."io.containerd.cri.v1.images"]\n  image_pull_progress_timeout = "1m0s"\n')

    assert_fault(node, "progress-timeout-short", text="is 1m0s in")


def test_a_short_progress_timeout_in_the_status_of_containerd_1_is_reported(node: FakeNode) -> None:
    node.containerd.version_text = "1.7.2"
    node.containerd.cri_status = {
        "registry": {"configPath": str(node.certs_dir)},
        "containerd": {"snapshotter": "a"},
        "imagePullProgressTimeout": "30s",
    }

    assert_fault(node, "progress-timeout-short", text="is 30s in containerd's running")
