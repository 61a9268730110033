"""Reuses two hooks of `tests/integration`: a failed test shows the logs of its fixtures, and SIGTERM cleans up."""

from tests.integration.conftest import pytest_configure, pytest_runtest_makereport

__all__ = ["pytest_configure", "pytest_runtest_makereport"]
