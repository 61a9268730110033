"""Tests for reading containerd's config.toml with the files that it imports."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from app.doctor import containerd_files
from app.doctor.containerd import parse_version
from app.doctor.containerd_files import (
    UnreadableConfig,
    find_routes,
    merge_documents,
    read_registry_headers,
    read_with_imports,
)
from app.hosts.check_file import RegistryHeaders
from lab.constants import set_constant


def _write_config_file(path: Path, *, imports: list[str], sets: list[str]) -> None:
    """Write a file that gives each setting in `sets` the file's own name as its value."""
    settings = "".join(f'{setting} = "{path.name}"\n' for setting in sets)
    path.parent.mkdir(exist_ok=True)
    path.write_text(f"imports = {imports}\n[table]\n{settings}")


def test_an_imported_file_overrides_the_files_before_it(tmp_path: Path) -> None:
    """Like containerd, we read the imports of an imported file last. The circle back to config.toml is ignored."""
    main_file = tmp_path / "config.toml"
    _write_config_file(main_file, imports=["conf.d/*.toml", f"{tmp_path}/second.toml", "none/*"], sets=["a", "b", "c"])
    _write_config_file(tmp_path / "conf.d/first.toml", imports=["../config.toml", "../nested.toml"], sets=["b", "c"])
    _write_config_file(tmp_path / "second.toml", imports=[], sets=["c", "d"])
    _write_config_file(tmp_path / "nested.toml", imports=[], sets=["d"])

    configuration = merge_documents(file.document for file in read_with_imports(main_file))

    assert configuration["table"] == {"a": "config.toml", "b": "first.toml", "c": "second.toml", "d": "nested.toml"}


@pytest.mark.parametrize("content", [pytest.param(b"[a", id="not TOML"), pytest.param(b"\xff", id="not UTF-8")])
def test_the_error_for_an_invalid_file_names_the_file(tmp_path: Path, content: bytes) -> None:
    main_file = tmp_path / "config.toml"
    main_file.write_bytes(content)

    with pytest.raises(UnreadableConfig, match=r"config\.toml"):
        read_with_imports(main_file)


def test_a_missing_file_is_an_error(tmp_path: Path) -> None:
    """This happens in a pod that does not mount the file."""
    with pytest.raises(UnreadableConfig, match="No such file"):
        read_with_imports(tmp_path / "config.toml")


@pytest.mark.parametrize(
    ("config_text", "headers"),
    [
        pytest.param(None, {}, id="no file"),
        pytest.param(
            'version = 2\n[plugins."io.containerd.grpc.v1.cri".registry.headers]\nK = ["a", "b"]',
            {"K": ["a", "b"]},
            id="version 2",
        ),
        pytest.param(
            'version = 3\n[plugins."io.containerd.cri.v1.images".registry.headers]\nK = ["a"]',
            {"K": ["a"]},
            id="version 3",
        ),
        pytest.param("[plugins", None, id="unknown after invalid TOML"),
        pytest.param("plugins.cri.registry.headers = 7", None, id="unknown after a wrong type"),
    ],
)
def test_the_headers_for_all_registries_come_from_containerds_config(
    tmp_path: Path, config_text: str | None, headers: RegistryHeaders | None
) -> None:
    """The mirror needs these headers when it checks whether a registry is down. None means that they are unknown."""
    config = tmp_path / "config.toml"
    if config_text:
        config.write_text(config_text)

    assert read_registry_headers(config) == headers
    assert find_routes(tmp_path / "certs.d", config).knows_headers is (headers is not None)


# -- the default imports --

HEADER = 'version = 3\n[plugins."io.containerd.cri.v1.images".registry.headers]\nK = ["a"]'


@pytest.fixture
def drop_in(tmp_path: Path) -> Iterator[Path]:
    """An empty file in the directory of the default imports, which is not beside the main file."""
    usual_dir = containerd_files.DEFAULT_IMPORTS_DIR
    path = tmp_path / "etc/conf.d/drop-in.toml"
    path.parent.mkdir(parents=True)
    path.touch()
    set_constant(containerd_files, "DEFAULT_IMPORTS_DIR", path.parent)
    yield path
    set_constant(containerd_files, "DEFAULT_IMPORTS_DIR", usual_dir)


@pytest.mark.parametrize(
    ("version", "has_default_imports"),
    [
        ("1.7.36", False),
        ("2.0.15", False),
        ("2.2.10", False),
        ("2.3.8", False),
        ("v2.3.9", True),
        ("2.3.10-k3s1", True),
        ("2.4.3", False),
        ("2.4.4", True),
        ("2.5.0", True),
        ("unknown", True),
    ],
)
def test_only_newer_releases_have_default_imports(
    tmp_path: Path, drop_in: Path, version: str, has_default_imports: bool
) -> None:
    main_file = tmp_path / "config.toml"
    main_file.touch()

    paths = [file.path for file in read_with_imports(main_file, parse_version(version))]

    assert paths == ([main_file, drop_in] if has_default_imports else [main_file])


@pytest.mark.usefixtures("drop_in")
@pytest.mark.parametrize("imports", [[], ["other.toml"]])
def test_any_imports_of_the_main_file_replace_the_default_ones(tmp_path: Path, imports: list[str]) -> None:
    _write_config_file(tmp_path / "config.toml", imports=imports, sets=[])
    (tmp_path / "other.toml").touch()  # it has no `imports`, which means none

    names = [file.path.name for file in read_with_imports(tmp_path / "config.toml")]

    assert names == ["config.toml", *imports]


def test_the_default_imports_need_no_main_file(tmp_path: Path, drop_in: Path) -> None:
    files = read_with_imports(tmp_path / "config.toml")

    assert files[-1].path == drop_in


@pytest.mark.parametrize(
    ("main_text", "drop_in_text", "headers"),
    [
        pytest.param("version = 3", HEADER, None, id="unknown if only a default import sets them"),
        pytest.param(None, HEADER, None, id="also without a main file"),
        pytest.param(HEADER, HEADER.replace('"a"', '"b"'), None, id="unknown if it changes them"),
        pytest.param(HEADER, "oom_score = 1", {"K": ["a"]}, id="known if it sets something else"),
        pytest.param('imports = ["etc/conf.d/*.toml"]', HEADER, {"K": ["a"]}, id="known if it is named"),
        pytest.param("imports = []", HEADER, {}, id="known if it is turned off"),
    ],
)
def test_headers_that_depend_on_containerds_release_are_unknown(
    tmp_path: Path, drop_in: Path, main_text: str | None, drop_in_text: str, headers: RegistryHeaders | None
) -> None:
    drop_in.write_text(drop_in_text)
    if main_text is not None:
        (tmp_path / "config.toml").write_text(main_text)

    assert read_registry_headers(tmp_path / "config.toml") == headers
