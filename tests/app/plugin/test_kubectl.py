"""Tests for the calls of kubectl that the tests of the commands don't reach."""

from app.plugin.kubectl import Kubectl, NamespacedName
from app.plugin.kubernetes_objects import Secret
from tests.app.plugin.fake_kubectl import FakeKubectl


def test_a_name_that_no_object_can_have_counts_as_absent_and_does_not_reach_kubectl(kubectl: FakeKubectl) -> None:
    """The real kubectl would fail, and all secrets that it has not printed would be unknown."""
    invalid = NamespacedName("shop", "My_Login")

    secrets = Kubectl().get_objects(Secret, "Secret", [invalid, NamespacedName("shop", "login")])

    assert secrets[invalid] == Secret()
    assert kubectl.calls("read") == ["read Secret.shop.login"]
