"""Finds a module that the program has imported, without importing it, and follows reloads."""

import sys
from collections.abc import Callable, Collection
from typing import Any

__all__ = ("after_autoreload", "clear_after_autoreload", "imported", "is_interactive_session")


def imported(name: str) -> Any:
    """Return a module whose import has finished, or None.

    `sys.modules` lists a module from the beginning of its import. Until the end, any of its names may be missing.
    """
    module = sys.modules.get(name)
    if module is None or getattr(getattr(module, "__spec__", None), "_initializing", False):
        return None
    return module


def is_interactive_session() -> bool:
    """Return whether the main program has no file, as in a notebook."""
    return not hasattr(sys.modules.get("__main__"), "__file__")


def after_autoreload(owner: object, refresh: Callable[[Any, Collection[str]], object]) -> None:
    """Call `refresh` with `owner` and the names of the modules that IPython's `%autoreload` has changed in place.

    `refresh` must not refer to `owner`, which is held weakly.
    """
    if "IPython" in sys.modules:
        from fdn.values.autoreload import follow

        follow(owner, refresh)


def clear_after_autoreload(cached: Any) -> None:
    """Empty the cache of a function under `functools.lru_cache` after each `%autoreload`."""
    after_autoreload(cached, lambda it, _: it.cache_clear())
