"""`TaskFunction`, which describes a task's function to a type checker, and `task_stub`, which makes such a function.

`fdn.services.tasks.face.task_methods` implements the function's methods.
"""

import datetime
import types
import uuid
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, ParamSpec, Protocol, TypedDict, TypeVar, Unpack, overload

from fdn.services.tasks.face.definition import define_task, refuse_method
from fdn.services.tasks.face.task_methods import add_delay
from fdn.values.durations import Duration

if TYPE_CHECKING:
    from fdn.services.tasks.face import celery_api
    from fdn.services.tasks.face.call_types import TakesSupplied

__all__ = ("ApplyOptions", "TaskFunction", "task_stub")

_F = TypeVar("_F", bound=Callable[..., Any])
_F_co = TypeVar("_F_co", covariant=True)
_P = ParamSpec("_P")
_R = TypeVar("_R")


class ApplyOptions(TypedDict, total=False):
    """The options of `apply_async`."""

    countdown: Duration | None
    eta: datetime.datetime | str | None
    expires: Duration | datetime.datetime | None
    priority: int | None
    task_id: str | int | uuid.UUID | None


class _Delay(Protocol):
    """The type of `delay`. The arguments of a function with a supplied parameter are checked only at run time."""

    @overload
    def __get__(
        self, task: "TakesSupplied[Coroutine[Any, Any, _R]]", kind: object, /
    ) -> "Callable[..., celery_api.AsyncResult[_R]]": ...
    @overload
    def __get__(self, task: "TakesSupplied[_R]", kind: object, /) -> "Callable[..., celery_api.AsyncResult[_R]]": ...
    @overload
    def __get__(
        self, task: Callable[_P, Coroutine[Any, Any, _R]], kind: object, /
    ) -> "Callable[_P, celery_api.AsyncResult[_R]]": ...
    @overload
    def __get__(self, task: Callable[_P, _R], kind: object, /) -> "Callable[_P, celery_api.AsyncResult[_R]]": ...


class TaskFunction(Protocol[_F_co]):
    """The type of a function with `@app.task`."""

    __name__: str
    __qualname__: str
    delay: ClassVar[_Delay]

    @property
    def __call__(self) -> _F_co: ...
    @property
    def __closure__(self) -> tuple[types.CellType, ...] | None: ...
    @property
    def __globals__(self) -> dict[str, Any]: ...

    @overload
    def apply_async(
        self: "TaskFunction[Callable[..., Coroutine[Any, Any, _R]]]",
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        **options: Unpack[ApplyOptions],
    ) -> "celery_api.AsyncResult[_R]": ...
    @overload
    def apply_async(
        self: "TaskFunction[Callable[..., _R]]",
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        **options: Unpack[ApplyOptions],
    ) -> "celery_api.AsyncResult[_R]": ...

    @overload
    def AsyncResult(
        self: "TaskFunction[Callable[..., Coroutine[Any, Any, _R]]]", task_id: str | int | uuid.UUID
    ) -> "celery_api.AsyncResult[_R]": ...
    @overload
    def AsyncResult(
        self: "TaskFunction[Callable[..., _R]]", task_id: str | int | uuid.UUID
    ) -> "celery_api.AsyncResult[_R]": ...

    def delay_on_commit(self, /, *args: Any, **kwargs: Any) -> None: ...


@overload
def task_stub(function: _F, /) -> TaskFunction[_F]: ...


@overload
def task_stub(*, name: str = "") -> Callable[[_F], TaskFunction[_F]]: ...


def task_stub(function: Any = None, /, *, name: str = "") -> Any:
    """Mark a function without a body as the signature of a task that another program runs.

    `submit` then checks and types its arguments and its result. The worker's options apply.

    Args:
        function: The function, when the decorator has no parentheses.
        name: The task's name, by default the function's.
    """

    def mark(function: _F) -> _F:
        refuse_method(function)
        add_delay(function, define_task(function, name=name).name)
        return function

    return mark if function is None else mark(function)
