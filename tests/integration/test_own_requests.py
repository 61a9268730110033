"""The check without a secret believes no website, and tells no host a name that the image's pull has not sent there.

In each case, the hosts.toml of a registry names a cache before it. The node pulls all images before the install, and
its mirror then finds them. containerd 1.x can't make such a check.
"""

from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from functools import partial

import pytest

from app.content.containerd.api import ContainerdApi
from app.doctor.containerd_files import find_routes
from app.oci.key import parse_image_name
from app.outages.check import RegistryChecker
from app.outages.result import CheckResult
from lab.nodes.containerd import Release
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.waiting import wait_until
from tests.integration.chart_nodes import chart_lab, try_pull
from tests.integration.owners_cluster import wait_until_open
from tests.integration.scripted import GUEST, MEMBER, ScriptedRegistry


@dataclass
class Case:
    """An image whose name leads to `cache`, and then to `registry`."""

    node: Node
    cache: ScriptedRegistry
    registry: ScriptedRegistry
    repository: str = "public"
    #: The lines of the cache's table in the hosts.toml.
    cache_settings: list[str] = field(default_factory=list)

    @property
    def name(self) -> str:
        return f"{self.registry.name}/{self.repository}:main"

    def pull(self) -> None:
        directory = self.node.containerd.certs_dir / self.registry.name
        directory.mkdir()
        (directory / "hosts.toml").write_text("\n".join([f'[host."https://{self.cache.name}"]', *self.cache_settings]))
        assert try_pull(self.node, self.name).ok

    def wait_for_check(self) -> str:
        """Return the line in which the mirror has logged the end of the image's check."""

        def find_line() -> str:
            lines = self.node.rykte.process.log.read_text().splitlines()
            return next((line for line in lines if "without a secret" in line and self.registry.name in line), "")

        return wait_until(f"the mirror has checked {self.name}", find_line, timeout_s=30)


def _open_cache(case: Case) -> None:
    case.cache.push(case.repository)
    case.pull()


def _cache_like_distribution_2_8(case: Case) -> None:
    _open_cache(case)
    case.cache.faults[f"/manifests/(?!{case.cache.digest_of(case.repository)})sha256:"] = 500


def _cache_with_header(case: Case) -> None:
    case.repository = "private"
    case.cache_settings.append(f'header.Authorization = "{MEMBER}"')
    _open_cache(case)


def _cache_that_hides_the_image(case: Case) -> None:
    case.cache.login_faults[GUEST] = 404
    _open_cache(case)


def _cache_that_lacks_the_image(case: Case) -> None:
    case.cache.login_faults[""] = 404  # before it would ask for a login
    case.registry.push(case.repository)
    case.pull()


def _cache_that_fails_now(case: Case) -> None:
    _open_cache(case)
    case.cache.login_faults[""] = 503


def _cache_that_is_a_website_now(case: Case) -> None:
    _open_cache(case)
    case.cache.login_faults[""] = 200


def _tag_for_another_port(case: Case) -> None:
    pulled_name, _ = case.cache.push(case.repository)
    assert try_pull(case.node, pulled_name).ok
    case.node.containerd.ctr("images", "tag", pulled_name, case.name)


SET_UPS = {
    "open cache": _open_cache,
    "distribution": _cache_like_distribution_2_8,
    "header": _cache_with_header,
    "hides": _cache_that_hides_the_image,
    "lacks": _cache_that_lacks_the_image,
    "fails": _cache_that_fails_now,
    "website": _cache_that_is_a_website_now,
    "tagged by hand": _tag_for_another_port,
}


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    with chart_lab(release, ["node"]) as lab:
        yield lab


@pytest.fixture(scope="module")
def cases(shared_lab: Lab) -> Iterator[dict[str, Case]]:
    """All cases, after the mirror has checked their images."""
    node = shared_lab.nodes["node"]
    shared_lab.start_containerds()
    with ExitStack() as stack:
        cases = {}
        for label, set_up in SET_UPS.items():
            cache = stack.enter_context(ScriptedRegistry(shared_lab))
            registry = stack.enter_context(ScriptedRegistry(shared_lab))
            cases[label] = Case(node, cache, registry)
            set_up(cases[label])

        node.rykte.add_to_containerd("_default")
        shared_lab.start_mirrors()
        for case in cases.values():
            case.wait_for_check()
        yield cases


@pytest.mark.parametrize("label", [label for label in SET_UPS if label != "lacks"])
def test_a_registry_that_no_pull_has_reached_gets_no_check(cases: dict[str, Case], label: str) -> None:
    assert cases[label].registry.received == []


@pytest.mark.containerd("containerd-2")
@pytest.mark.parametrize(
    ("label", "pods"),
    [("open cache", "everybody"), ("distribution", "everybody"), ("lacks", "everybody"), ("header", "pool")],
)
def test_an_image_behind_an_ordinary_cache_gets_its_grant(cases: dict[str, Case], label: str, pods: str) -> None:
    case = cases[label]

    wait_until_open(case.name, to=pods, at=case.node)


@pytest.mark.containerd("containerd-2")
def test_a_website_makes_no_image_public(cases: dict[str, Case]) -> None:
    case = cases["website"]

    assert "ERRS" in case.wait_for_check()

    assert case.node.rykte.api(f"explain?image={case.name}")["outage"]["pods"] not in ("everybody", "pool")


@pytest.fixture(scope="module")
def results_in_order(shared_lab: Lab, cases: dict[str, Case]) -> dict[str, CheckResult]:
    """The results of the check for a slow pull. Its connections stay open until the registries stop."""
    containerd = shared_lab.nodes["node"].containerd
    with closing(ContainerdApi(containerd.socket, "k8s.io")) as api:
        checker = RegistryChecker(api, partial(find_routes, containerd.certs_dir, containerd.config))
        names = {label: parse_image_name(cases[label].name) for label in ("open cache", "hides", "lacks")}
        return {label: checker.check_in_order(name, timeout_s=10).result for label, name in names.items()}


@pytest.mark.containerd("containerd-2")
def test_the_check_for_a_slow_pull_passes_only_a_cache_that_lacks_the_image(
    cases: dict[str, Case], results_in_order: dict[str, CheckResult]
) -> None:
    assert results_in_order == {
        "open cache": CheckResult.WORKS,
        "hides": CheckResult.DENIES,
        "lacks": CheckResult.WORKS,
    }
    assert cases["open cache"].registry.received == []
    assert cases["hides"].registry.received == []
