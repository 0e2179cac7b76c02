"""`delay` and `apply_async`: the forms of `submit` that Celery's users know.

They are attributes of the task's own function. So the task stays a plain function, and `mock.patch` can replace them.
The code that submits loads at the first call.
"""

import uuid
import weakref
from collections.abc import Callable
from typing import Any, Final

from fdn.parts import resolve

__all__ = ("add_delay", "declaring_apps")

# The last app that has declared each name. Without a node, nothing else leads from a name to its function and hooks.
declaring_apps: Final = weakref.WeakValueDictionary[str, Any]()


class _TaskMethods:
    """The methods of one task. As in Celery, each calls the next through the function, where a test may patch it."""

    def __init__(self, function: Any, name: str) -> None:
        self._function = function
        self._name = name

    def delay_on_commit(self, /, *args: Any, **kwargs: Any) -> None:
        """Call `delay` when Django's current transaction commits."""
        resolve("fdn.django.transactions:submit_on_commit")(self._name, lambda: self._function.delay(*args, **kwargs))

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
