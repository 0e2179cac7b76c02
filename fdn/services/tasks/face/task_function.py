"""`delay` and `apply_async`: the forms of `submit` that Celery's users know.

They are attributes of the task's own function. So the task stays a plain function, and `mock.patch` can replace them.
`TaskFunction` describes such a function to a type checker. The code that submits loads at the first call.
"""

import datetime
import types
import uuid
import weakref
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, Final, ParamSpec, Protocol, TypedDict, TypeVar, Unpack, overload

from fdn.parts import resolve
from fdn.values.durations import Duration

if TYPE_CHECKING:
    from fdn.services.tasks.face import celery_api
    from fdn.services.tasks.face.call_types import TakesSupplied

__all__ = ("ApplyOptions", "TaskFunction", "add_delay", "declaring_apps")

_F_co = TypeVar("_F_co", covariant=True)
_P = ParamSpec("_P")
_R = TypeVar("_R")

# The last app that has declared each name. Without a node, nothing else leads from a name to its function and hooks.
declaring_apps: Final = weakref.WeakValueDictionary[str, Any]()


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


class _TaskMethods:
    """The methods of one task. As in Celery, each calls the next through the function, where a test may patch it."""

    def __init__(self, function: Any, name: str) -> None:
        self._function = function
        self._name = name

    def delay_on_commit(self, /, *args: Any, **kwargs: Any) -> None:
        """Call `delay` when Django's current transaction commits."""
        resolve("django.db.transaction:on_commit")(lambda: self._function.delay(*args, **kwargs))

    def delay(self, /, *args: Any, **kwargs: Any) -> Any:
        """Submit the task, and return its handle. Every keyword is an argument of the function."""
        return self._function.apply_async(args, kwargs)

    def apply_async(self, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        """Submit the task with `countdown`, `eta`, `expires`, `priority` or `task_id`, and return its handle."""
        submit = resolve("fdn.services.tasks.face.celery_api:apply_async")
        return submit(self._function, self._name, args or (), kwargs or {}, options)

    def AsyncResult(self, task_id: str | int | uuid.UUID) -> Any:  # noqa: N802
        """Return the handle of a stored task of this function."""
        return resolve("fdn.services.tasks.face.celery_api:handle_of")(self._function, self._name, task_id)


def add_delay(function: Callable[..., Any], name: str) -> None:
    """Give a task's function its methods. An attribute that the program has set itself stays."""
    methods = _TaskMethods(function, name)
    for key in ("delay", "apply_async", "delay_on_commit", "AsyncResult"):
        # `functools.wraps` may have copied the method of another task.
        if key not in vars(function) or isinstance(getattr(vars(function)[key], "__self__", None), _TaskMethods):
            setattr(function, key, getattr(methods, key))
