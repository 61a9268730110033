"""The command line: output and exit codes."""

import base64
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from click import Context
from click.testing import CliRunner, Result

from app import __version__
from app.access.access import bearer_header, http_key
from app.access.key_file import parse_keys
from app.cli import cli
from app.config.config import OPTIONS


def _run(*arguments: str, **environ: str) -> Result:
    # Without an address, `serve` would report one more mistake on a machine that has no default route.
    return CliRunner(env={"RYKTE_ADVERTISE_ADDR": "127.0.0.1", **environ}).invoke(cli, arguments, prog_name="rykte")


def _refused(result: Result, code: int) -> str:
    """Return the error text of a command that failed with this exit code, and check that it printed nothing else."""
    assert result.exit_code == code, result.output
    assert isinstance(result.exception, SystemExit)
    assert result.stdout == ""
    return result.stderr


def test_the_version() -> None:
    """`--version` prints one line."""
    assert _run("--version").stdout == f"rykte {__version__}\n"


@pytest.mark.parametrize("command", [[], ["mirror", "add"], *([name] for name in cli.list_commands(Context(cli)))])
def test_every_command_has_a_help_text(command: list[str]) -> None:
    """Each command prints its help text for `--help` and `-h`."""
    for flag in ("--help", "-h"):
        result = _run(*command, flag)
        assert result.exit_code == 0
        assert result.stdout.startswith("Usage: rykte")


def test_keygen() -> None:
    """`keygen` prints one line, which can be appended to a key file."""
    result = _run("keygen")
    assert result.stderr == ""
    assert result.stdout.endswith("\n")
    assert len(parse_keys(result.stdout)) == 1


def test_options_of_serve() -> None:
    """`serve` has all options of `Config`. Those that most users set come first."""
    shown = _run("serve", "--help").stdout.replace(",", " ")
    assert [flag for flag in OPTIONS if f"  {flag} " not in shown] == []
    assert shown.index("\n  --key-file ") < shown.index("More options") < shown.index("\n  --node-name ")


def test_serve_reports_all_mistakes_at_once() -> None:
    """`serve` lists all mistakes in flags and variables, and exits with 2."""
    error = _refused(_run("serve", "--open", "--engine", "carrier", "--store", "layout", RYKTE_ZONE="a b"), 2)
    assert error.splitlines() == [
        "Error: these 3 settings can't be used:",
        "  --zone 'a b' (from the variable RYKTE_ZONE) is not a name:"
        " write at most 63 letters, digits, dots, dashes and underscores",
        "  --engine 'carrier' is not a choice here: write swim or serf",
        "  --store layout needs --layout-path DIR",
    ]


@pytest.mark.parametrize(
    "arguments",
    [
        ["--bootstrap-lease-name", "x"],
        ["--bootstrap-dns-name", "x"],
        ["--zone"],
        ["superfluous"],
        ["--resolve-tags", "--no-resolve-tags"],
        ["--resolve-tags=perhaps"],
        ["--no-resolve-tags=true"],
    ],
)
def test_unknown_options_of_serve(arguments: list[str]) -> None:
    """Unknown options, missing values and contradictions are refused."""
    assert "Error:" in _refused(_run("serve", *arguments), 2)


@pytest.mark.parametrize(
    "arguments", [["--no-resolve-tags"], ["--resolve-tags=false"], ["--resolve-tags", "false"], ["--resolve-tags"]]
)
def test_switches_in_every_spelling(arguments: list[str]) -> None:
    """All spellings of a switch are accepted. (The invalid `--store` keeps the server from starting.)"""
    error = _refused(_run("serve", "--open", *arguments, "--store", "x"), 2)
    assert error.splitlines() == [
        "Error: this setting can't be used:",
        "  --store 'x' is not a choice here: write containerd or layout",
    ]


def test_reading_the_options_imports_little() -> None:
    """Parsing the options imports neither the server nor the node."""
    heavy = ("flask", "grpc", "gevent", "gunicorn", "structlog", "requests", "prometheus_client")
    script = f"import sys, app.cli, app.commands.serve; print([name for name in {heavy!r} if name in sys.modules])"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert done.stdout == "[]\n"


def test_master_does_not_import_the_node() -> None:
    """The master imports only gunicorn and the worker class."""
    heavy = ("flask", "grpc", "structlog", "requests", "prometheus_client", "msgpack")
    modules = "sys, app.commands.serve, app.telemetry.log, app.server.master"
    script = f"import {modules}; print([name for name in {heavy!r} if name in sys.modules])"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert done.stdout == "[]\n"


def test_server_does_not_import_rich() -> None:
    """Neither the node nor structlog imports rich, although it is installed."""
    script = (
        "import importlib.util, sys; assert importlib.util.find_spec('rich'); import app.commands.serve, app.node.node;"
        "print('structlog' in sys.modules, [name for name in sys.modules if name.startswith('rich.')])"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert done.stdout == "True []\n"


def test_only_a_node_that_needs_the_api_server_imports_lightkube() -> None:
    """A node loads no HTTP client until an option needs the API server, and then only one."""
    report = "print([name for name in ('lightkube', 'requests') if name in sys.modules])"
    script = f"import sys, app.node.node; {report}; import app.bootstrap.lease, app.kubernetes.zone; {report}"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert done.stdout == "[]\n['lightkube']\n"


def test_commands_do_not_import_the_server() -> None:
    """The commands that ask a node import none of its parts. Others don't import rich."""
    heavy = ("flask", "grpc", "structlog", "gunicorn", "prometheus_client", "gossip", "app.admin.http.api", "pygments")
    script = (
        "import sys; from app.commands import init_sleeper, serve; print('rich.console' in sys.modules);"
        "from app.plugin import explain, images, pulls, status;"
        f"print([name for name in {heavy!r} if name in sys.modules])"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert done.stdout == "False\n[]\n"


def test_mirror_add_and_remove(tmp_path: Path) -> None:
    """`mirror add` and `mirror remove` print what they did in each directory."""
    add = ["mirror", "add", "--certs-dir", str(tmp_path), "--mirror", "http://127.0.0.1:5000"]
    both = [*add, "--registry", "https://docker.io", "--registry", "_default", "--no-resolve-tags"]
    names = ["docker.io", "_default"]
    assert _run(*both).stdout.splitlines() == [f"written {tmp_path}/{name}" for name in names]
    assert '"resolve"' not in (tmp_path / "docker.io" / "hosts.toml").read_text()
    assert _run(*both).stdout.splitlines() == [f"unchanged {tmp_path}/{name}" for name in names]
    remove = ["mirror", "remove", "--certs-dir", str(tmp_path)]
    assert _run(*remove).stdout.splitlines() == [f"removed {tmp_path}/{name}" for name in sorted(names)]
    assert _run(*remove).stdout == f"nothing to restore in {tmp_path}\n"
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("strict", "without_resolve"),
    [
        ("*", {"_default", "a.test", "b.test_5000_"}),
        ("b.test", {"b.test", "b.test_5000_"}),
        ("https://C.test:443/", {"C.test:443", "c.test"}),
        ("https://index.docker.io/v1/", {"index.docker.io", "docker.io"}),
        ("a.test/team", set()),
    ],
)
def test_mirror_add_for_strict_registries(tmp_path: Path, strict: str, without_resolve: set[str]) -> None:
    """The mirror resolves no tags of a strict registry. For a strict repository, a note says that it still does."""
    for name in ("a.test", "b.test_5000_"):
        (tmp_path / name).mkdir()
    add = ["mirror", "add", "--certs-dir", str(tmp_path), "--mirror", "http://127.0.0.1:1", "--registry", "_default"]
    result = _run(*add, "--replace", "--strict-registry", strict)
    files = tmp_path.glob("*/hosts.toml")
    found = {file.parent.name for file in files if '"resolve"' not in file.read_text()}
    assert found == without_resolve
    assert ("still asks the mirror for tags" in result.stderr) == (not without_resolve)
    _run(*add, "--replace")
    files = tmp_path.glob("*/hosts.toml")
    assert {file.parent.name for file in files if '"resolve"' in file.read_text()} == {
        "_default",
        "a.test",
        "b.test_5000_",
    }


@pytest.mark.parametrize("in_pod", [False, True])
def test_mirror_add_with_a_missing_later_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, in_pod: bool
) -> None:
    """A directory of `config_path` that is missing in a pod may exist on the node, so `_default` must not hide it."""
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "10.0.0.1")
    if not in_pod:
        monkeypatch.delenv("KUBERNETES_SERVICE_HOST")
    (tmp_path / "config.toml").write_text(f'[plugins.cri.registry]\nconfig_path = "{tmp_path}/a:{tmp_path}/b"\n')
    result = _run("mirror", "add", f"--certs-dir={tmp_path}/a", "--mirror=http://127.0.0.1:1", "--registry=_default")
    assert (f"would hide {tmp_path}/b" in result.stderr) == in_pod == (not (tmp_path / "a/_default").exists())


def test_mirror_add_keeps_other_registries(tmp_path: Path) -> None:
    """`mirror add` keeps the files that it wrote for other registries. With `--replace`, it removes them."""
    add = ["mirror", "add", "--certs-dir", str(tmp_path), "--mirror", "http://127.0.0.1:1", "--registry"]
    _run(*add, "_default")
    assert _run(*add, "a.test").stdout.splitlines()[0] == f"written {tmp_path}/a.test"
    assert {each.name for each in tmp_path.glob("[!.]*")} == {
        "_default",
        "a.test",
        "rykte.invalid",
    }
    lines = _run(*add, "_default", "--replace").stdout.splitlines()
    assert lines == [
        f"unchanged {tmp_path}/_default",
        f"removed {tmp_path}/a.test",
        f"removed {tmp_path}/rykte.invalid",
    ]


def test_mirror_add_with_an_invalid_file(tmp_path: Path) -> None:
    """An invalid file is reported, but the exit code is 0, so that the chart's pod can start."""
    (tmp_path / "docker.io").mkdir()
    (tmp_path / "docker.io" / "hosts.toml").write_text("server = ")
    result = _run(
        *["mirror", "add", "--certs-dir", str(tmp_path), "--mirror", "http://127.0.0.1:1", "--registry", "_default"]
    )
    assert (result.exit_code, result.stdout.splitlines()) == (
        0,
        [f"written {tmp_path}/_default", f"kept {tmp_path}/docker.io"],
    )
    assert f"note: {tmp_path}/docker.io/hosts.toml gets no mirror: " in result.stderr


def test_mirror_add_with_a_second_mirror(tmp_path: Path) -> None:
    """A mirror may have a path and options."""
    mirrors = ["--mirror", "http://127.0.0.1:1", "--mirror", "https://harbor.test/v2/hub {skip_verify = true}"]
    assert _run("mirror", "add", "--certs-dir", str(tmp_path), "--registry", "a.test", *mirrors).exit_code == 0
    hosts = tomllib.loads((tmp_path / "a.test" / "hosts.toml").read_text())["host"]
    assert list(hosts) == [
        "http://127.0.0.1:1",
        "https://harbor.test/v2/hub",
        "https://a.test",
        "http://127.0.0.1:1/last/v2",
    ]
    assert hosts["https://harbor.test/v2/hub"]["override_path"] is True
    assert hosts["https://harbor.test/v2/hub"]["skip_verify"] is True
    assert [url for url, table in hosts.items() if "skip_verify" in table] == ["https://harbor.test/v2/hub"]


def test_mirror_add_covers_the_doctors_image(tmp_path: Path) -> None:
    """Without `_default`, `mirror add` also writes a hosts.toml for the doctor's test image, with only the mirror."""
    add = ["mirror", "add", "--certs-dir", str(tmp_path), "--mirror", "http://127.0.0.1:5000"]
    _run(*add, "--registry", "a.test")
    text = (tmp_path / "rykte.invalid" / "hosts.toml").read_text()
    assert 'server = "http://127.0.0.1:5000"' in text
    assert text.count("[host.") == 1


def test_mirror_remove_keeps_what_was_appended(tmp_path: Path) -> None:
    """`mirror remove` leaves the operator's text in a file that `mirror add` has created."""
    add = ["mirror", "add", "--certs-dir", str(tmp_path), "--registry", "a.test", "--mirror", "http://127.0.0.1:5000"]
    _run(*add)
    file = tmp_path / "a.test" / "hosts.toml"
    file.write_text(f"{file.read_text()}# mine\n")
    result = _run("mirror", "remove", "--certs-dir", str(tmp_path))
    assert (result.exit_code, result.stdout.splitlines()[0]) == (0, f"restored {tmp_path}/a.test")
    assert file.read_text() == "# mine\n"


def test_mirror_add_reports_all_mistakes_at_once(tmp_path: Path) -> None:
    """`mirror add` lists all mistakes, and writes nothing."""
    arguments = ["--registry", "a/b", "--mirror", "127.0.0.1:5000", "--dial-timeout", "200"]
    error = _refused(_run("mirror", "add", "--certs-dir", str(tmp_path / "d"), *arguments), 2)
    assert [line.split("'")[0] for line in error.splitlines()[-3:]] == [
        "Error: --registry ",
        "  --mirror ",
        "  --dial-timeout ",
    ]
    assert not (tmp_path / "d").exists()


def test_registry_with_http_and_https(tmp_path: Path) -> None:
    """One registry can't be given with http and https."""
    arguments = ["--registry", "http://a.test", "--registry", "https://a.test", "--mirror", "http://127.0.0.1:1"]
    assert "give one of them" in _refused(_run("mirror", "add", "--certs-dir", str(tmp_path), *arguments), 2)


def test_mirror_add_with_an_ipv6_address(tmp_path: Path) -> None:
    """For an IPv6 address, the command says what containerd 1.x needs."""
    arguments = ["--registry", "a.test", "--mirror", "http://[fd00::1]:5000"]
    result = _run("mirror", "add", "--certs-dir", str(tmp_path), *arguments)
    assert result.exit_code == 0
    assert "note: containerd 1.x would ignore these files" in result.stderr
    assert _run("mirror", "add", "--certs-dir", str(tmp_path), *arguments, "--containerd", "1").stderr == ""


def test_no_upstream_needs_a_mirror_that_resolves_tags(tmp_path: Path) -> None:
    """With `--no-upstream`, the command says what else is necessary."""
    add = ["mirror", "add", "--certs-dir", str(tmp_path), "--mirror", "http://127.0.0.1:1", "--no-upstream"]
    assert "note: containerd still asks all other registries" in _run(*add, "--registry", "a.test").stderr
    assert _run(*add, "--registry", "_default").stderr == (
        "note: nobody else can resolve tags now: run the mirrors with --immutable-tags .\n"
    )
    assert "leave nobody to resolve a tag" in _refused(_run(*add, "--registry", "a.test", "--no-resolve-tags"), 2)


@pytest.mark.parametrize(("options", "noted"), [("", True), (' {capabilities = ["pull", "resolve"]}', False)])
def test_only_the_first_mirror_resolves_tags(tmp_path: Path, options: str, noted: bool) -> None:
    """With `--no-upstream` and several mirrors, the command says if only the first one resolves tags."""
    add = ["mirror", "add", "--certs-dir", str(tmp_path), "--registry", "_default", "--no-upstream"]
    result = _run(*add, "--mirror", "http://127.0.0.1:1", "--mirror", f"https://cache.test{options}")
    assert result.exit_code == 0
    assert ("note: only http://127.0.0.1:1 resolves tags" in result.stderr) is noted


def test_mirror_add_with_a_key_file(tmp_path: Path) -> None:
    """hosts.toml gets a token made from the first key. The error for an invalid key file does not quote the file."""
    keys, certs = tmp_path / "keys", tmp_path / "d"
    lines = [base64.b64encode(bytes([each] * 32)).decode() for each in (1, 2)]
    keys.write_text("# new, old\n" + "\n".join(lines))
    add = ["mirror", "add", "--certs-dir", str(certs), "--registry", "a.test", "--key-file", str(keys)]
    add += ["--mirror", "http://127.0.0.1:1", "--mirror", "https://cache.test"]
    assert _run(*add).exit_code == 0
    hosts = tomllib.loads((certs / "a.test" / "hosts.toml").read_text())["host"]
    token = bearer_header(http_key(lines[0].encode()))
    assert hosts["http://127.0.0.1:1"]["header"] == {"Authorization": token}
    assert "header" not in hosts["https://cache.test"]
    keys.write_text("c2VjcmV0")
    error = _refused(_run(*add), 2)
    assert f"--key-file '{keys}'" in error
    assert "c2VjcmV0" not in error
    assert "can't be read" in _refused(_run(*add[:-5], str(tmp_path / "no"), *add[-4:]), 2)


def test_mirror_add_with_a_header_file(tmp_path: Path) -> None:
    """Header fields come from a file. The error for an invalid file does not quote it."""
    secret = tmp_path / "header"
    add = [
        "mirror",
        "add",
        "--certs-dir",
        str(tmp_path / "d"),
        "--mirror",
        "http://127.0.0.1:1",
        "--registry",
        "a.test",
    ]
    secret.write_text("Authorization: Basic c2VjcmV0\n\nX-A: b\n")
    assert _run(*add, "--header-file", str(secret)).exit_code == 0
    written = tmp_path / "d" / "a.test" / "hosts.toml"
    assert written.stat().st_mode & 0o777 == 0o640
    first, registry, last = tomllib.loads(written.read_text())["host"].values()
    assert "header" not in registry
    assert first["header"] == last["header"] == {"Authorization": "Basic c2VjcmV0", "X-A": "b"}
    secret.write_text("X-A: b\nBasic c2VjcmV0\n")
    error = _refused(_run(*add, "--header-file", str(secret)), 2)
    assert "has no header field in line 2" in error
    assert "c2VjcmV0" not in error
    assert "can't be read" in _refused(_run(*add, "--header-file", str(tmp_path / "no")), 2)
    secret.write_bytes(b"X-A: \xff\n")
    error = _refused(_run(*add, "--header-file", str(secret)), 2)
    assert "is not a text file: write one header field a line" in error
    assert "0xff" not in error


@pytest.mark.parametrize("command", [["add", "--registry", "a.test", "--mirror", "http://127.0.0.1:1"], ["remove"]])
def test_invalid_certs_directory(command: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An empty `--certs-dir` is refused, and so is a list, which is containerd's default."""
    monkeypatch.chdir(tmp_path)
    for value in ("", "/a:/b"):
        assert "--certs-dir is empty or a list" in _refused(_run("mirror", *command, "--certs-dir", value), 2)
    assert list(tmp_path.iterdir()) == []


def test_unusable_certs_directory(tmp_path: Path) -> None:
    """If the certs directory can't be used, the error is one line."""
    blocked = tmp_path / "file"
    blocked.write_text("")
    arguments = ["--registry", "a.test", "--mirror", "http://127.0.0.1:1"]
    error = _refused(_run("mirror", "add", "--certs-dir", str(blocked), *arguments), 1)
    assert error.startswith(f"Error: {blocked} can't be read or written")
    assert len(error.splitlines()) == 1


@pytest.mark.parametrize(
    "arguments",
    [["mirror", "add"], ["mirror", "remove"], ["explain"], ["status", "--timeout", "inf"], ["nonsense"], ["mirror"]],
)
def test_wrong_usage(arguments: list[str]) -> None:
    """Missing and invalid arguments lead to exit code 2."""
    result = _run(*arguments)
    assert result.exit_code == 2
    assert "Usage: rykte" in result.stderr
