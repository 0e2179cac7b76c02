"""Typing helpers with which mypy checks the arguments of `submit` and `delay` against a task's function.

A task's function may have *supplied* parameters, such as `TaskContext`, which fdn injects and the submitter omits. And
`submit` takes options of its own as keywords. `ParamSpec` can neither add those options nor drop a last parameter.

So an overload with `KeywordCall` accepts such calls with keywords unchecked. It must match no other call, or it would
hide real errors. A passed keyword solves the type variable `Keyword` or `Option` as `object`. Without one the variable
stays unsolved, because the unions in the protocols are ambiguous, and then no function matches.
"""

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Concatenate, Protocol, TypeAlias, TypeVar

if TYPE_CHECKING:
    from fdn.node import Node
    from fdn.scopes.context import Context
    from fdn.services.tasks.context import TaskContext
    from fdn.services.workflows.flow import Flow
    from fdn.sync.node import Node as BlockingNode

    class Supplied(TaskContext, Context, Flow, Node, BlockingNode):  # type: ignore[misc]
        """A subtype of every type that fdn supplies, so that it matches each supplied parameter."""

else:

    class Supplied:
        """The run-time placeholder for the type that matches each supplied parameter."""


__all__ = ("Keyword", "KeywordCall", "Option", "Supplied", "TakesSupplied")


class _Absent:
    """No value has this type."""


Keyword = TypeVar("Keyword", _Absent, object)
Option = TypeVar("Option", _Absent, object)
_K_co = TypeVar("_K_co", covariant=True)
_O_co = TypeVar("_O_co", covariant=True)
_F_co = TypeVar("_F_co", covariant=True)
_R = TypeVar("_R")


class _WithKeyword(Protocol[_K_co, _F_co]):
    """Matches a function with the call type `_F_co`. Every function has `__closure__`, which only carries `_K_co`."""

    @property
    def __closure__(self) -> _K_co | Iterable[_K_co] | None: ...
    @property
    def __call__(self) -> _F_co: ...


class _WithOption(_WithKeyword[_K_co, _F_co], Protocol[_K_co, _O_co, _F_co]):
    """Also carries the type variable of the options, on `__globals__`, which every function has."""

    @property
    def __globals__(self) -> _O_co | Iterable[_O_co]: ...


TakesSupplied: TypeAlias = (
    Callable[Concatenate[Supplied, ...], _R]
    | Callable[Concatenate[Any, Supplied, ...], _R]
    | Callable[Concatenate[Any, Any, Supplied, ...], _R]
    | Callable[Concatenate[Any, Any, Any, Supplied, ...], _R]
    | Callable[Concatenate[Any, Any, Any, Any, Supplied, ...], _R]
    | Callable[Concatenate[Any, Any, Any, Any, Any, Supplied, ...], _R]
    | Callable[Concatenate[Any, Any, Any, Any, Any, Any, Supplied, ...], _R]
    | Callable[Concatenate[Any, Any, Any, Any, Any, Any, Any, Supplied, ...], _R]
)
# Matches the function of a call that passes a keyword, if the call has an option or the function a supplied parameter.
KeywordCall: TypeAlias = _WithOption[_K_co, _O_co, Callable[..., _R]] | _WithKeyword[_K_co, TakesSupplied[_R]]
