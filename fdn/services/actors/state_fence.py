"""Isolation of an actor's state from the *leftovers* of a failed call: the tasks and threads that it left running.

Leftovers share the actor's object with later calls, so only their context variables tell them apart. After the first
failure in a class, its `state` becomes a descriptor that gives leftovers a copy, which is never saved. Until then,
`state` is a plain attribute.

The leftovers are not cancelled, and the object is not replaced: a program may rely on their other work, and on the
object's other attributes.
"""

import asyncio
import contextvars
import inspect
import weakref
from collections.abc import Callable
from typing import Any, Final

from fdn.services.actors.state_codec import LoadedState

__all__ = ("StateFence", "fences_var")

# Each call sets its own list, which its tasks inherit. If the call fails, the actor's fence is added to that list.
fences_var: Final["contextvars.ContextVar[list[StateFence] | None]"] = contextvars.ContextVar(
    "fdn_fences", default=None
)
_fences: "weakref.WeakValueDictionary[int, StateFence]" = weakref.WeakValueDictionary()  # by the id of the object
_ABSENT: Final = object()


class StateFence:
    """The fence of one actor's object. Creating it installs `_FencedState` on the object's class.

    Attributes:
        load: Returns a copy of the saved state.
        copy: The state that the leftovers have used since the last call, or None.
        is_in_call: Whether a method is running.
        is_in_doubt: Whether a thread without a context has used the state during this call. That thread may belong to
            this call or to a failed one, so it gets the real state.
    """

    def __init__(self, target: object, load: Callable[[], LoadedState]) -> None:
        self._target = target  # keeps the object alive, so that its `id` is not reused
        self.load = load
        self.copy: LoadedState | None = None
        self.is_in_call = True
        self.is_in_doubt = False
        _fences[id(target)] = self
        kind: Any = type(target)
        if not isinstance(declared := inspect.getattr_static(kind, "state", _ABSENT), _FencedState):
            kind.state = _FencedState(declared)


class _FencedState:
    """The descriptor that replaces a class's `state`.

    It wraps the original: nothing, a default, a slot or a property.
    """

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
    """Return the fence's copy of the state if the running code is a leftover, and otherwise None.

    A thread without a context counts as a leftover only between calls.
    """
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
