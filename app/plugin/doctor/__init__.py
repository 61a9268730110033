"""`rykte doctor`."""

from app.plugin.doctor.command import doctor

__all__ = ["doctor"]
