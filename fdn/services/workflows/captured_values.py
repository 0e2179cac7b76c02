"""The check of steps whose function hides its arguments: a bound method, a closure, a lambda or a partial. Pure.

A step's key has only the arguments of `flow.step`. Calls that differ only in *captured* values match their entries by
order. Captured values cannot join the key, because a correct workflow may capture a time or a client. So each entry
stores two checksums of them, and changed code must show that it has kept the order.

The low half of `StepRow.captured` covers the plain values. The high half covers the state of all other objects. An
object may change, so it keeps the checksum of its first step.

A checksum also changes with a token or a counter, so a difference alone proves nothing. It counts if the call has the
checksum of another entry, or if the code shows an edit in some other way.

A step that captures nothing stores a negative checksum of its function's code instead, which outlasts a renaming.
"""

import dataclasses
import datetime
import decimal
import enum
import functools
import inspect
import itertools
import os
import types
import uuid
import zlib
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

import msgspec

from fdn.services.tasks.records import StepRow
from fdn.services.workflows.call_identity import Call, closure_of

__all__ = ("CapturedValues",)

_PLAIN: Final = (str, int, enum.Enum, datetime.date, os.PathLike)
_ITEMS_MAX: Final = 16
_TEXT_CHARACTERS_MAX: Final = 1024
_DEPTH_MAX: Final = 3
_LOW: Final = 2**32 - 1
_UNSTEADY: Final = (
    1  # as a high half: the group's objects have differed between two passes of one build, as a pool's do
)


class CapturedValues:
    """The stored steps of one pass, by their captured values. A *group* has the calls with one name and arguments.

    Args:
        is_edited: Whether the source of the workflow's own function differs from that of the build that wrote last.
        rewound: The sequence number up to which a retry has disturbed the entries' order.

    Attributes:
        taken: For each group and checksum, up to two of the results that changed code has given to objects. Only
            that part of the checksum counts which the call shares with its entry.
    """

    def __init__(self, steps: Iterable[StepRow], *, is_edited: bool, rewound: int) -> None:
        self._rewound = rewound
        self._is_edited = is_edited
        self.taken: dict[tuple[str, int], set[bytes]] = {}
        self._groups: dict[str, dict[int, list[StepRow]]] = {}
        # The high half, by the objects' ids. It is kept with the objects, so that no other object gets such an id.
        self._labels: dict[tuple[int, ...], tuple[int, list[Any]]] = {}
        steps = [it for it in steps if it.captured > 0]
        self._unsteady = {_group_of(it) for it in steps if it.captured >> 32 == _UNSTEADY}
        for step in steps:
            self._groups.setdefault(_group_of(step), {}).setdefault(step.captured, []).append(step)

    def enter(
        self, call: Call, known: StepRow | None, calls: Mapping[str, Call], *, is_changed: bool
    ) -> StepRow | None:
        """Set a call's `StepRow.captured`, and return an entry that the call may confuse with its own, or None.

        Args:
            known: The entry that the call has taken.
            calls: The call that has taken each key.
            is_changed: Whether another build has written the history.
        """
        row, function = call.row, call.function
        if inspect.isfunction(function) and not function.__closure__ and "<" not in function.__qualname__:
            row.captured = _code_checksum(call)
            return None
        if known is not None and known.captured < 0:
            known = msgspec.structs.replace(known, captured=0)
        objects = _objects(function)
        ids = tuple(map(id, objects))
        label = self._labels.get(ids, (0,))[0] or _checksum(lambda: [_state(it, _DEPTH_MAX) for it in objects]) >> 1
        if known is not None and not is_changed and known.captured >> 32 != label:
            self._unsteady.add(_group_of(row))
        is_steady = _group_of(row) not in self._unsteady
        row.captured = (label if is_steady else _UNSTEADY) << 32 | _plain_checksum(function)
        found = self._confused(call, known, calls, is_changed, is_changed and is_steady)
        if objects:
            self._labels[ids] = (known.captured >> 32 if known is not None else 0) or label, objects
        if is_changed and known is not None and (objects or known.captured not in (0, row.captured)):
            low = row.captured & _LOW
            shared = (
                row.captured if is_steady and known.captured == row.captured else low * (known.captured & _LOW == low)
            )
            results = self.taken.setdefault((_group_of(known), shared), set())
            results |= {known.packed} if len(results) < 2 else set()
        row.captured = row.captured or _code_checksum(call)
        return found

    def may_be_confused(self, omitted: StepRow) -> bool:
        """Return whether a call has taken another result than that of an omitted entry, which may be its own."""
        parts = omitted.captured, omitted.captured & _LOW, 0
        results = (it for key in parts for it in self.taken.get((_group_of(omitted), key), ()))
        return any(it != omitted.packed for it in results)

    def _confused(
        self, call: Call, known: StepRow | None, calls: Mapping[str, Call], is_changed: bool, has_states: bool
    ) -> StepRow | None:
        row = call.row

        def is_own(stored: int) -> bool:
            mask = -1 if has_states and stored >> 32 else _LOW
            return stored & mask == row.captured & mask

        def is_equal(other: Call) -> bool:
            has_same_objects = [*map(id, _objects(other.function))] == [*map(id, _objects(call.function))]
            return is_own(other.row.captured) or (has_same_objects and not (other.row.captured ^ row.captured) & _LOW)

        group = self._groups.get(_group_of(row))
        if not (group and row.captured) or (known is not None and (not known.captured or is_own(known.captured))):
            return None
        for entry in itertools.chain.from_iterable(it for stored, it in group.items() if is_own(stored)):
            taker = calls.get(entry.key)
            if known is not None if taker is None else not is_equal(taker):
                return entry
        if known is None or not is_changed:
            return None
        if call.position > known.sequence > self._rewound:  # the entry's own call came before that position
            return known
        if not self._is_edited:
            return None
        # No entry has the call's checksums. Its plain values may still tell its entry from all others.
        is_plain_equal = known.captured & _LOW == row.captured & _LOW
        rivals = (it for it in group if it != known.captured and (it >> 32 or not is_plain_equal))
        return known if any(not is_plain_equal or it & _LOW == row.captured & _LOW for it in rivals) else None


def _group_of(step: StepRow) -> str:
    """Return a step's key without its occurrence, and the tag of its function."""
    return f"{step.key.rpartition(':')[0]} {'' if step.function.startswith('<lambda>') else step.function}"


def _checksum(texts: Callable[[], list[Any]]) -> int:
    try:
        return zlib.crc32(repr(found).encode()) if (found := texts()) else 0
    except Exception:  # a value without a text, such as a huge integer, must not fail the step
        return 0


def _code_checksum(call: Call) -> int:
    """Return the negative checksum of a plain function's code; 0 for any other callable, or a step with `name=`."""
    function: Any = call.function
    function = inspect.unwrap(function) if hasattr(function, "__wrapped__") else function
    return -_checksum_of_code(function.__code__) if inspect.isfunction(function) and not call.row.is_named else 0


@functools.lru_cache(maxsize=1024)
def _checksum_of_code(code: types.CodeType) -> int:
    literals = [it for it in code.co_consts if not isinstance(it, types.CodeType | frozenset)]
    return _checksum(lambda: [code.co_code, code.co_names, literals]) >> 1


def _plain_checksum(function: Any) -> int:
    """Return a checksum of the plain values in a closure, in a lambda's defaults or in a partial; 0 if it has none."""
    if isinstance(function, functools.partial):
        values = [*function.args, *function.keywords.values()]
    elif getattr(function, "__closure__", None) or getattr(function, "__name__", "") == "<lambda>":
        values = [*closure_of(function), *(getattr(function, "__defaults__", None) or ())]
    else:
        return 0
    members = (it for value in values for it in _members(value))
    return _checksum(lambda: [str(it)[:_TEXT_CHARACTERS_MAX] for it in members if isinstance(it, _PLAIN)])


def _objects(function: Any) -> list[Any]:
    return [it for it in _captured(function) if not isinstance(it, _PLAIN) and _is_foreign(it)]


def _captured(function: Any) -> list[Any]:
    """Return the values that a callable holds beside its code."""
    if isinstance(function, functools.partial):
        return [*_captured(function.func), *function.args, *function.keywords.values()]
    if not inspect.isfunction(function):
        return [getattr(function, "__self__", None) if inspect.isroutine(function) else function]
    is_local = "<" in function.__qualname__  # a loop may define it again, with other defaults
    defaults = (function.__defaults__ or ()) if is_local else ()
    values = [*closure_of(function), *defaults]
    held = [it.__self__ if inspect.ismethod(it) else it for it in values if not inspect.isfunction(it)]
    return [*held, defaults] if defaults and not function.__closure__ else held


def _is_foreign(value: Any) -> bool:
    """Whether a value is the application's own, and so may tell two calls apart."""
    return value is not None and not inspect.ismodule(value) and not type(value).__module__.startswith("fdn.")


def _state(value: Any, depth: int) -> Any:
    """Return the text of a value's plain parts. It runs none of an object's own code, such as a lazy attribute."""
    if isinstance(value, _PLAIN) or type(value) in (float, bytes, decimal.Decimal, uuid.UUID):
        return str(value)[:_TEXT_CHARACTERS_MAX]
    if inspect.isclass(value) or inspect.isroutine(value):
        return getattr(value, "__qualname__", "")
    if not depth or not _is_foreign(value):
        return None
    parts: Iterable[Any]
    if isinstance(value, list | tuple):
        parts = value
    elif isinstance(value, dict):
        parts = itertools.chain.from_iterable(value.items())
    else:
        slots = (it for kind in type(value).__mro__ for it in vars(kind).values() if inspect.ismemberdescriptor(it))
        parts = [*getattr(value, "__dict__", {}).values(), *(getattr(value, it.__name__, None) for it in slots)]
    return [type(value).__name__, *(_state(it, depth - 1) for it in itertools.islice(parts, _ITEMS_MAX))]


def _members(value: Any) -> Iterable[object]:
    """Return the first members of a tuple or a dataclass, or else the value itself."""
    if isinstance(value, tuple):
        return value[:_ITEMS_MAX]
    if dataclasses.is_dataclass(value):
        names = [it.name for it in dataclasses.fields(value)[:_ITEMS_MAX]]
        # An attribute of an ORM's model may load a row, so read only the stored values.
        return [vars(value).get(it) if hasattr(value, "__dict__") else getattr(value, it) for it in names]
    return (value,)
