"""The origin of a declared function: its module, app and source. A default name has one origin in a cluster.

Tasks, singleton timers and supervised children are named after their functions by default. Each node publishes the
origins of such functions, and refuses to start if a running node has another function under the same name.
"""

import hashlib
import inspect
import re
import sys
import tokenize
from collections.abc import Callable
from pathlib import PurePath
from typing import Any, Final

from fdn.errors import ConfigError

__all__ = ("are_in_conflict", "name_conflict_error", "origin_of")

_NAME_CHARACTERS_MAX: Final = 150
_ORIGIN: Final = re.compile(r"the module (.+?) of the app (.+?)(?: \(source (\w+)\))?", re.DOTALL)
# Many programs use these two default names, so they identify no app.
_UNNAMED_APPS: Final = (repr("app"), repr("__main__"))


def origin_of(function: Callable[..., Any], app_name: str, *, is_shared: bool = False) -> str:
    """Return the text that a node publishes for a function with a default name. An explicit name has no origin.

    A shared task's origin omits its source, because two apps may import two versions of its package.
    """
    module = getattr(function, "__module__", None) or ""
    if module in ("__main__", "__mp_main__"):
        main = sys.modules.get(module)
        spec = getattr(main, "__spec__", None)  # set by `python -m`
        module = spec.name if spec else PurePath(getattr(main, "__file__", None) or "__main__").stem
    origin = f"the module {module[-_NAME_CHARACTERS_MAX:]!r} of the app {app_name[:_NAME_CHARACTERS_MAX]!r}"
    try:
        source = "" if is_shared else inspect.getsource(function)
    except OSError, TypeError, ValueError, SyntaxError, tokenize.TokenError:
        source = ""
    digest = hashlib.blake2b(source.encode(errors="replace"), digest_size=4).hexdigest()
    return f"{origin} (source {digest})" if source else origin


def are_in_conflict(origin: str, other: str, *, by_app_name: bool = False) -> bool:
    """Return whether two origins differ in their apps, and also in their modules or their known sources.

    Apps without a name differ if their modules do. So a shared task, a moved or changed function and a renamed app
    conflict with nothing. Neither does a text that is no origin, such as the empty one of an explicit name.
    With `by_app_name`, apps differ only if their names do.
    """
    first, second = _ORIGIN.fullmatch(origin), _ORIGIN.fullmatch(other)
    if first is None or second is None:
        return False
    if first[1] != second[1]:
        return first[2] != second[2] or (first[2] in _UNNAMED_APPS and not by_app_name)
    return first[2] != second[2] and bool(first[3] and second[3]) and first[3] != second[3]


def name_conflict_error(what: str, origin: str, other: str, other_node: str) -> ConfigError:
    """Return the refusal of a function whose default name is taken. `what` is a text such as "the task 'cleanup'"."""
    return ConfigError(
        f"{what} from {origin} has the name of another function: {other_node} runs it from {other}",
        hint="give it a name= of its own; if it is the same function, pass its present name as name=",
    )
