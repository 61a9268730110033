"""Provides the clean-up and the reports of `tests/integration`."""

from tests.integration.conftest import pytest_configure, pytest_runtest_makereport

__all__ = ["pytest_configure", "pytest_runtest_makereport"]
