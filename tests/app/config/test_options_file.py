"""The options file changes two options of a running node. test_wiring_in_simulation.py shows the effect on pulls."""

import pytest

from app.config.config import Config
from app.config.options_file import MAX_OPTIONS_FILE_BYTES, OptionsFile

REQUIRED_FLAGS = {"open": "true", "advertise_addr": "10.0.0.7"}
BOTH = "shared-registry = ['reg.test:5000/team']\nstale-tags = '^docker\\.io/'\n"


@pytest.fixture
def path(tmp_path):
    return tmp_path / "options.toml"


def read_options_file(path, content, **flags):
    path.write_bytes(content)
    given = {**REQUIRED_FLAGS, "options_file": str(path), **flags}
    options = OptionsFile(Config.from_options(given))
    options.reload()
    return options


@pytest.mark.parametrize(
    "content",
    [
        pytest.param(BOTH.encode(), id="plain"),
        pytest.param(BOTH.replace("\n", "\r\n").encode("utf-8-sig"), id="from Windows"),
        pytest.param(f"# for the incident\n\n{BOTH}".rstrip().encode(), id="with a comment"),
    ],
)
def test_the_file_gives_the_same_values_as_the_flags(path, content):
    options = read_options_file(path, content)

    assert options.problem == ""
    assert options.config.shared_registries == ("reg.test:5000/team/",)
    assert options.config.stale_tags.pattern == r"^docker\.io/"


@pytest.mark.parametrize("text", ["", 'shared-registry = []\nstale-tags = ""'], ids=["left out", "empty"])
def test_an_option_that_leaves_the_file_gets_its_default_again(path, text):
    options = read_options_file(path, BOTH.encode())

    path.write_text(text)
    options.reload()

    assert options.config == options.config_at_start


def test_the_file_is_in_force_as_soon_as_the_node_has_started(path):
    """Otherwise the first requests would be decided without it."""
    path.write_text(BOTH)
    options = OptionsFile(Config.from_options({**REQUIRED_FLAGS, "options_file": str(path)}))

    options.start()
    config_after_start = options.config
    options.stop()

    assert config_after_start.shared_registries == ("reg.test:5000/team/",)


def test_without_a_file_the_flags_stay_in_force_and_nothing_is_read_again():
    options = OptionsFile(Config.from_options(REQUIRED_FLAGS))

    next_read_s = options.reload()

    assert next_read_s is None
    assert options.config == options.config_at_start
    assert options.problem == ""


def test_only_a_change_is_announced(path):
    options = read_options_file(path, BOTH.encode())
    announced = []
    options.changed.connect(lambda config: announced.append(config.shared_registries))

    options.reload()
    path.write_text("shared-registry = ['*']")
    options.reload()
    options.reload()

    assert announced == [("",)]


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        pytest.param(b"shared-registry = ['*']\nstale-tags = '('", "--stale-tags '('", id="one of two is bad"),
        pytest.param(b"shared-registry = ['all']", "--shared-registry 'all'", id="no registry"),
        pytest.param(b"shared-registry = '*'", "Expected `array`", id="no list"),
        pytest.param(b"sharedRegistries = ['*']", "unknown field `sharedRegistries`", id="the chart's name"),
        pytest.param(b"immutable-tags = '.'", "unknown field `immutable-tags`", id="another option"),
        pytest.param(b"shared-registry: '*'", "write lines such as", id="YAML"),
        pytest.param(BOTH.encode("utf-16"), "not in UTF-8", id="UTF-16"),
        pytest.param(b"#" * (MAX_OPTIONS_FILE_BYTES + 1), "more than", id="too large"),
    ],
)
def test_a_bad_file_is_reported_and_leaves_the_values_in_force_until_it_is_mended(path, content, cause):
    options = read_options_file(path, BOTH.encode())
    good_config = options.config

    path.write_bytes(content)
    options.reload()

    assert options.config == good_config
    assert cause in options.problem

    path.write_text(BOTH)
    options.reload()
    assert options.problem == ""


def test_a_deleted_file_leaves_the_values_in_force(path):
    options = read_options_file(path, BOTH.encode())

    path.unlink()
    options.reload()

    assert options.config.shared_registries == ("reg.test:5000/team/",)
    assert "No such file" in options.problem


def test_a_flag_stays_in_force_beside_a_file_that_leaves_its_option_empty(path):
    options = read_options_file(path, b"shared-registry = []\nstale-tags = '.'", shared_registry=["reg.test"])

    assert options.config.shared_registries == ("reg.test/",)
    assert options.config.stale_tags.pattern == "."


@pytest.mark.parametrize(
    ("flags", "cause"),
    [
        pytest.param({"shared_registry": ["*"]}, "also given as a flag or as RYKTE_SHARED_REGISTRY", id="twice"),
        pytest.param({"resolve_tags": "false"}, "--stale-tags has no effect", id="without its condition"),
    ],
)
def test_a_file_that_contradicts_the_flags_is_reported(path, flags, cause):
    options = read_options_file(path, BOTH.encode(), **flags)

    assert options.config == options.config_at_start
    assert cause in options.problem
