"""`rykte pulls`."""

from app.plugin.pulls.command import pulls

__all__ = ["pulls"]
