"""The origin of a declared function. Nodes compare origins to find different functions under one cluster-wide name."""

import inspect
import sys
from collections.abc import Callable, Iterable
from pathlib import PurePath
from typing import Any, Final

__all__ = ("origin_of",)

_ORIGIN_CHARACTERS_MAX: Final = 200


def origin_of(function: Callable[..., Any], apps: Iterable[Any]) -> str:
    """Return the function's module, and the name of the app if that module holds one of `apps`.

    Two programs may each have a module `main`. Several apps may also share the function of a library.
    """
    module = getattr(function, "__module__", None) or ""
    if module in ("__main__", "__mp_main__"):
        main = sys.modules.get(module)
        spec = getattr(main, "__spec__", None)  # set by `python -m`
        module = spec.name if spec else PurePath(getattr(main, "__file__", None) or "__main__").stem
    values = [*getattr(inspect.unwrap(function), "__globals__", {}).values()]
    names = [app.name for app in apps if any(app is it for it in values)]
    origin = f"the module {module!r}" + (f" of the app {names[0]!r}" if names else "")
    return origin[:_ORIGIN_CHARACTERS_MAX]
