"""The ids of *inner calls*, which an actor's method makes to other actors, and the comparison of arguments. Pure.

Each attempt of the outer call derives the same ids, so the other actor acts once. An id has three parts:

    fdn.inner.ORIGIN.CALL

`ORIGIN` stands for the outer call. `CALL` stands for the method, the value of its arguments, and the number of equal
calls so far.

An *undoing* is a further call to an actor, made while the method handles an exception. Its id is
`fdn.inner.ORIGIN!RANDOM`. If it changes that actor, the same commit drops the replies of `ORIGIN` there. So the next
attempt acts again, even after a crash.

Any other later change of that actor may be an undoing too, or further work. An attempt that repeats it has the same
effect under both readings. So an attempt that gets an earlier reply must repeat all later changes, or it is refused.
"""

import collections
import contextlib
import decimal
import hashlib
from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from fdn.errors import Conflict
from fdn.messages.encoding import encode_fields
from fdn.services.actors.messages import INNER_PREFIX, CallOutcome
from fdn.values.entropy import random_bytes
from fdn.values.unset_marks import MAPS, SCALARS, without_marks

__all__ = ("InnerCalls", "origin_prefix", "packed_by_value", "undone_prefix")

_EXACT: Final = decimal.Context(decimal.MAX_PREC, Emin=decimal.MIN_EMIN, Emax=decimal.MAX_EMAX)
_ONE_FORM: Final = SCALARS - {float}


class InnerCalls:
    """The inner calls of one attempt."""

    def __init__(self, origin: object) -> None:
        self._prefix = INNER_PREFIX + _hash(repr(origin).encode())
        self._equal_calls = collections.Counter[str]()
        self._actors = collections.Counter[str]()
        self._replayed = collections.Counter[str]()  # by actor
        self._to_replay = collections.Counter[str]()

    def next_id(self, actor: str, method: str, args: Sequence[Any], kwargs: Mapping[str, Any], is_handler: bool) -> str:
        """Return the id of a call. `is_handler` says that the calling code handles an exception."""
        if is_handler and actor in self._actors:
            return f"{self._prefix}!{random_bytes(12).hex()}"
        call = _hash(packed_by_value((actor, method, args, kwargs)))
        self._actors[actor] += 1
        self._equal_calls[call] += 1
        return f"{self._prefix}.{call}-{self._equal_calls[call]}"

    def on_reply(self, actor: str, outcome: CallOutcome) -> None:
        """Count a reply that an earlier attempt has got first."""
        if outcome.earlier:
            self._replayed[actor] += 1
            self._to_replay[actor] = max(self._to_replay[actor], outcome.earlier)

    def check_replay(self, target: str) -> None:
        """Raise `Conflict` if the attempt has got an actor's earlier reply, and has omitted a later change of it."""
        for actor in self._to_replay - self._replayed:
            raise Conflict(
                f"{target} has got an earlier run's reply from actor {actor}, "
                "and has not repeated that run's later call, which may have undone it",
                hint="undo a call in `except` or `finally`, or pass id= to a call that is no undoing",
            )


def origin_prefix(call_id: str) -> str:
    """Return the beginning that an inner call's id shares with those of the same outer call."""
    return call_id.rpartition(".")[0] + "."


def undone_prefix(call_id: str) -> str:
    """Return the beginning of the ids that a call undoes, or an empty string."""
    return call_id.partition("!")[0] + "." if "!" in call_id and call_id.startswith(INNER_PREFIX) else ""


def packed_by_value(value: Any) -> bytes:
    """Return bytes that are equal for equal values, whatever the order of sets and maps, or the form of numbers."""
    if isinstance(value, float) and value.is_integer() and abs(value) < 2**63:
        value = int(value)
    elif isinstance(value, decimal.Decimal) and value.is_finite():
        value = value.normalize(_EXACT) or decimal.Decimal()
    elif isinstance(value, set | frozenset):
        value = [*map(msgspec.Raw, sorted(map(packed_by_value, value)))]
    elif isinstance(value, MAPS):
        value = {"": sorted(packed_by_value(key) + packed_by_value(it) for key, it in value.items())}
    elif isinstance(value, list | tuple | collections.deque):
        is_plain = _ONE_FORM.issuperset(map(type, value))
        value = [*value] if is_plain else [msgspec.Raw(packed_by_value(it)) for it in value]
    elif type(value) not in SCALARS:
        if (fields := _fields_of(value)) is not None:
            return packed_by_value((type(value).__name__, fields))
        with contextlib.suppress(Exception):  # only a model's serializer may know this value, or no call sends it
            return without_marks(encode_fields(value))
        value = repr(value)
    return encode_fields(value)


def _fields_of(value: Any) -> dict[str, Any] | None:
    """Return the sent fields of a record, or None for any other value."""
    kind = type(value)
    if hasattr(kind, "__pydantic_fields__"):
        names = [name for name, it in kind.__pydantic_fields__.items() if not it.exclude]
        names += getattr(value, "__pydantic_extra__", None) or ()
    elif hasattr(kind, "__attrs_attrs__"):
        names = [it.name for it in kind.__attrs_attrs__]
    else:
        names = [*getattr(kind, "__struct_fields__", ()), *getattr(kind, "__dataclass_fields__", ())]
    return {name: getattr(value, name, None) for name in names} or None


def _hash(data: bytes) -> str:
    return hashlib.blake2b(data, digest_size=12).hexdigest()
