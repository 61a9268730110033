"""Tests for the hash of a pull secret."""

import pytest

from app.oci.secret_hash import hash_secret


# The hashes come from Go's `json.Marshal`, with the field tags of the kubelet's `AuthConfig`.
@pytest.mark.parametrize(
    ("username", "password", "start_of_hash"),
    [
        pytest.param("team", "right", "e7514bf6641e79fb", id="plain"),
        pytest.param("team", 'p<w>&"é\n+%1\\/', "855f98579556c19f", id="characters that Go escapes"),
        pytest.param("team", "\b\f\x01\x7f\u2028\u2029😀", "fbb374c857670d6f", id="control characters"),
        pytest.param("", "token", "e2b1a0c217e020c1", id="no user name"),
        pytest.param("team", "", "9bdc260bebf586de", id="no password"),
    ],
)
def test_a_secret_has_the_hash_that_the_kubelet_gives_it(username: str, password: str, start_of_hash: str) -> None:
    assert hash_secret(username, password).startswith(start_of_hash)
