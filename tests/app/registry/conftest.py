"""The fixture for tests of the registry port's responses."""

import pytest

from tests.app.registry.registry_app import RegistryApp


@pytest.fixture(params=["flask", "fast"])
def mirror(request: pytest.FixtureRequest) -> RegistryApp:
    """A `RegistryApp`. Each test runs twice: with Flask alone, and with `FastLayer`, which skips Flask for digests."""
    return RegistryApp(has_fast_layer=request.param == "fast")
