"""Finds the cause of a slow or failed pull, as a headline with evidence. Pure."""

from app.admin.analysis.causes.main_cause import cause, failure, registry_or_other_hosts

__all__ = ["cause", "failure", "registry_or_other_hosts"]
