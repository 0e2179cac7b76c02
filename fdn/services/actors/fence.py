"""Keeps the tasks and threads that a failed call has left running away from the actor's state.

They share the object with the later calls, so only their context tells them apart. After the first failure in a class,
its `state` is a descriptor that gives them a copy, which is never saved. Until then, `state` is a plain attribute.

The leftovers are not cancelled, and the object is not replaced: a program may rely on their other work, and on the
object's other attributes.
"""

import asyncio
import contextvars
import inspect
import weakref
from collections.abc import Callable
from typing import Any, Final

from fdn.services.actors.state import LoadedState

__all__ = ("StateFence", "fences_var")

# Each call has a list of its own, which its tasks inherit. The list gets the actor's fence if the call has failed.
fences_var: Final["contextvars.ContextVar[list[StateFence] | None]"] = contextvars.ContextVar(
    "fdn_fences", default=None
)
_fences: "weakref.WeakValueDictionary[int, StateFence]" = weakref.WeakValueDictionary()  # by the id of the object
_ABSENT: Final = object()


class StateFence:
    """The fence of one actor's object.

    Attributes:
        load: Returns a copy of the saved state.
        copy: The state that the leftovers have used since the last call, or None.
        is_in_call: Whether a method runs.
        is_in_doubt: Whether a thread without a context has used the state during this call. That thread may
            belong to this call or to a failed one, so it gets the real state.
    """

    def __init__(self, target: object, load: Callable[[], LoadedState]) -> None:
        self._target = target  # keeps its id taken
        self.load = load
        self.copy: LoadedState | None = None
        self.is_in_call = True
        self.is_in_doubt = False
        _fences[id(target)] = self
        kind: Any = type(target)
        if not isinstance(declared := inspect.getattr_static(kind, "state", _ABSENT), _FencedState):
            kind.state = _FencedState(declared)


class _FencedState:
    """Stands in a class for what it declares as `state`: nothing, a default, a slot or a property."""

    def __init__(self, declared: Any) -> None:
        self._declared = declared
        self._is_descriptor = inspect.isdatadescriptor(declared)

    def __get__(self, target: object, kind: type | None = None) -> Any:
        if (copy := _copy_for(target)) is not None:
            return copy.value
        if self._is_descriptor:
            return self._declared.__get__(target, kind)
        if (value := getattr(target, "__dict__", {}).get("state", self._declared)) is _ABSENT:
            raise AttributeError("state")
        return value

    def __set__(self, target: object, value: Any) -> None:
        if (copy := _copy_for(target)) is not None:
            copy.value = value
        elif self._is_descriptor:
            self._declared.__set__(target, value)
        else:
            vars(target)["state"] = value


def _copy_for(target: object) -> LoadedState | None:
    """Return the copy if the running code is a leftover. A thread without a context counts as one between calls."""
    if (fence := _fences.get(id(target))) is None:
        return None
    if (fences := fences_var.get()) is None:
        is_thread = asyncio._get_running_loop() is None
        is_leftover = is_thread and not fence.is_in_call
        fence.is_in_doubt |= is_thread and fence.is_in_call
    else:
        is_leftover = fence in fences
    if is_leftover and fence.copy is None:
        fence.copy = fence.load()
    return fence.copy if is_leftover else None
