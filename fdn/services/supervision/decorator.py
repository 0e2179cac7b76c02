"""`@app.child`. The function is a method of `fdn.App`."""

from collections.abc import Callable
from typing import Any, TypeVar, overload

from fdn.declarations import AppContents, is_redefinition
from fdn.errors import ConfigError
from fdn.runner.origins import origin_of
from fdn.services.supervision.declaration import declare_child

__all__ = ("child",)

H = TypeVar("H", bound=Callable[..., Any])


@overload
def child(self: AppContents, function: H, /) -> H: ...
@overload
def child(self: AppContents, name: str = "", /, *, isolated: bool = False) -> Callable[[H], H]: ...
def child(self: AppContents, name: "str | H" = "", /, *, isolated: bool = False) -> "H | Callable[[H], H]":
    """Register a long-running function, which `spawn` and supervisors can start on this app's nodes.

    A parameter of the type `fdn.ChildContext` or `fdn.Node` is supplied.

    Args:
        name: The cluster-wide name, which no service may have. The default is the function's name. A node refuses
            to start if a running node has another function under that default.
        isolated: Run each child in a worker process of its own. A plain `def` always gets one.

    Raises:
        ConfigError: The function cannot be a child, or the name is taken.
    """

    def declare(function: H) -> H:
        chosen = name if isinstance(name, str) and name else function.__name__
        self._check_unused(f"the child {chosen!r}")
        kept = [it for it in self.children if it.name != chosen or not is_redefinition(it.function, function)]
        if any(it.name == chosen for it in (*kept, *self.services)):
            hint = "give each child and service its own name"
            raise ConfigError(f"the app {self.name!r} declares {chosen!r} twice", hint=hint)
        origin = "" if chosen == name else origin_of(function, self.name)
        self.children[:] = [*kept, declare_child(function, chosen, isolated=isolated, origin=origin)]
        return function

    return declare if isinstance(name, str) else declare(name)
