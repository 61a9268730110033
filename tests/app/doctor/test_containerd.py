"""containerd's configuration with its imports."""

from pathlib import Path

import pytest

from app.config.config import Config
from app.doctor.config_path import judge_config_path, overriding_drop_in
from app.doctor.containerd import NEWEST_TESTED_SERIES, ContainerdVersion, parse_version
from app.doctor.containerd_files import UnreadableConfig, read_configuration
from app.doctor.containerd_settings import ContainerdSettings, find_certs_dir
from lab.nodes.containerd import RELEASES


def test_the_newest_tested_series_is_that_of_the_lab() -> None:
    """Otherwise the doctor would call a tested containerd untested, or say nothing about an untested one."""
    assert max(map(parse_version, RELEASES)) == NEWEST_TESTED_SERIES


def test_imported_files(tmp_path: Path) -> None:
    """Settings in an imported file override earlier ones. Each file is read once, even if imports form a circle.

    An imported file's own imports are read last, as containerd does it.
    """
    main = tmp_path / "config.toml"
    (tmp_path / "conf.d").mkdir()
    main.write_text(f'imports = ["conf.d/*.toml", "{tmp_path}/last.toml", "none/*"]\n[a]\nx = 1\ny = 1\nz = 1\n')
    own = 'imports = ["../config.toml", "../deep.toml"]\n[a]\ny = 2\nz = 2\n'
    (tmp_path / "conf.d" / "1.toml").write_text(own)
    (tmp_path / "last.toml").write_text("[a]\nz = 3\nv = 3\n")
    (tmp_path / "deep.toml").write_text("[a]\nv = 4\n")
    assert read_configuration(main)["a"] == {"x": 1, "y": 2, "z": 3, "v": 4}


@pytest.mark.parametrize("content", [b"[a", b"\xff"])
def test_invalid_configuration(tmp_path: Path, content: bytes) -> None:
    """The error for an invalid file names the file."""
    main = tmp_path / "config.toml"
    main.write_bytes(content)
    with pytest.raises(UnreadableConfig, match=r"config\.toml"):
        read_configuration(main)


@pytest.mark.parametrize("content", ["imports = 5", 'imports = ["/"]', "[plugins]\ncri = 5"])
def test_configuration_that_containerd_refuses(tmp_path: Path, content: str) -> None:
    """The doctor names a file that keeps containerd from starting, and does not fail itself."""
    main = tmp_path / "config.toml"
    main.write_text(content)
    with pytest.raises(UnreadableConfig, match=r"config\.toml is not a valid configuration"):
        ContainerdSettings.from_file(main)


def test_config_path_of_another_type(tmp_path: Path) -> None:
    """A `config_path` that is no text is a finding like other wrong paths."""
    main = tmp_path / "config.toml"
    main.write_text("[plugins.cri.registry]\nconfig_path = 5")
    found = judge_config_path(
        ContainerdSettings.from_file(main), ContainerdVersion(2, 0), Path("/etc/containerd/certs.d"), drop_in=None
    )
    assert [each.name for each in found] == ["config-path-elsewhere"]


@pytest.mark.parametrize(
    ("setting", "version", "works"),
    [
        ("", (2, 0), True),
        ("", (2, 1), False),
        ("discard_unpacked_layers = false", (2, 2), False),
        ("max_concurrent_downloads = 3\ndisable_snapshot_annotations = true", (2, 2), False),
        ("discard_unpacked_layers = true", (2, 2), True),
        ("containerd.discard_unpacked_layers = true", (2, 2), False),
        ("containerd.discard_unpacked_layers = true\ncontainerd.runtimes.runc = {}", (2, 2), True),
        ("use_local_image_pull = true", (2, 2), True),
        ("image_pull_with_sync_fs = true", (2, 2), True),
        ("disable_snapshot_annotations = false", (2, 2), True),
        ("max_concurrent_downloads = 10", (2, 2), True),
        ('registry.configs."a.test".auth.username = "a"', (2, 2), True),
    ],
)
def test_config_path_that_is_a_list(tmp_path: Path, setting: str, version: tuple[int, int], works: bool) -> None:
    """A list is a fault only if containerd pulls through its transfer service, which it does not on EKS and kind."""
    main = tmp_path / "config.toml"
    main.write_text(f'[plugins."io.containerd.cri.v1.images"]\nregistry.config_path = "/a:/b"\n{setting}')
    found = judge_config_path(ContainerdSettings.from_file(main), ContainerdVersion(*version), Path("/a"), drop_in=None)
    assert [each.name for each in found] == ([] if works else ["config-path-list"])


@pytest.mark.parametrize(
    ("text", "version"),
    [
        ("[plugins.cri.registry]\nconfig_path = '/a'", (1, 7)),
        ("[plugins.cri.containerd]", (2, 1)),
        ("[plugins.other]", (1, 7)),
        ("plugins = 5", (1, 7)),
        ("[", (1, 7)),
    ],
)
def test_a_drop_in_that_is_not_to_blame(tmp_path: Path, text: str, version: tuple[int, int]) -> None:
    """An imported file is not named if it has the right value, leaves the value alone, or can't be read."""
    main = tmp_path / "config.toml"
    main.write_text('imports = ["gpu.toml"]\n[plugins.cri.registry]\nconfig_path = ""')
    (tmp_path / "gpu.toml").write_text(text)
    assert overriding_drop_in(main, ContainerdVersion(*version), Path("/a")) is None


def test_missing_configuration(tmp_path: Path) -> None:
    """A missing file is an error, as in a pod that does not mount it."""
    with pytest.raises(UnreadableConfig, match="No such file"):
        read_configuration(tmp_path / "config.toml")


def test_certs_dir_of_docker(tmp_path: Path) -> None:
    """Docker has a directory of its own, whatever containerd's file says. `--certs-dir` still comes first."""
    main = tmp_path / "config.toml"
    main.write_text('[plugins.cri.registry]\nconfig_path = "/a"')
    options = {"advertise_addr": "10.0.0.1", "open": "true", "containerd_config": str(main)}
    assert find_certs_dir(Config.from_options(options)) == Path("/a")
    options["containerd_namespace"] = "moby"
    assert find_certs_dir(Config.from_options(options)) == Path("/etc/docker/certs.d")
    options["certs_dir"] = "/b"
    assert find_certs_dir(Config.from_options(options)) == Path("/b")
