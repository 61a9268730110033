"""Tests for `rykte init-secret`, which writes the cluster's first key into the Secret that the chart has left empty."""

import base64

import pytest

from app.access.key_file import parse_keys
from app.commands.init_secret import add_key_if_missing
from app.kubernetes.api import KubernetesApi, KubernetesError, Resource

SECRET = Resource("secrets", name="keys", namespace="mirrors")


@pytest.mark.parametrize(
    "fields", [pytest.param({}, id="no data"), pytest.param({"data": {"keys": ""}}, id="an empty key file")]
)
def test_an_empty_secret_gets_one_valid_key(api: KubernetesApi, fields: dict[str, object]) -> None:
    api.create(SECRET, {"metadata": {"name": "keys"}, **fields})

    has_added_key = add_key_if_missing(api, SECRET)

    assert has_added_key
    key_file = base64.b64decode(api.get(SECRET)["data"]["keys"]).decode()
    assert len(parse_keys(key_file)) == 1


def test_a_second_run_changes_nothing(api: KubernetesApi) -> None:
    api.create(SECRET, {"metadata": {"name": "keys"}})
    add_key_if_missing(api, SECRET)
    secret_before = api.get(SECRET)

    has_added_key = add_key_if_missing(api, SECRET)

    assert not has_added_key
    assert api.get(SECRET) == secret_before


def test_a_missing_secret_is_an_error_so_that_kubernetes_runs_the_command_again(api: KubernetesApi) -> None:
    with pytest.raises(KubernetesError, match="the Secret keys does not exist"):
        add_key_if_missing(api, SECRET)
