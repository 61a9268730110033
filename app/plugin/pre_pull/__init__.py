"""`rykte pre-pull`."""

from app.plugin.pre_pull.command import pre_pull

__all__ = ["pre_pull"]
