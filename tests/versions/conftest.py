"""These tests use real containerds like those of `tests/integration`, and so reuse its fixtures and hooks.

They take too long for each change, so only the periodic job `versions` runs them.
"""

from tests.integration.conftest import (
    mirror_pair,
    net,
    pytest_configure,
    pytest_generate_tests,
    pytest_runtest_makereport,
    release,
    shared_lab,
)

__all__ = [
    "mirror_pair",
    "net",
    "pytest_configure",
    "pytest_generate_tests",
    "pytest_runtest_makereport",
    "release",
    "shared_lab",
]
