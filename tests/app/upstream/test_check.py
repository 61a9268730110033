"""The check with a fake containerd: what it is redirected to, and which of its errors count."""

from collections.abc import Callable, Mapping
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from app.content.values import PullSecret, StoreUnavailable
from app.hosts.routes import check_settings
from app.oci.entry import Entry
from app.oci.key import CHECK_REGISTRY, Key, parse_image_name
from app.upstream.check import RESOLVED
from app.upstream.result import CheckResult
from lab.fakes.upstream import MIRROR_ADDRESS, make_registry_check
from tests.app.hosts.test_routes import write_hosts

TAG = parse_image_name("a.test/team/app:v1")
LATE, REFUSED = "context deadline exceeded", 'Head "http://a.test/v2": dial tcp 10.0.0.1:80: connection refused'
SECRET = PullSecret("id", "user", "hunter2")
CHECK_FILE = check_settings(f"http://{MIRROR_ADDRESS}", 2)
ERRORS = {
    "200": "failed to copy: not found",
    "401": "status: 401 Unauthorized",
    "404": 'failed to resolve reference "x": x: not found',
    "429": "status: 429 Too Many Requests",
    "closed": REFUSED,
    "502": "status: 502 Bad Gateway",
}


class Containerd:
    """Sends a HEAD request with `headers` to the mirror, and ends with the error that `respond` makes of the URL."""

    def __init__(self, certs: Path, respond: Callable[[str], str], headers: Mapping[str, str] = {}) -> None:
        self.check = make_registry_check(self._pull, certs)
        self.targets: list[str | None] = []
        self.secrets: list[PullSecret | None] = []
        self.environ: dict[str, str] = {}
        self._respond, self._headers = respond, headers

    def request(self, method: str, kind: str, entry: Entry = Entry.PLAIN) -> str | None:
        environ = self.environ | {"REQUEST_METHOD": method}
        return self.check.redirect(environ | {"PATH_INFO": environ["PATH_INFO"].replace("manifests", kind)}, entry, 2)

    def _pull(self, name: str, _timeout_s: float, secret: PullSecret | None) -> str:
        self.secrets.append(secret)
        key = parse_image_name(name)
        path = f"/v2/{key.repository}/manifests/{key.reference}"
        self.environ = {"PATH_INFO": path, "HTTP_HOST": "mirror", "HTTP_ACCEPT": "*/*", **self._headers}
        assert self.check.is_running(self.environ)
        self.targets.append(target := self.request("HEAD", "manifests"))
        return self._respond(target or "").replace("OWN", f"http://mirror{path}")


def test_the_redirect(tmp_path: Path) -> None:
    """containerd is sent to the real tag, also a second time, but only while the check runs."""
    again: list[str | None] = []

    def respond(_url: str) -> str:
        again.extend(containerd.request("HEAD", kind) for kind in ("manifests", "blobs"))
        return ERRORS["401"]

    containerd = Containerd(tmp_path, respond)
    assert containerd.check(TAG, 1.0).result is CheckResult.DENIES
    assert again == ["https://a.test/v2/team/app/manifests/v1", "end:"]
    assert containerd.request("HEAD", "manifests") is None
    assert not containerd.check.is_running(containerd.environ)


def test_a_digest_may_be_a_blob(tmp_path: Path) -> None:
    """If the registry has no manifest with a digest, containerd is sent to the blob."""
    key = parse_image_name(f"a.test/app@sha256:{'a' * 64}")
    containerd = Containerd(tmp_path, lambda _url: str(containerd.targets.append(containerd.request("HEAD", "blobs"))))
    containerd.check(key, 1.0)
    assert containerd.targets[-1] == f"https://a.test/v2/app/blobs/{key.reference}"


@pytest.mark.parametrize("field", ["AUTHORIZATION", "PROXY_AUTHORIZATION", "COOKIE", "X_API_KEY"])
def test_a_credential_is_never_redirected(tmp_path: Path, field: str) -> None:
    """A request with a header that containerd does not send by itself gets no redirect. Its check says nothing."""
    containerd = Containerd(tmp_path, lambda _url: REFUSED, {f"HTTP_{field}": "secret"})
    assert containerd.check(TAG, 1.0).result is CheckResult.UNKNOWN
    assert not containerd.check.works()
    assert set(containerd.targets) == {None}


@pytest.mark.parametrize(
    ("error", "control", "result"),
    [
        (REFUSED, "", CheckResult.UNREACHABLE),
        (LATE, "unsupported protocol scheme", CheckResult.SILENT),
        (LATE, LATE, CheckResult.UNKNOWN),
        ('Head "OWN?ns=x": read tcp 127.0.0.1:1->127.0.0.1:7950: reset', "", CheckResult.UNKNOWN),
    ],
)
def test_whose_failure(tmp_path: Path, error: str, control: str, result: CheckResult) -> None:
    """A failure of containerd itself, or of its way to the mirror, is not one of the registry."""
    assert (
        Containerd(tmp_path, lambda url: control if url in ("end:", RESOLVED) else error).check(TAG, 1.0).result
        is result
    )


def test_a_verifier_that_hangs(tmp_path: Path) -> None:
    """If a control check that gets a digest times out too, the timeout is not the registry's."""
    containerd = Containerd(tmp_path, lambda url: "unsupported protocol scheme" if url == "end:" else LATE)
    assert containerd.check(TAG, 1.0).result is CheckResult.UNKNOWN
    assert containerd.targets[1:] == ["end:", RESOLVED]


@pytest.mark.parametrize("entry", [Entry.SECOND, Entry.LAST])
def test_an_entry_behind_the_registry(tmp_path: Path, entry: Entry) -> None:
    """A check that uses `_default` comes there with the token. It gets no second redirect, and keeps its result."""
    later = []

    def respond(_url: str) -> str:
        containerd.environ["HTTP_AUTHORIZATION"] = "token"
        later.extend(containerd.request(method, "manifests", entry) for method in ("HEAD", "GET"))
        return REFUSED

    containerd = Containerd(tmp_path, respond)
    assert (containerd.check(TAG, 1.0).result, later) == (CheckResult.UNREACHABLE, ["end:", "end:"])


def test_a_request_for_the_manifest(tmp_path: Path) -> None:
    """If containerd requests the manifest, the registry has given a digest, whatever happens afterwards."""
    containerd = Containerd(tmp_path, lambda _url: containerd.request("GET", "manifests") or LATE)
    assert containerd.check(TAG, 1.0).result is CheckResult.WORKS


def test_without_cri(tmp_path: Path) -> None:
    """If containerd can't pull over CRI, a check says nothing."""

    def refuse(_name: str, _timeout_s: float, _secret: object) -> str:
        raise StoreUnavailable("UNIMPLEMENTED")

    check = make_registry_check(refuse, tmp_path)
    assert check(TAG, 1.0).result is CheckResult.UNKNOWN
    assert not check.works()


@pytest.mark.parametrize(
    ("cache", "registry", "result"),
    [
        ("404", "502", CheckResult.FAILS),
        ("502", "502", CheckResult.FAILS),
        ("200", "502", CheckResult.WORKS),
        ("401", "200", CheckResult.WORKS),
        ("401", "502", CheckResult.DENIES),
        ("502", "401", CheckResult.DENIES),
        ("502", "404", CheckResult.LACKS),
        ("404", "closed", CheckResult.LACKS),
        ("429", "closed", CheckResult.LIMITS),
        ("502", "closed", CheckResult.FAILS),
        ("closed", "closed", CheckResult.UNREACHABLE),
    ],
)
def test_a_cache_before_the_registry(tmp_path: Path, cache: str, registry: str, result: CheckResult) -> None:
    """The registry is down only if no host may deliver the image."""
    (tmp_path / "a.test").mkdir()
    (tmp_path / "a.test" / "hosts.toml").write_text('[host."http://cache"]')
    containerd = Containerd(tmp_path, lambda url: ERRORS[cache if "cache" in url else registry])
    assert containerd.check(TAG, 1.0).result is result


@pytest.mark.parametrize(("registry", "result"), [("closed", CheckResult.UNREACHABLE), ("200", CheckResult.WORKS)])
def test_an_open_mirror_does_not_check_itself(tmp_path: Path, registry: str, result: CheckResult) -> None:
    """Without a token, the mirror looks like any host of hosts.toml. Still, no check is redirected to it."""
    (tmp_path / "a.test").mkdir()
    (tmp_path / "a.test" / "hosts.toml").write_text('[host."http://mirror"]')
    containerd = Containerd(tmp_path, lambda url: ERRORS[registry if url else "404"])
    assert containerd.check(TAG, 1.0).result is result
    assert set(containerd.targets) == {None, "https://a.test/v2/team/app/manifests/v1"}


@pytest.mark.parametrize(
    ("field", "text", "result"),
    [
        ("X_META_SOURCE_CLIENT", "[host]", CheckResult.UNREACHABLE),
        ("X_KEY", 'host.mirror.Header.X-Key = "secret"', CheckResult.UNKNOWN),
        ("AUTHORIZATION", "[host]", CheckResult.UNKNOWN),
    ],
)
def test_a_header_for_all_registries(tmp_path: Path, field: str, text: str, result: CheckResult) -> None:
    """A header that is not from hosts.toml goes to every registry anyway, so it does not stop a check."""
    (tmp_path / "_default").mkdir()
    (tmp_path / "_default/hosts.toml").write_text(text)
    assert Containerd(tmp_path, lambda _url: REFUSED, {f"HTTP_{field}": "value"}).check(TAG, 1.0).result is result


def test_a_long_name_can_be_checked(tmp_path: Path) -> None:
    """The name of a check is valid, also if that of the image has nearly the maximum length."""
    names = []

    def pull(image: str, _timeout_s: float, _secret: object) -> str:
        names.append(image.partition("@")[0])
        return ""

    make_registry_check(pull, tmp_path)(Key.parse("r.io", "a" * 234 + "/service", "v1"), 1.0)
    assert names == ["check.rykte.invalid/" + "a" * 234]


@pytest.mark.parametrize(
    ("error", "result"),
    [
        (ERRORS["502"], CheckResult.FAILS),
        (ERRORS["401"], CheckResult.DENIES),
        ("net/http: timeout awaiting response headers", CheckResult.SILENT),
        (f"failed to authorize: {ERRORS['502']}", CheckResult.ERRS),
        (LATE, CheckResult.ERRS),
    ],
)
def test_a_check_with_a_secret(tmp_path: Path, error: str, result: CheckResult) -> None:
    """An error that may be the token service's is no failure. No log or report has a secret that the error quotes."""
    write_hosts(tmp_path, CHECK_REGISTRY, CHECK_FILE)
    containerd = Containerd(tmp_path, lambda _url: f"{SECRET.password}: {error}")
    with capture_logs() as lines:
        report = containerd.check(TAG, 1.0, SECRET)
    assert (report.result, containerd.secrets) == (result, [SECRET])
    assert lines
    assert SECRET.password not in repr((lines, report, SECRET))


def test_a_token_service_that_is_down(tmp_path: Path) -> None:
    """Its error is a failure if a check without a secret gets it."""
    containerd = Containerd(tmp_path, lambda _url: f"failed to authorize: {ERRORS['502']}")
    assert containerd.check(TAG, 1.0).result is CheckResult.FAILS


@pytest.mark.parametrize("address", [MIRROR_ADDRESS, "127.0.0.1:30021", "10.0.0.2:7950", ""])
def test_where_containerd_may_send_a_secret(tmp_path: Path, address: str) -> None:
    """Only the address in the check's file is safe. Another one may be a NodePort, or another node's mirror."""
    write_hosts(tmp_path, CHECK_REGISTRY, CHECK_FILE)
    assert Containerd(tmp_path, str).check.protects_secret(TAG, address) is (address == MIRROR_ADDRESS)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.test", 'server = "http://a.test"'),
        ("a.test", '[host."http://cache"]'),
        ("a.test", 'ca = "a.crt"'),
        ("a.test", 'client = "a.pem"'),
        ("a.test", "skip_verify = true"),
        ("a.test", None),
        ("_default", '[host."http://cache"]'),
        (CHECK_REGISTRY, f'ca = "a.crt"\n{CHECK_FILE}'),
        (CHECK_REGISTRY, 'server = "http://10.0.0.2:7950"'),
        (CHECK_REGISTRY, ""),
        (CHECK_REGISTRY, None),
    ],
)
def test_files_that_allow_no_secret(tmp_path: Path, name: str, text: str | None) -> None:
    """The mirror neither asks for a secret nor uses one if it could be read on its way, or if a file is unreadable."""
    if name != CHECK_REGISTRY:
        write_hosts(tmp_path, CHECK_REGISTRY, CHECK_FILE)
    if text is None:
        (tmp_path / name / "hosts.toml").mkdir(parents=True)
    else:
        write_hosts(tmp_path, name, text)
    containerd = Containerd(tmp_path, lambda _url: ERRORS["502"])
    assert not containerd.check.protects_secret(TAG, MIRROR_ADDRESS)
    assert containerd.check(TAG, 1.0, SECRET).result is CheckResult.UNKNOWN
    assert not any(containerd.secrets)
