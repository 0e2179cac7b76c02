# mypy: disable-error-code="overload-cannot-match, overload-overlap"
"""Overloads of `flow.step`, `flow.child` and `flow.race` for type checkers. They have no effect at run time.

A `Supplied` parameter is one that fdn injects, such as `fdn.Node`, so the caller omits it. The overloads allow one such
parameter at the start, or up to two at the end.
No supplied parameter may be keyword-only.
mypy does not check a call with keyword arguments that also has an option or a supplied parameter.
"""

from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import (
    Any,
    Literal,
    ParamSpec,
    Protocol,
    TypeAlias,
    TypedDict,
    TypeVar,
    TypeVarTuple,
    Unpack,
    cast,
    overload,
)

from fdn.services.tasks.face.call_types import Keyword, KeywordCall, Option, Supplied
from fdn.values.durations import Duration

__all__ = ("typed_as_child", "typed_as_race", "typed_as_step")

_R = TypeVar("_R")
_S = TypeVar("_S")
_T = TypeVar("_T")
_U = TypeVar("_U")
_P = ParamSpec("_P")
_Ts = TypeVarTuple("_Ts")
_Branch: TypeAlias = Coroutine[Any, Any, _R]
_Errors: TypeAlias = type[BaseException] | Sequence[type[BaseException]]


class _ChildOptions(TypedDict, total=False):
    undo: Callable[..., Any]


class _StepOptions(TypedDict, total=False):
    retries: int
    backoff: Duration
    backoff_max: Duration
    retry_on: _Errors
    no_retry: _Errors
    timeout: Duration | None
    processes: int | str
    raises: _Errors
    undo: Callable[..., Any] | None
    undo_before: Callable[..., Any]
    name: str
    kwargs: Mapping[str, Any]


class _Step(Protocol):
    @overload
    async def __call__(
        self, function: Callable[[*_Ts], Coroutine[Any, Any, _R]], /, *args: *_Ts, **options: Unpack[_StepOptions]
    ) -> _R: ...
    @overload
    async def __call__(
        self,
        function: Callable[[*_Ts, Supplied], Coroutine[Any, Any, _R]],
        /,
        *args: *_Ts,
        **options: Unpack[_StepOptions],
    ) -> _R: ...
    @overload
    async def __call__(
        self,
        function: Callable[[*_Ts, Supplied, Supplied], Coroutine[Any, Any, _R]],
        /,
        *args: *_Ts,
        **options: Unpack[_StepOptions],
    ) -> _R: ...
    @overload
    async def __call__(
        self,
        function: Callable[[Supplied, *_Ts], Coroutine[Any, Any, _R]],
        /,
        *args: *_Ts,
        **options: Unpack[_StepOptions],
    ) -> _R: ...
    @overload
    async def __call__(
        self, function: Callable[_P, Coroutine[Any, Any, _R]], /, *args: _P.args, **kwargs: _P.kwargs
    ) -> _R: ...
    @overload
    async def __call__(
        self,
        function: KeywordCall[Keyword, Option, Coroutine[Any, Any, _R]],
        /,
        *args: Any,
        retries: Option = ...,
        backoff: Option = ...,
        backoff_max: Option = ...,
        retry_on: Option = ...,
        no_retry: Option = ...,
        timeout: Option = ...,
        processes: Option = ...,
        raises: Option = ...,
        undo: Option = ...,
        undo_before: Option = ...,
        name: Option = ...,
        **keywords: Keyword,
    ) -> _R: ...
    @overload
    async def __call__(self, function: Callable[[*_Ts], _R], /, *args: *_Ts, **options: Unpack[_StepOptions]) -> _R: ...
    @overload
    async def __call__(
        self, function: Callable[[*_Ts, Supplied], _R], /, *args: *_Ts, **options: Unpack[_StepOptions]
    ) -> _R: ...
    @overload
    async def __call__(
        self, function: Callable[[*_Ts, Supplied, Supplied], _R], /, *args: *_Ts, **options: Unpack[_StepOptions]
    ) -> _R: ...
    @overload
    async def __call__(
        self, function: Callable[[Supplied, *_Ts], _R], /, *args: *_Ts, **options: Unpack[_StepOptions]
    ) -> _R: ...
    @overload
    async def __call__(self, function: Callable[_P, _R], /, *args: _P.args, **kwargs: _P.kwargs) -> _R: ...
    @overload
    async def __call__(
        self,
        function: KeywordCall[Keyword, Option, _R],
        /,
        *args: Any,
        retries: Option = ...,
        backoff: Option = ...,
        backoff_max: Option = ...,
        retry_on: Option = ...,
        no_retry: Option = ...,
        timeout: Option = ...,
        processes: Option = ...,
        raises: Option = ...,
        undo: Option = ...,
        undo_before: Option = ...,
        name: Option = ...,
        **keywords: Keyword,
    ) -> _R: ...


class _Child(Protocol):
    @overload
    async def __call__(
        self, task: Callable[[*_Ts], Coroutine[Any, Any, _R]], /, *args: *_Ts, **options: Unpack[_ChildOptions]
    ) -> _R: ...
    @overload
    async def __call__(
        self,
        task: Callable[[*_Ts, Supplied], Coroutine[Any, Any, _R]],
        /,
        *args: *_Ts,
        **options: Unpack[_ChildOptions],
    ) -> _R: ...
    @overload
    async def __call__(
        self,
        task: Callable[[*_Ts, Supplied, Supplied], Coroutine[Any, Any, _R]],
        /,
        *args: *_Ts,
        **options: Unpack[_ChildOptions],
    ) -> _R: ...
    @overload
    async def __call__(
        self,
        task: Callable[[Supplied, *_Ts], Coroutine[Any, Any, _R]],
        /,
        *args: *_Ts,
        **options: Unpack[_ChildOptions],
    ) -> _R: ...
    @overload
    async def __call__(
        self, task: Callable[_P, Coroutine[Any, Any, _R]], /, *args: _P.args, **kwargs: _P.kwargs
    ) -> _R: ...
    @overload
    async def __call__(
        self,
        task: KeywordCall[Keyword, Option, Coroutine[Any, Any, _R]],
        /,
        *args: Any,
        undo: Option = ...,
        **keywords: Keyword,
    ) -> _R: ...
    @overload
    async def __call__(self, task: Callable[[*_Ts], _R], /, *args: *_Ts, **options: Unpack[_ChildOptions]) -> _R: ...
    @overload
    async def __call__(
        self, task: Callable[[*_Ts, Supplied], _R], /, *args: *_Ts, **options: Unpack[_ChildOptions]
    ) -> _R: ...
    @overload
    async def __call__(
        self, task: Callable[[*_Ts, Supplied, Supplied], _R], /, *args: *_Ts, **options: Unpack[_ChildOptions]
    ) -> _R: ...
    @overload
    async def __call__(
        self, task: Callable[[Supplied, *_Ts], _R], /, *args: *_Ts, **options: Unpack[_ChildOptions]
    ) -> _R: ...
    @overload
    async def __call__(self, task: Callable[_P, _R], /, *args: _P.args, **kwargs: _P.kwargs) -> _R: ...
    @overload
    async def __call__(
        self, task: KeywordCall[Keyword, Option, _R], /, *args: Any, undo: Option = ..., **keywords: Keyword
    ) -> _R: ...
    @overload
    async def __call__(self, task: str, /, *args: Any, **kwargs: Any) -> Any: ...


class _Race(Protocol):
    # Each number of branches matches only one overload. Otherwise an `Any` in a branch's type would make the result
    # `Any`.
    @overload
    async def __call__(self, a: _Branch[_R], /) -> tuple[Literal[0], _R]: ...
    @overload
    async def __call__(self, a: _Branch[_R], b: _Branch[_S], /) -> tuple[Literal[0], _R] | tuple[Literal[1], _S]: ...
    @overload
    async def __call__(
        self, a: _Branch[_R], b: _Branch[_S], c: _Branch[_T], /
    ) -> tuple[Literal[0], _R] | tuple[Literal[1], _S] | tuple[Literal[2], _T]: ...
    @overload
    async def __call__(
        self, a: _Branch[_R], b: _Branch[_S], c: _Branch[_T], d: _Branch[_U], /
    ) -> tuple[Literal[0], _R] | tuple[Literal[1], _S] | tuple[Literal[2], _T] | tuple[Literal[3], _U]: ...
    @overload
    async def __call__(
        self, a: _Branch[_R], b: _Branch[_R], c: _Branch[_R], d: _Branch[_R], e: _Branch[_R], /, *more: _Branch[_R]
    ) -> tuple[int, _R]: ...


def typed_as_race(method: Callable[..., Any]) -> _Race:
    """Cast `Flow.race` to its overloads. The method is unchanged."""
    return cast(_Race, method)


def typed_as_step(method: Callable[..., Any]) -> _Step:
    """Cast `Flow.step` to its overloads. The method is unchanged."""
    return cast(_Step, method)


def typed_as_child(method: Callable[..., Any]) -> _Child:
    """Cast `Flow.child` to its overloads. The method is unchanged."""
    return cast(_Child, method)
