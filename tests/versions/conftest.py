"""Provides the fixtures and reports of `tests/integration`."""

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
