"""Tests for the settings that the doctor takes from containerd's configuration, other than `config_path`'s faults."""

from pathlib import Path

import pytest

from app.config.config import Config
from app.doctor.containerd import ContainerdVersion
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


# -- which tables count --

SHORT = "cri"
OLD = '"io.containerd.grpc.v1.cri"'
NEW = '"io.containerd.cri.v1.images"'
TRANSFER = '"io.containerd.transfer.v1.local"'


def _file(version: int | None, **path_by_plugin: str) -> str:
    """Return a file that sets `config_path` under each of the names `short`, `old` and `new` that is given."""
    names = {"short": SHORT, "old": OLD, "new": NEW}
    lines = [f"version = {version}"] if version else []
    lines += [f'plugins.{names[name]}.registry.config_path = "{path}"' for name, path in path_by_plugin.items()]
    return "\n".join(lines)


@pytest.mark.parametrize(
    ("main", "drop_in", "path_by_release"),
    [
        pytest.param(_file(None, short="/a"), "", {(1, 7): "/a", (2, 1): None, (2, 3): "/a"}, id="1, short name"),
        pytest.param(_file(None, old="/a"), "", {(1, 7): None, (2, 1): None, (2, 3): "/a"}, id="1, old name"),
        pytest.param(_file(2, short="/a"), "", {(2, 1): None, (2, 3): None}, id="2, short name"),
        pytest.param(_file(2, new="/a"), "", {(1, 7): None, (2, 1): "/a", (2, 3): "/a"}, id="2, new name"),
        pytest.param(_file(2, old="/a", new="/b"), "", {(1, 7): "/a", (2, 1): "/a", (2, 3): "/a"}, id="2, both"),
        pytest.param(_file(3, old="/a"), "", {(2, 1): None, (2, 3): "/a"}, id="3, old name"),
        pytest.param(_file(4, old="/a"), "", {(2, 3): None}, id="4, old name"),
        pytest.param(_file(3, new="/a"), _file(2, old="/b"), {(2, 1): "/b", (2, 3): "/b"}, id="drop-in of 2"),
        pytest.param(_file(3, new="/a"), _file(3, old="/b"), {(2, 1): "/a", (2, 3): "/b"}, id="drop-in, old name"),
        pytest.param(
            _file(3, new="/a"),
            f"version = 2\nplugins.{OLD}.registry.headers.K = []",
            {(1, 7): None, (2, 1): None, (2, 3): "/a"},
            id="drop-in of 2 with another registry setting",
        ),
        pytest.param(
            f'version = 2\nplugins.{OLD}.registry = {{\n  config_path = "/a",\n}}', "", {(2, 4): "/a"}, id="TOML 1.1"
        ),
    ],
)
def test_the_config_path_comes_only_from_tables_that_this_release_reads(
    tmp_path: Path, main: str, drop_in: str, path_by_release: dict[tuple[int, int], str | None]
) -> None:
    """The expected values are those of `containerd config dump`. A row's name begins with the file's `version`."""
    main_file = tmp_path / "config.toml"
    main_file.write_text(f'imports = ["drop-in.toml"]\n{main}')
    (tmp_path / "drop-in.toml").write_text(drop_in)

    for release, config_path in path_by_release.items():
        assert ContainerdSettings.from_file(main_file, ContainerdVersion(*release)).config_path == config_path, release


CHUNKS = "concurrent_layer_fetch_buffer = 8388608"


@pytest.mark.parametrize(
    ("plugin", "settings", "uses_chunks"),
    [
        pytest.param(TRANSFER, CHUNKS, True, id="transfer service"),
        pytest.param(TRANSFER, "concurrent_layer_fetch_buffer = 511", False, id="too small"),
        pytest.param(TRANSFER, f"{CHUNKS}\nmax_concurrent_downloads = 1", False, id="one download at a time"),
        pytest.param(NEW, f"{CHUNKS}\ndiscard_unpacked_layers = true", True, id="CRI plugin that pulls itself"),
        pytest.param(NEW, CHUNKS, False, id="CRI plugin that leaves pulls to the transfer service"),
        pytest.param(OLD, f"{CHUNKS}\nmax_concurrent_downloads = 8", False, id="not migrated from the old table"),
    ],
)
def test_chunks_count_only_where_containerd_uses_them(
    tmp_path: Path, plugin: str, settings: str, uses_chunks: bool
) -> None:
    main_file = tmp_path / "config.toml"
    main_file.write_text(f"version = 3\n[plugins.{plugin}]\n{settings}")

    assert ContainerdSettings.from_file(main_file).uses_chunks is uses_chunks


# A registry check is a transfer, which has a destination policy of its own.

_EXEMPTION = "enforce_local_pull_destination_policy = false\n"


def test_a_destination_policy_that_is_off_only_for_pulls_is_reported_with_the_setting(node: FakeNode) -> None:
    node.config_file.write_text(f"version = 3\n[plugins.{NEW}]\ndiscard_unpacked_layers = true\n{_EXEMPTION}")
    node.containerd.exported_settings = {"destination_policy": "enforce"}

    assert_fault(node, "checks-blocked", text="enforce_destination_policy = true")


@pytest.mark.parametrize(
    ("settings", "transfer_exports"),
    [
        pytest.param("use_local_image_pull = true", {"destination_policy": "enforce"}, id="on for both"),
        pytest.param(_EXEMPTION, {"destination_policy": "enforce"}, id="pulls are transfers too"),
        pytest.param(f"{_EXEMPTION}use_local_image_pull = true", {"destination_policy": "report-only"}, id="off"),
        pytest.param(f"{_EXEMPTION}use_local_image_pull = true", {}, id="a containerd without the policy"),
    ],
)
def test_a_destination_policy_that_treats_checks_like_pulls_is_no_fault(
    tmp_path: Path, settings: str, transfer_exports: dict[str, str]
) -> None:
    main_file = tmp_path / "config.toml"
    main_file.write_text(f"version = 3\n[plugins.{NEW}]\n{settings}")

    assert not list(ContainerdSettings.from_file(main_file).judge_destination_policy(transfer_exports))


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
