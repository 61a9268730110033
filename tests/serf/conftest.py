"""Provides the reports of `tests/integration`, and its clean-up after SIGTERM."""

from tests.integration.conftest import pytest_configure, pytest_runtest_makereport

__all__ = ["pytest_configure", "pytest_runtest_makereport"]
