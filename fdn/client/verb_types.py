"""Static types for the verbs that both clients share. The decorators change nothing at run time.

A type checker tells the clients apart by `async with`, which only the asyncio client supports.
"""

from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, Protocol, TypeVar, overload

__all__ = ("returns_object", "returns_result")

if TYPE_CHECKING:
    _P = ParamSpec("_P")
    _T_co = TypeVar("_T_co", covariant=True)

    class _ObjectVerb(Protocol[_P, _T_co]):
        @overload
        def __get__(self, client: AbstractAsyncContextManager[Any], owner: Any, /) -> Callable[_P, _T_co]: ...
        @overload
        def __get__(self, client: object, owner: Any, /) -> Callable[_P, Any]: ...

    class _ResultVerb(Protocol[_P, _T_co]):
        @overload
        def __get__(
            self, client: AbstractAsyncContextManager[Any], owner: Any, /
        ) -> Callable[_P, Coroutine[Any, Any, _T_co]]: ...
        @overload
        def __get__(self, client: object, owner: Any, /) -> Callable[_P, _T_co]: ...


def returns_object(verb: "Callable[Concatenate[Any, _P], _T_co]") -> "_ObjectVerb[_P, _T_co]":
    """Mark a verb that returns an object with coroutines. The blocking client returns an untyped wrapper of it."""
    return verb


def returns_result(verb: "Callable[Concatenate[Any, _P], _T_co]") -> "_ResultVerb[_P, _T_co]":
    """Mark a verb whose result needs `await` on the asyncio client only."""
    return verb
