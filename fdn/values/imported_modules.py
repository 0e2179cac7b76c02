"""Finds a module that the program has imported, without importing it."""

import sys
from typing import Any

__all__ = ("imported",)


def imported(name: str) -> Any:
    """Return a module whose import has finished, or None.

    `sys.modules` lists a module from the beginning of its import. Until the end, any of its names may be missing.
    """
    module = sys.modules.get(name)
    if module is None or getattr(getattr(module, "__spec__", None), "_initializing", False):
        return None
    return module
