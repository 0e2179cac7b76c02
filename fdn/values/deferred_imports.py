"""Imports a name that a module imports only under `if TYPE_CHECKING:`, because a handler's annotation needs it.

Such an import often avoids an import cycle. It is therefore run only after its module has finished loading, and it
changes no global of that module.
"""

import ast
import inspect
import sys
from typing import Any

__all__ = ("import_deferred",)


def import_deferred(target: Any, name: str) -> Any:
    """Return the object that the module of a function or class imports under this name, or None."""
    module = sys.modules.get(getattr(inspect.unwrap(target), "__module__", ""))
    if module is None or getattr(getattr(module, "__spec__", None), "_initializing", False):
        return None
    try:
        statements = ast.parse(inspect.getsource(module)).body
        blocks = [it for it in statements if isinstance(it, ast.If) and ast.unparse(it.test).endswith("TYPE_CHECKING")]
        for statement in (it for block in blocks for it in block.body if isinstance(it, ast.Import | ast.ImportFrom)):
            statement.names = [it for it in statement.names if (it.asname or it.name.partition(".")[0]) == name]
            if statement.names:
                names = {"__name__": module.__name__, "__package__": module.__package__}
                exec(ast.unparse(statement), names)  # noqa: S102
                return names[name]
    except OSError, TypeError, SyntaxError, ImportError:  # the source is gone, or only type checkers have the package
        pass
    return None
