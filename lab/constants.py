"""Changes a constant of the product, so that a few nodes meet what many would."""

from types import ModuleType


def set_constant(module: ModuleType, name: str, value: object) -> None:
    """Give a module's constant another value. Raises `AttributeError` if the module has no such name.

    A plain assignment would create the name. After a rename in the product, the lab would then silently run with the
    usual value. The product must read the constant from this module at each use, and not import it by name elsewhere.
    """
    if not hasattr(module, name):
        raise AttributeError(f"{module.__name__} has no constant {name}: if it was renamed or moved, update the lab")
    setattr(module, name, value)
